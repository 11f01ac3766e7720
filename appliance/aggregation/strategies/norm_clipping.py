"""Norm clipping (Sun et al. 2019, "Can You Really Backdoor Federated Learning?") with an adaptive bound.

Each update's delta from the base model is clipped to an L2 bound, and FedAvg is applied. The bound is the median norm
of the round's deltas. It needs no tuning, and with f Byzantine updates among n > 2f it lies between two honest norms.

Sample counts are self-reported, so they are capped at their median as well. At least n // 2 + 1 updates then have the
maximum weight. The f Byzantine updates thus have at most f / (n // 2 + 1) of the total weight, and move the model by at
most that fraction of the bound. Sites with equal sample counts have equal weights, as in FedAvg.
"""

import functools
import math
from statistics import median_low

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.lazy_arrays import CombinedArray, Weights
from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.strategies.strategy import UpdateBuffer, squared_distances
from appliance.aggregation.strategies.trimmed_mean import median_of_counters
from appliance.protocol.model_metadata import ModelLayout


class NormClipping(UpdateBuffer):
    """The weighted mean of the updates after clipping their deltas."""

    def __init__(self, layout: ModelLayout, attackers: int, base: Weights) -> None:
        """
        Args:
            attackers: f, the number of Byzantine updates to tolerate. More than 2f updates are required.
            base: the global model that the round started from.
        """
        super().__init__(layout, 2 * attackers + 1)
        self._base = base

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        updates, layout = self.sorted_by_digest(), self.layout
        norms = [math.sqrt(squared_distances([update.weights, self._base], layout)[0, 1]) for update in updates]
        bound = median_low(norms)
        max_weight = median_low(update.samples for update in updates)
        mean = FedAvg(layout)
        for update, norm in zip(updates, norms, strict=True):
            weights = update.weights if norm <= bound else self._clip(update.weights, bound / norm)
            mean.add(weights, min(update.samples, max_weight))
        return mean.result() | median_of_counters(updates, layout)

    def _clip(self, update: Weights, scale: float) -> Weights:
        combine = functools.partial(_scale_delta, scale)
        return {name: CombinedArray(self._base[name], values, combine) for name, values in update.items()}


def _scale_delta(scale: float, base: NDArray[np.float32], update: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return ``base + scale * (update - base)``, for a ``scale`` below 1."""
    result = update.astype(np.float64)
    result -= base
    result *= scale
    result += base
    return result.astype(np.float32)
