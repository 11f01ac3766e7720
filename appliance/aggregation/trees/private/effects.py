"""The curve of each feature in a model of private trees, which is a generalized additive model."""

import numpy as np

from appliance.aggregation.trees.forest import LEAVES, Floats, Forest
from appliance.protocol.tree_settings import MAX_DEPTH


def feature_effects(forest: Forest) -> dict[int, Floats]:
    """Return what each used feature adds to the outputs, [bins, outputs], relative to its mean over the rows.

    The result is empty if a tree splits several features, as those of an initial model without privacy do.
    """
    if not forest.is_private:
        return {}

    effects: dict[int, Floats] = {}
    for tree in range(forest.finished_trees):
        columns = forest.columns[tree]
        features = np.unique(columns[columns >= 0]).tolist()
        if len(features) > 1:
            return {}
        for feature in features:
            effects[feature] = effects.get(feature, 0) + _values_by_bin(forest, tree, feature)

    for feature, effect in effects.items():
        rows = forest.rows_by_bin(feature)
        effect[:] -= rows @ effect / max(rows.sum(), 1)
    return effects


def _values_by_bin(forest: Forest, tree: int, feature: int) -> Floats:
    goes_right = forest.tree_goes_right(tree)
    bins = np.arange(forest.bin_counts[feature])
    nodes = np.ones_like(bins)
    for _ in range(MAX_DEPTH):
        nodes = 2 * nodes + goes_right[nodes, bins]
    values: Floats = forest.values[tree, nodes - LEAVES].astype(np.float64)
    return values
