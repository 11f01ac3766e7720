"""The strategy of a study with trees. An update is a site's sums divided by its rows, so FedAvg pools them."""

import numpy as np

from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.trees.forest import Forest
from appliance.aggregation.trees.growth import grow
from appliance.aggregation.trees.queries import round_query
from appliance.protocol.model_metadata import ModelLayout, TensorLayout
from appliance.protocol.tree_settings import TreeSettings

SUMS_TENSOR = "sums"
MAX_MEAN = 100.0
"""No honest sum exceeds its rows this many times: a row adds at most 1, or its residual in standard deviations."""


def sums_layout(forest: Forest) -> ModelLayout:
    """Return the layout of the updates for this base model."""
    return (TensorLayout(SUMS_TENSOR, "F32", (round_query(forest).size,)),)


class TreeBoosting(FedAvg):
    """Grows the base model's trees from the pooled sums, which are then discarded."""

    def __init__(self, base: Forest, settings: TreeSettings) -> None:
        super().__init__(sums_layout(base))
        self._base = base
        self._settings = settings

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        mean, rows = super().result()[SUMS_TENSOR], sum(samples for _, samples in self._updates)
        return grow(self._base, mean.astype(np.float64) * rows, rows, self._settings).to_arrays()
