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

from appliance.aggregation.fedavg import FedAvg
from appliance.aggregation.lazy_arrays import Combined, Weights
from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategy import HeldUpdates, squared_distances
from appliance.common.model_metadata import ModelLayout


class NormClipping:
    """The weighted mean of the updates after clipping their deltas."""

    def __init__(self, layout: ModelLayout, attackers: int, base: Weights) -> None:
        """``base`` is the round's base model. More than 2 * ``attackers`` updates are required."""
        self._updates = HeldUpdates(layout, 2 * attackers + 1)
        self._base = base

    def add(self, update: Weights, samples: int) -> None:
        """See ``Strategy.add``."""
        self._updates.add(update, samples)

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        held, layout = self._updates.in_order(), self._updates.layout
        norms = [math.sqrt(squared_distances([update.weights, self._base], layout)[0, 1]) for update in held]
        bound = median_low(norms)
        most_weight = median_low(update.samples for update in held)
        mean = FedAvg(layout)
        for update, norm in zip(held, norms, strict=True):
            weights = update.weights if norm <= bound else self._scaled(update.weights, bound / norm)
            mean.add(weights, min(update.samples, most_weight))
        return mean.result()

    def _scaled(self, update: Weights, scale: float) -> Weights:
        combine = functools.partial(_nearer, scale)
        return {name: Combined(self._base[name], numbers, combine) for name, numbers in update.items()}


def _nearer(scale: float, base: NDArray[np.float32], update: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return ``base + scale * (update - base)``, for a ``scale`` below 1."""
    moved = update.astype(np.float64)
    moved -= base
    moved *= scale
    moved += base
    return moved.astype(np.float32)
