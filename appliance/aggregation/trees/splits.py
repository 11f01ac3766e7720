"""Finds the best split of each node in noisy histograms, by the gain of XGBoost (Chen and Guestrin 2016, eq. 7)."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.forest import Floats, Forest, Integers
from appliance.aggregation.trees.queries import HistogramQuery

_L2 = 15.0
_MIN_HESSIAN, _MIN_ROWS = 0.5, 10.0
"""The min size of a child, in classification and in regression."""
_FEW_CATEGORIES = 16
"""Sorting more values than this finds gains by chance, so those are discounted."""


@dataclass(frozen=True, slots=True)
class Splits:
    """The best split of each node of a query.

    Attributes:
        goes_right: [nodes, MAX_BINS].
        hessians: [left and right, nodes].
    """

    gains: Floats
    columns: Integers
    goes_right: NDArray[np.bool_]
    hessians: Floats


def find_splits(forest: Forest, query: HistogramQuery, histograms: Floats) -> Splits:
    """Try two splits at each cell. One sends the cells up to it left, with categories sorted by their gradient.

    The other sends missing numbers right instead, or only this one category left.
    """
    starts, cells, nodes = query.cells[:, 0], np.arange(query.shape[-1]), np.arange(len(query.nodes))
    widths = np.diff(starts, append=len(cells))
    owner = np.repeat(np.arange(len(starts)), widths)
    start, width, is_category = starts[owner], widths[owner], query.features[owner] >= forest.numbers
    # Each feature's cells add up to the node's total, so the weighted mean of those sums removes some noise.
    totals = np.diff(histograms.cumsum(-1)[..., starts + widths - 1], prepend=0)
    whole = (totals / widths).cumsum(-1)[..., -1:] / (1 / widths).cumsum()[-1]
    histograms = histograms + np.repeat((whole - totals) / widths, widths, -1)

    order = np.tile(cells, (len(nodes), 1))
    if is_category.any():
        gradient, hessian = histograms[:, 0][..., is_category]
        key = _ratio(gradient - _ratio(*whole[:, 0]) * hessian, hessian)
        order[:, is_category] = cells[is_category][np.lexsort((key, np.broadcast_to(owner[is_category], key.shape)))]
        histograms = histograms.reshape(*query.shape[:2], -1).take(order + len(cells) * nodes[:, None], -1)

    first = np.concatenate([start, np.where(is_category, cells, start + 1)])
    last, width = np.tile(cells, 2), np.tile(width, 2)
    cumulative = histograms.cumsum(-1)
    left = np.tile(cumulative, 2) - (cumulative - histograms).take(first, -1)
    right = whole - left
    gains = _score(left) + _score(right) - _score(whole)
    hessians = np.stack([_add_outputs(left[1]), _add_outputs(right[1])])
    smaller, left_cells = hessians.min(0), last - first + 1
    # The more cells of noise a sum has for its rows, the less of its gain is real.
    signal = np.maximum(smaller / len(query.outputs), _MIN_HESSIAN)
    gains *= signal / (signal + left_cells * (1 - left_cells / width))
    discount = np.where(is_category, np.minimum(1, _FEW_CATEGORIES / widths[owner]), 1)
    gains[:, : len(cells)] *= discount * discount
    gains[smaller < (_MIN_HESSIAN if forest.classes else _MIN_ROWS)] = 0

    best = gains.argmax(1)
    is_right, chosen = np.empty(order.shape, np.bool_), owner[last[best]]
    is_right[nodes[:, None], order] = (cells < first[best, None]) | (cells > last[best, None])
    goes_right = is_right[nodes[:, None], query.cells[chosen]]
    return Splits(gains[nodes, best], query.features[chosen], goes_right, hessians[:, nodes, best])


def _ratio(gradient: Floats, hessian: Floats) -> Floats:
    return gradient / (np.maximum(hessian, 0.0) + _L2)


def _score(sums: Floats) -> Floats:
    return _add_outputs(sums[0] * _ratio(sums[0], sums[1]))


def _add_outputs(values: Floats) -> Floats:
    total: Floats = sum(values[1:], start=values[0])
    return total
