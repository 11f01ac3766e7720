"""The strategy of a study with trees. An update is a site's sums divided by its rows, so FedAvg pools them."""

import numpy as np

from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.trees.forest import Forest
from appliance.aggregation.trees.growth import grow
from appliance.aggregation.trees.private.growth import grow_privately
from appliance.aggregation.trees.private.queries import private_query
from appliance.aggregation.trees.queries import round_query
from appliance.protocol.model_metadata import ModelLayout, TensorLayout
from appliance.protocol.study import Study

SUMS_TENSOR = "sums"
MAX_MEAN = 100.0
"""The limit on a sum divided by its rows. An honest row adds at most 1, or its residual in standard deviations."""


def sums_layout(forest: Forest) -> ModelLayout:
    """Return the layout of the updates for this base model."""
    query = private_query(forest) if forest.is_private else round_query(forest)
    tensor = TensorLayout(name=SUMS_TENSOR, dtype="F32", shape=(query.size,))
    return (tensor,)


class TreeBoosting(FedAvg):
    """Grows the base model's trees from the pooled sums, which are then discarded."""

    def __init__(self, base: Forest, study: Study) -> None:
        super().__init__(sums_layout(base))
        self._base = base
        self._study = study

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        mean = super().result()[SUMS_TENSOR]
        rows = sum(samples for _, samples in self._updates)
        totals = mean.astype(np.float64) * rows
        study = self._study
        if self._base.is_private:
            forest = grow_privately(self._base, totals, rows, study)
        else:
            forest = grow(self._base, totals, rows, study.tree_settings, study.monotone_directions)
        return forest.to_arrays()
