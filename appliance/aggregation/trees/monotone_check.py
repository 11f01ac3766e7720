"""Verifies monotone constraints from the structure of a model's finished trees, and so for all possible rows."""

from collections.abc import Mapping, Sequence

import numpy as np

from appliance.aggregation.trees.forest import LEAVES, Forest, Integers
from appliance.aggregation.trees.monotone import leaf_order
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.tree_settings import Direction, feature_directions


def verify_constraints(forest: Forest, monotone: Mapping[str, Direction], numbers: Sequence[str]) -> None:
    """Raise OperatorError if a study's own model violates its constraints, which only a faulty member can cause."""
    if violation := find_violation(forest, monotone, numbers):
        raise OperatorError(
            f"this version is not {violation}, although the study requires it",
            remedy="use an earlier version, and report the fault to the other members",
        )


def find_violation(forest: Forest, monotone: Mapping[str, Direction], numbers: Sequence[str]) -> str:
    """Return a constraint that a tree violates, as "increasing in age"; empty if all trees keep all constraints.

    ``numbers`` has the names of the forest's numeric features.
    """
    directions = feature_directions(monotone, numbers)
    if not directions:
        return ""

    for tree in range(forest.finished_trees):
        values = forest.values[tree, :, 0]
        lower, higher = np.nonzero(leaf_order(forest, tree, directions))
        is_reversed = values[lower] > values[higher]
        violated = _separating_features(forest, tree, lower[is_reversed], higher[is_reversed])
        violated += [feature for feature in directions if not _has_threshold_splits(forest, tree, feature)]
        if violated:
            name = numbers[violated[0]]
            return f"{monotone[name]} in {escape_unprintable(name)}"
    return ""


def _separating_features(forest: Forest, tree: int, leaves: Integers, others: Integers) -> list[int]:
    """Return the feature of the split that separates each pair of leaves."""
    features = []
    for leaf, other in zip(leaves.tolist(), others.tolist(), strict=True):
        common_ancestor = (LEAVES + leaf) >> (leaf ^ other).bit_length()
        features.append(int(forest.columns[tree, common_ancestor]))
    return features


def _has_threshold_splits(forest: Forest, tree: int, feature: int) -> bool:
    """Return whether all splits on a feature send lower values left, as ``leaf_order`` assumes."""
    is_on_feature = forest.columns[tree] == feature
    goes_right = forest.tree_goes_right(tree)[is_on_feature, 1 : forest.bin_counts[feature]]
    return bool((goes_right[:, :-1] <= goes_right[:, 1:]).all())
