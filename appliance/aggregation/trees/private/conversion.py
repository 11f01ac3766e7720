"""Prepares any forest as the initial model of a study with differential privacy, or of a study without it."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from appliance.aggregation.trees.forest import COUNTING_ROUNDS, GROWING_TREES, MAX_BINS, Forest
from appliance.aggregation.trees.growth import start_trees


def to_private(forest: Forest, listed_codes: Sequence[int]) -> Forest:
    """Return a forest that predicts the same once it has trees, and adds private trees.

    ``listed_codes`` has the number of values that the study lists for each categorical feature.
    """
    bin_rows = np.zeros((forest.features, MAX_BINS), np.float32)
    finished = forest.finished_trees
    if finished:
        return replace(
            forest,
            columns=forest.columns[:finished],
            right_bins=forest.right_bins[:finished],
            gains=forest.gains[:finished],
            bin_rows=bin_rows if forest.bin_rows is None else forest.bin_rows,
            counting_rounds=1,  # this study's sites may have other values
        )

    empty = _without_bins(forest)
    bins = empty.bins.copy()
    bin_counts = np.full(forest.features, 2)
    for feature, listed in enumerate(listed_codes, start=forest.numeric_features):
        if listed <= MAX_BINS - 2:  # of a longer list, the frequent values get bins as hashed values do
            bins[feature, :listed] = 1 + np.arange(listed)
            bin_counts[feature] += listed
    return replace(empty, bins=bins, bin_counts=bin_counts, bin_rows=bin_rows, counting_rounds=COUNTING_ROUNDS)


def to_greedy(forest: Forest) -> Forest:
    """Return a forest that predicts the same once it has trees, and adds trees whose splits come from histograms."""
    if not forest.is_private:
        return forest
    if not forest.finished_trees:
        return _without_bins(forest)
    return start_trees(replace(forest, bin_rows=None, counting_rounds=0), GROWING_TREES)


def _without_bins(forest: Forest) -> Forest:
    return Forest.empty(forest.numeric_features, forest.code_counts.tolist(), forest.classes)
