"""The interface of aggregation strategies, and helpers for the strategies that compare all updates of a round."""

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Protocol

import numpy as np

from appliance.aggregation.lazy_arrays import Weights, chunk_slices
from appliance.aggregation.model_description import role_of
from appliance.aggregation.serialization import STATE_PREFIX, Arrays, element_count
from appliance.protocol.model_metadata import ModelLayout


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
    if unsupported := [tensor.name for tensor in layout if tensor.dtype != "F32"]:
        raise ValueError(f"only F32 can be averaged, and {unsupported[0]} is not")
    if reserved := [tensor.name for tensor in layout if tensor.name.startswith(STATE_PREFIX)]:
        raise ValueError(
            f"the prefix {STATE_PREFIX} is reserved for optimizer state, but the tensor {reserved[0]} uses it"
        )


def check_update(update: Weights, samples: int, layout: ModelLayout) -> None:
    """Raise ValueError unless the update matches the layout and has at least one sample."""
    if samples < 1:
        raise ValueError(f"an update on {samples} samples has no weight")

    for tensor in layout:
        count = element_count(tensor)
        if tensor.name not in update or len(update[tensor.name]) != count:
            raise ValueError(f"the update's tensor {tensor.name} is missing or does not have {count} values")


@dataclass(frozen=True, slots=True)
class BufferedUpdate:
    """One update's weights (not copied) and sample count, as held by ``UpdateBuffer``.

    Attributes:
        digest: a hash of its content. Updates are sorted by digest, so that neither arrival order nor the tensors'
            names can affect the result through tied scores, or through 0.0 and -0.0, which compare equal.
    """

    weights: Weights
    samples: int
    digest: bytes


class UpdateBuffer:
    """Base class of the robust strategies. Collects the updates of one round without copying them."""

    def __init__(self, layout: ModelLayout, min_updates: int) -> None:
        """``min_updates`` is the number of updates required for a result."""
        check_layout(layout)
        self.layout = layout
        self._min_updates = min_updates
        self._updates: list[BufferedUpdate] = []

    def add(self, update: Weights, samples: int) -> None:
        """See ``Strategy.add``."""
        check_update(update, samples, self.layout)
        digest = _update_digest(update, samples, self.layout)
        self._updates.append(BufferedUpdate(weights=update, samples=samples, digest=digest))

    def sorted_by_digest(self) -> list[BufferedUpdate]:
        """Return the updates sorted by digest. Raises ValueError if there are too few."""
        if len(self._updates) < self._min_updates:
            raise ValueError(f"{len(self._updates)} updates were added, but this strategy needs {self._min_updates}")
        return sorted(self._updates, key=lambda update: update.digest)


def _update_digest(update: Weights, samples: int, layout: ModelLayout) -> bytes:
    """Return ``BufferedUpdate.digest``: a hash that ignores the tensors' order, followed by a hash that does not."""
    tensor_digests = []
    for tensor in layout:
        hasher = hashlib.sha256(samples.to_bytes(8, "big"))
        for chunk in chunk_slices(element_count(tensor)):
            values = np.ascontiguousarray(update[tensor.name][chunk])
            hasher.update(values.view(np.uint8).data)
        tensor_digests.append(hasher.digest())

    in_sorted_order = b"".join(sorted(tensor_digests))
    in_layout_order = b"".join(tensor_digests)
    # The second half only tells apart updates that have the same tensors in other places.
    return hashlib.sha256(in_sorted_order).digest() + hashlib.sha256(in_layout_order).digest()


def squared_distances(models: Sequence[Weights], layout: ModelLayout) -> dict[tuple[int, int], float]:
    """Return the pairwise squared Euclidean distances. Computed in float64, so they are finite for float32 inputs.

    Keys are index pairs (i, j) with i < j. Swapping two models gives a bit-identical distance. Each model is read once.
    Counter tensors, such as BatchNorm's number of batches, are left out, because they would dominate the distances.
    """
    pairs = combinations(range(len(models)), 2)
    partial_sums: dict[tuple[int, int], list[float]] = {pair: [] for pair in pairs}

    for tensor in layout:
        if role_of(tensor) == "counter":
            continue
        for chunk in chunk_slices(element_count(tensor)):
            values = [model[tensor.name][chunk].astype(np.float64) for model in models]
            for (i, j), sums in partial_sums.items():
                difference = values[i] - values[j]
                squares = np.square(difference, out=difference)
                sums.append(float(squares.sum()))

    return {pair: math.fsum(sums) for pair, sums in partial_sums.items()}
