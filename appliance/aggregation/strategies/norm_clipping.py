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
        super().__init__(layout, min_updates=2 * attackers + 1)
        self._base = base

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        updates = self.sorted_by_digest()
        norms = [self._delta_norm(update.weights) for update in updates]
        bound = median_low(norms)
        max_samples = median_low(update.samples for update in updates)

        mean = FedAvg(self.layout)
        for update, norm in zip(updates, norms, strict=True):
            if norm <= bound:
                weights = update.weights
            else:
                weights = self._clip(update.weights, scale=bound / norm)
            mean.add(weights, min(update.samples, max_samples))
        return mean.result() | median_of_counters(updates, self.layout)

    def _delta_norm(self, update: Weights) -> float:
        """Return the L2 distance of an update from the base model."""
        squares_by_pair = squared_distances([update, self._base], self.layout)
        return math.sqrt(squares_by_pair[0, 1])

    def _clip(self, update: Weights, scale: float) -> Weights:
        """Return an update whose delta from the base model is multiplied by ``scale`` when it is read."""
        combine = functools.partial(_scale_delta, scale)
        return {
            name: CombinedArray(base=self._base[name], update=values, combine=combine)
            for name, values in update.items()
        }


def _scale_delta(scale: float, base: NDArray[np.float32], update: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return ``base + scale * (update - base)``, for a ``scale`` below 1."""
    result = update.astype(np.float64)
    result -= base
    result *= scale
    result += base
    return result.astype(np.float32)
