"""The strategy of a study with trees. An update is a site's sums divided by its rows, so FedAvg pools them."""

import numpy as np

from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.trees.forest import Forest
from appliance.aggregation.trees.growth import grow
from appliance.aggregation.trees.queries import round_query
from appliance.protocol.model_metadata import ModelLayout, TensorLayout
from appliance.protocol.tree_settings import Directions, TreeSettings

SUMS_TENSOR = "sums"
MAX_MEAN = 100.0
"""The limit on a sum divided by its rows. An honest row adds at most 1, or its residual in standard deviations."""


def sums_layout(forest: Forest) -> ModelLayout:
    """Return the layout of the updates for this base model."""
    size = round_query(forest).size
    tensor = TensorLayout(name=SUMS_TENSOR, dtype="F32", shape=(size,))
    return (tensor,)


class TreeBoosting(FedAvg):
    """Grows the base model's trees from the pooled sums, which are then discarded."""

    def __init__(self, base: Forest, settings: TreeSettings, directions: Directions) -> None:
        super().__init__(sums_layout(base))
        self._base = base
        self._settings = settings
        self._directions = directions

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        mean = super().result()[SUMS_TENSOR]
        rows = sum(samples for _, samples in self._updates)
        totals = mean.astype(np.float64) * rows
        forest = grow(self._base, totals, rows, self._settings, self._directions)
        return forest.to_arrays()
