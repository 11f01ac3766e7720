"""Coordinate-wise median and trimmed mean (Yin et al. 2018, "Byzantine-Robust Distributed Learning: Towards Optimal
Statistical Rates", definitions 1 and 2).

Both discard the extreme values of each coordinate. With f Byzantine updates among n > 2f, the remaining values lie
within the range of the honest ones. Sample counts are ignored: they are self-reported, so an attacker could inflate
them to gain weight.
"""

from collections.abc import Sequence

import numpy as np

from appliance.aggregation.lazy_arrays import chunk_slices
from appliance.aggregation.model_description import role_of
from appliance.aggregation.serialization import Array, Arrays, element_count
from appliance.aggregation.strategies.strategy import BufferedUpdate, UpdateBuffer
from appliance.protocol.model_metadata import ModelLayout, TensorLayout

_SORT_CHUNK_SIZE = 1 << 18
"""Values sorted at a time, across all updates: 1 MiB, of which at most half is converted to float64."""


class TrimmedMean(UpdateBuffer):
    """The mean of each coordinate after dropping its f smallest and f largest values."""

    def __init__(self, layout: ModelLayout, attackers: int) -> None:
        """``attackers`` is f, the number of Byzantine updates to tolerate. More than 2f updates are required."""
        super().__init__(layout, min_updates=2 * attackers + 1)
        self._attackers = attackers

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        updates = self.sorted_by_digest()
        trim = self._trim_count(len(updates))
        return {tensor.name: _trimmed_mean(tensor, updates, trim) for tensor in self.layout}

    def _trim_count(self, updates: int) -> int:  # noqa: ARG002 - used by Median
        """Return how many values to drop at each end, given the number of updates."""
        return self._attackers


class Median(TrimmedMean):
    """The median of each coordinate; for an even number of updates, the mean of the two middle values."""

    def _trim_count(self, updates: int) -> int:
        return (updates - 1) // 2


def median_of_counters(updates: Sequence[BufferedUpdate], layout: ModelLayout) -> Arrays:
    """Return the median of each counter tensor. Distances ignore counters, so they can't reveal an outlying counter."""
    counters = [tensor for tensor in layout if role_of(tensor) == "counter"]
    trim = (len(updates) - 1) // 2
    return {tensor.name: _trimmed_mean(tensor, updates, trim) for tensor in counters}


def _trimmed_mean(tensor: TensorLayout, updates: Sequence[BufferedUpdate], trim: int) -> Array:
    """Return one tensor's trimmed mean as float32, dropping ``trim`` values at each end."""
    arrays = [update.weights[tensor.name] for update in updates]
    mean = np.empty(element_count(tensor), np.float32)
    chunk_size = max(1, _SORT_CHUNK_SIZE // len(updates))

    for chunk in chunk_slices(mean.size, chunk_size):
        values = np.stack([array[chunk] for array in arrays])
        values.sort(axis=0)
        kept = values[trim : len(updates) - trim]
        # Sum in float64, because float32 could overflow.
        mean[chunk] = kept.sum(axis=0, dtype=np.float64) / len(kept)
    return mean.reshape(tensor.shape)
