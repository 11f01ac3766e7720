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

    Args:
        feature, target: of the labelled rows: floats for numbers (NaN is missing), and integers for codes.
    """
    if len(target) > _MAX_ROWS:
        rows = np.random.default_rng(0).choice(len(target), _MAX_ROWS, replace=False)
        feature, target = feature[rows], target[rows]
    if len(target) < _MIN_ROWS or np.ptp(target) == 0:
        return False
    if _explained_by_groups(feature, target) >= _THRESHOLD:
        return True
    return feature.dtype.kind == "f" and _number_leaks(feature, target)


def _number_leaks(feature: NDArray[Any], target: NDArray[Any]) -> bool:
    is_known = ~np.isnan(feature)
    if not is_known.all() and _explained_by_groups(is_known, target) >= _THRESHOLD:
        return True
    feature, target = feature[is_known], target[is_known]
    if len(target) < _MIN_ROWS or np.ptp(target) == 0 or np.ptp(feature) == 0:
        return False
    if target.dtype.kind == "f":
        return bool(abs(np.corrcoef(_ranks(feature), _ranks(target))[0, 1]) >= _THRESHOLD)
    return _separates_classes(feature, target)


def _explained_by_groups(feature: NDArray[Any], target: NDArray[Any]) -> float:
    """Return R2, or for classes Goodman and Kruskal's lambda, of predicting the target from each distinct value."""
    _, groups, sizes = np.unique(feature, return_inverse=True, return_counts=True)
    if len(sizes) * _MIN_ROWS_PER_GROUP > len(target):
        return 0.0
    if target.dtype.kind == "f":
        means = np.bincount(groups, target) / sizes
        return float(1 - np.var(target - means[groups]) / np.var(target.astype(np.float64)))
    counts = np.zeros((len(sizes), target.max() + 1), np.int64)
    np.add.at(counts, (groups, target), 1)
    return float(1 - (len(target) - counts.max(axis=1).sum()) / (len(target) - counts.sum(axis=0).max()))


def _separates_classes(feature: NDArray[Any], target: NDArray[Any]) -> bool:
    """Return whether the classes occupy separate ranges: the AUROC of each pair of neighbours is close to 1."""
    parts = sorted((feature[target == index] for index in np.unique(target)), key=lambda part: float(np.median(part)))
    parts = [part for part in parts if len(part) >= _MIN_ROWS_PER_GROUP]
    for low, high in pairwise(parts):
        ranks = _ranks(np.concatenate([low, high]))[len(low) :]
        if (ranks.mean() - (len(high) + 1) / 2) / len(low) < _THRESHOLD:
            return False
    return len(parts) >= _BINARY


def _ranks(values: NDArray[Any]) -> NDArray[np.float64]:
    """Return ranks from 1; equal values get their mean rank."""
    _, inverse, counts = np.unique(values, return_inverse=True, return_counts=True)
    ranks: NDArray[np.float64] = (np.cumsum(counts) - (counts - 1) / 2)[inverse]
    return ranks
