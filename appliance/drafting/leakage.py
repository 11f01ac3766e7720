"""Finds label leakage: a feature that alone predicts the label almost perfectly."""

from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

_THRESHOLD = 0.99
_MIN_ROWS = 30
_MIN_ROWS_PER_GROUP = 5
_MAX_ROWS = 20_000
_BINARY = 2


def leaks_label(feature: NDArray[Any], target: NDArray[Any]) -> bool:
    """Return whether a feature determines the target.

    Both arrays have one value for each labelled row: a float for a number (NaN if missing), or an integer for a code.
    """
    if len(target) > _MAX_ROWS:
        rows = np.random.default_rng(0).choice(len(target), _MAX_ROWS, replace=False)
        feature = feature[rows]
        target = target[rows]

    if len(target) < _MIN_ROWS or np.ptp(target) == 0:
        return False
    if _explained_by_groups(feature, target) >= _THRESHOLD:
        return True
    return feature.dtype.kind == "f" and _number_leaks(feature, target)


def _number_leaks(feature: NDArray[Any], target: NDArray[Any]) -> bool:
    is_known = ~np.isnan(feature)
    if not is_known.all() and _explained_by_groups(is_known, target) >= _THRESHOLD:
        return True

    feature = feature[is_known]
    target = target[is_known]
    if len(target) < _MIN_ROWS:
        return False
    if np.ptp(target) == 0 or np.ptp(feature) == 0:
        return False

    if target.dtype.kind == "f":
        rank_correlation = np.corrcoef(_ranks(feature), _ranks(target))[0, 1]
        return bool(abs(rank_correlation) >= _THRESHOLD)
    return _separates_classes(feature, target)


def _explained_by_groups(feature: NDArray[Any], target: NDArray[Any]) -> float:
    """Return how well a feature's distinct values predict the target; 0 if the values have too few rows on average.

    The measure is R2 for a numeric target, and Goodman and Kruskal's lambda for classes.
    """
    _, groups, sizes = np.unique(feature, return_inverse=True, return_counts=True)
    if len(sizes) * _MIN_ROWS_PER_GROUP > len(target):
        return 0.0

    if target.dtype.kind == "f":
        means = np.bincount(groups, weights=target) / sizes
        residual_variance = np.var(target - means[groups])
        total_variance = np.var(target.astype(np.float64))
        return float(1 - residual_variance / total_variance)

    num_classes = target.max() + 1
    counts = np.zeros((len(sizes), num_classes), np.int64)
    np.add.at(counts, (groups, target), 1)
    errors_with_feature = len(target) - counts.max(axis=1).sum()
    errors_without_feature = len(target) - counts.sum(axis=0).max()
    return float(1 - errors_with_feature / errors_without_feature)


def _separates_classes(feature: NDArray[Any], target: NDArray[Any]) -> bool:
    """Return whether the classes occupy separate ranges: the AUROC of each pair of neighbours is close to 1."""
    values_by_class = [feature[target == index] for index in np.unique(target)]
    values_by_class.sort(key=lambda values: float(np.median(values)))
    large_classes = [values for values in values_by_class if len(values) >= _MIN_ROWS_PER_GROUP]

    for low, high in pairwise(large_classes):
        ranks = _ranks(np.concatenate([low, high]))
        mean_high_rank = ranks[len(low) :].mean()
        lowest_possible_mean = (len(high) + 1) / 2
        auroc = (mean_high_rank - lowest_possible_mean) / len(low)
        if auroc < _THRESHOLD:
            return False
    return len(large_classes) >= _BINARY


def _ranks(values: NDArray[Any]) -> NDArray[np.float64]:
    """Return ranks from 1; equal values get their mean rank."""
    _, inverse, counts = np.unique(values, return_inverse=True, return_counts=True)
    last_ranks = np.cumsum(counts)
    mean_ranks: NDArray[np.float64] = last_ranks - (counts - 1) / 2
    return mean_ranks[inverse]
