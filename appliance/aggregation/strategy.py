"""The updates of a round, for a strategy that must see them side by side."""

import hashlib
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Protocol

import numpy as np

from appliance.aggregation.lazy_arrays import Weights, parts
from appliance.aggregation.serialization import RESERVED, Arrays, count_of
from appliance.common.model_metadata import ModelLayout

# What every strategy is, and what it demands of an update.


class Strategy(Protocol):
    """Turns the updates of one round into a model; made afresh for each round. The order of updates has no effect."""

    def add(self, update: Weights, samples: int) -> None:
        """Add an update: finite numbers for each tensor of the layout, on ``samples`` (at least 1) training samples.

        ``result`` reads the numbers, so they must not change until then. Raises ValueError, with nothing added, if they
        are not of the layout; updates from the network went through ``encoding.check``.
        """

    def result(self) -> Arrays:
        """Return the model: finite float32 tensors of the layout, and with them the strategy's state, if it has one.

        Raises ValueError if there were fewer updates than the strategy needs to keep its promise.
        """


def check_layout(layout: ModelLayout) -> None:
    """Raise ValueError unless all tensors are float32, and have names that are not taken for a strategy's state."""
    if unknown := [tensor.name for tensor in layout if tensor.dtype != "F32"]:
        raise ValueError(f"only F32 can be averaged, and {unknown[0]} is not")
    if taken := [tensor.name for tensor in layout if tensor.name.startswith(RESERVED)]:
        raise ValueError(f"names that begin with {RESERVED} are for a strategy's state, and {taken[0]} is a network's")


def check_update(update: Weights, samples: int, layout: ModelLayout) -> None:
    """Raise ValueError unless this has the numbers of a model of the layout, and a weight."""
    if samples < 1:
        raise ValueError(f"an update on {samples} samples has no weight")
    for tensor in layout:
        if tensor.name not in update or len(update[tensor.name]) != count_of(tensor):
            raise ValueError(f"the update's tensor {tensor.name} is missing or has not {count_of(tensor)} numbers")


@dataclass(frozen=True, slots=True)
class HeldUpdate:
    """One update, by reference.

    Attributes:
        mark: the SHA-256 of its content. Updates are sorted by it, so that the order in which they came can't change a
            result: by equal scores, or by 0.0 and -0.0, which sort as equal.
    """

    weights: Weights
    samples: int
    mark: bytes


class HeldUpdates:
    """All updates of one round; nothing is copied."""

    def __init__(self, layout: ModelLayout, least: int) -> None:
        """``least``: with fewer updates there is no result."""
        check_layout(layout)
        self.layout = layout
        self._least = least
        self._held: list[HeldUpdate] = []

    def add(self, update: Weights, samples: int) -> None:
        """As ``Strategy.add``."""
        check_update(update, samples, self.layout)
        mark = hashlib.sha256(samples.to_bytes(8, "big"))
        for tensor in self.layout:
            for part in parts(count_of(tensor)):
                mark.update(np.ascontiguousarray(update[tensor.name][part]).view(np.uint8).data)
        self._held.append(HeldUpdate(update, samples, mark.digest()))

    def in_order(self) -> list[HeldUpdate]:
        """Return the updates, sorted by their marks. Raises ValueError if they are too few."""
        if len(self._held) < self._least:
            raise ValueError(f"{len(self._held)} updates were added, and this strategy needs {self._least}")
        return sorted(self._held, key=lambda update: update.mark)


def squared_distances(models: Sequence[Weights], layout: ModelLayout) -> dict[tuple[int, int], float]:
    """Return the squared Euclidean distance of each two models, in float64: finite, since float32 values are.

    The keys are pairs of places, the lower one first. The order of two models has no effect, bit for bit. Each model is
    read once.
    """
    squares: dict[tuple[int, int], list[float]] = defaultdict(list)
    for tensor in layout:
        for part in parts(count_of(tensor)):
            read = [model[tensor.name][part].astype(np.float64) for model in models]
            for one, other in combinations(range(len(models)), 2):
                difference = read[one] - read[other]
                squares[one, other].append(float(np.square(difference, out=difference).sum()))
    return {pair: math.fsum(each) for pair, each in squares.items()}
