"""The interface of aggregation strategies, and helpers for those that compare all updates of a round."""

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


class Strategy(Protocol):
    """Aggregates the updates of one round into a model. Single-use; the order of the updates has no effect."""

    def add(self, update: Weights, samples: int) -> None:
        """Add an update: finite weights that match the layout, trained on ``samples`` (at least 1) samples.

        The weights are read by ``result`` and must not change until then. Raises ValueError, and adds nothing, if they
        do not match the layout. Updates from other nodes must have passed ``compression.parse_encoded``.
        """

    def result(self) -> Arrays:
        """Return the aggregated model as finite float32 tensors, including any optimizer state.

        Raises ValueError if there are too few updates for the strategy's guarantee.
        """


def check_layout(layout: ModelLayout) -> None:
    """Raise ValueError unless all tensors are float32 and none uses the name prefix of optimizer state."""
    if unknown := [tensor.name for tensor in layout if tensor.dtype != "F32"]:
        raise ValueError(f"only F32 can be averaged, and {unknown[0]} is not")
    if taken := [tensor.name for tensor in layout if tensor.name.startswith(RESERVED)]:
        raise ValueError(f"the prefix {RESERVED} is reserved for optimizer state, but the tensor {taken[0]} uses it")


def check_update(update: Weights, samples: int, layout: ModelLayout) -> None:
    """Raise ValueError unless the update matches the layout and has at least one sample."""
    if samples < 1:
        raise ValueError(f"an update on {samples} samples has no weight")
    for tensor in layout:
        if tensor.name not in update or len(update[tensor.name]) != count_of(tensor):
            raise ValueError(f"the update's tensor {tensor.name} is missing or does not have {count_of(tensor)} values")


@dataclass(frozen=True, slots=True)
class HeldUpdate:
    """A reference to one update.

    Attributes:
        digest: SHA-256 of its content. Updates are sorted by digest, so that arrival order cannot affect the result
            through tied scores, or through 0.0 and -0.0, which compare equal.
    """

    weights: Weights
    samples: int
    mark: bytes


class HeldUpdates:
    """Collects the updates of one round without copying them."""

    def __init__(self, layout: ModelLayout, least: int) -> None:
        """``min_updates`` is the number of updates required for a result."""
        check_layout(layout)
        self.layout = layout
        self._least = least
        self._held: list[HeldUpdate] = []

    def add(self, update: Weights, samples: int) -> None:
        """See ``Strategy.add``."""
        check_update(update, samples, self.layout)
        mark = hashlib.sha256(samples.to_bytes(8, "big"))
        for tensor in self.layout:
            for part in parts(count_of(tensor)):
                mark.update(np.ascontiguousarray(update[tensor.name][part]).view(np.uint8).data)
        self._held.append(HeldUpdate(update, samples, mark.digest()))

    def in_order(self) -> list[HeldUpdate]:
        """Return the updates sorted by digest. Raises ValueError if there are too few."""
        if len(self._held) < self._least:
            raise ValueError(f"{len(self._held)} updates were added, but this strategy needs {self._least}")
        return sorted(self._held, key=lambda update: update.mark)


def squared_distances(models: Sequence[Weights], layout: ModelLayout) -> dict[tuple[int, int], float]:
    """Return the pairwise squared Euclidean distances. Computed in float64, so they are finite for float32 inputs.

    Keys are index pairs (i, j) with i < j. Swapping two models gives a bit-identical distance. Each model is read once.
    """
    squares: dict[tuple[int, int], list[float]] = defaultdict(list)
    for tensor in layout:
        for part in parts(count_of(tensor)):
            read = [model[tensor.name][part].astype(np.float64) for model in models]
            for one, other in combinations(range(len(models)), 2):
                difference = read[one] - read[other]
                squares[one, other].append(float(np.square(difference, out=difference).sum()))
    return {pair: math.fsum(each) for pair, each in squares.items()}
