"""Finds the best split of each node in noisy histograms, by the gain of XGBoost (Chen and Guestrin 2016, eq. 7)."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.forest import Floats, Forest, Integers
from appliance.aggregation.trees.queries import HistogramQuery
from appliance.protocol.tree_settings import Directions

_L2 = 15.0
_MIN_HESSIAN = 0.5
"""The smallest Hessian of a child in classification."""
_MIN_ROWS = 10.0
"""The fewest rows of a child in regression."""
_FEW_CATEGORIES = 16
"""Sorting more categories than this finds gains by chance, so their gains are discounted."""


@dataclass(frozen=True, slots=True)
class Splits:
    """The best split of each node of a query.

    Attributes:
        gains: [nodes]: the split's gain, after the discounts for noise.
        columns: [nodes]: the split's feature.
        goes_right: [nodes, MAX_BINS]: whether each bin of that feature goes right.
        hessians: [left and right, nodes]: each child's Hessian, summed over the outputs.
    """

    gains: Floats
    columns: Integers
    goes_right: NDArray[np.bool_]
    hessians: Floats


class _CellLayout:
    """Where the features of a query are in its sequence of cells.

    Attributes:
        indices: [cells]: 0, 1, 2 and so on.
        starts: [features]: each feature's first cell, which holds its missing values.
        widths: [features]: each feature's number of cells.
        owners: [cells]: the index of each cell's feature in ``query.features``.
        is_category: [cells]: whether the cell's feature is categorical.
    """

    def __init__(self, forest: Forest, query: HistogramQuery) -> None:
        self.count = query.shape[-1]
        self.indices = np.arange(self.count)
        self.starts = query.cells[:, 0]
        self.widths = np.diff(self.starts, append=self.count)
        self.owners = np.repeat(np.arange(len(self.starts)), self.widths)
        self.is_category = query.features[self.owners] >= forest.numeric_features


def find_splits(forest: Forest, query: HistogramQuery, histograms: Floats, directions: Directions) -> Splits:
    """Return the best split of each node of a query, given histograms of the shape ``query.shape``."""
    cells = _CellLayout(forest, query)
    histograms, node_totals = _reconcile_totals(histograms, cells)
    histograms, order = _sort_categories(histograms, node_totals, cells)

    first, last = _candidate_ranges(cells)
    sums_through = histograms.cumsum(axis=-1)
    sums_before = sums_through - histograms
    left = np.tile(sums_through, 2) - sums_before.take(first, axis=-1)  # two candidates end at each cell
    right = node_totals - left
    gains = _score(left) + _score(right) - _score(node_totals)

    _, left_hessians = left
    _, right_hessians = right
    hessians = np.stack([_sum_over_outputs(left_hessians), _sum_over_outputs(right_hessians)])
    smaller_hessian = hessians.min(axis=0)
    _discount_gains(gains, cells, left_cells=last - first + 1, hessian=smaller_hessian / len(query.outputs))
    min_hessian = _MIN_HESSIAN if forest.classes else _MIN_ROWS
    gains[smaller_hessian < min_hessian] = 0
    if directions:
        # A child's value has the opposite sign of its gradient ratio.
        rise = _gradient_ratio(*left[:, 0]) - _gradient_ratio(*right[:, 0])
        gains[rise * _candidate_directions(query, cells, directions) < 0] = 0

    nodes = np.arange(len(query.nodes))
    best = gains.argmax(axis=1)
    best_owners = cells.owners[last[best]]
    is_outside_range = (cells.indices < first[best, None]) | (cells.indices > last[best, None])
    cell_goes_right = np.empty(order.shape, np.bool_)
    cell_goes_right[nodes[:, None], order] = is_outside_range  # undoes the sort

    return Splits(
        gains=gains[nodes, best],
        columns=query.features[best_owners],
        goes_right=cell_goes_right[nodes[:, None], query.cells[best_owners]],
        hessians=hessians[:, nodes, best],
    )


def _reconcile_totals(histograms: Floats, cells: _CellLayout) -> tuple[Floats, Floats]:
    """Return histograms in which all features of a node have the same total, and the totals [2, outputs, nodes, 1].

    Without noise, each feature's cells add up to the node's total, so the weighted mean of the features' totals removes
    some noise. Sums use ``cumsum``, which gives the same bits on every machine.
    """
    last_cells = cells.starts + cells.widths - 1
    running_totals = histograms.cumsum(axis=-1)[..., last_cells]
    feature_totals = np.diff(running_totals, prepend=0)

    weighted_sum = (feature_totals / cells.widths).cumsum(axis=-1)[..., -1:]
    total_weight = (1 / cells.widths).cumsum()[-1]
    node_totals = weighted_sum / total_weight

    corrections = (node_totals - feature_totals) / cells.widths
    corrected = histograms + np.repeat(corrections, cells.widths, axis=-1)
    return corrected, node_totals


def _sort_categories(histograms: Floats, node_totals: Floats, cells: _CellLayout) -> tuple[Floats, Integers]:
    """Sort the cells of each categorical feature by the first output's gradient, separately for each node.

    Returns the sorted histograms, and the original cell at each position, [nodes, cells].
    """
    channels, outputs, nodes, _ = histograms.shape
    order = np.tile(cells.indices, (nodes, 1))
    is_category = cells.is_category
    if not is_category.any():
        return histograms, order

    gradient, hessian = histograms[:, 0][..., is_category]
    node_gradient, node_hessian = node_totals[:, 0]
    expected_gradient = _gradient_ratio(node_gradient, node_hessian) * hessian
    key = _gradient_ratio(gradient - expected_gradient, hessian)

    owners = np.broadcast_to(cells.owners[is_category], key.shape)
    ranking = np.lexsort((key, owners))  # by owner, then by key
    order[:, is_category] = cells.indices[is_category][ranking]

    flat = histograms.reshape(channels, outputs, -1)
    node_offsets = cells.count * np.arange(nodes)[:, None]
    return flat.take(order + node_offsets, axis=-1), order


def _candidate_ranges(cells: _CellLayout) -> tuple[Integers, Integers]:
    """Return the first and the last cell that each candidate split sends left, both [2 * cells].

    Two candidates end at each cell. In the first half, a range starts at its feature's first cell. In the second half,
    a numeric range leaves out the missing values, and a categorical range has only one category.
    """
    feature_starts = cells.starts[cells.owners]
    other_starts = np.where(cells.is_category, cells.indices, feature_starts + 1)
    first = np.concatenate([feature_starts, other_starts])
    last = np.tile(cells.indices, 2)
    return first, last


def _candidate_directions(query: HistogramQuery, cells: _CellLayout, directions: Directions) -> Integers:
    """Return the sign that each candidate's right value minus its left value must have, or 0 for any: [2 * cells]."""
    by_feature = np.array([directions.get(feature, 0) for feature in query.features.tolist()])
    by_cell: Integers = by_feature[cells.owners]

    # A candidate that ends at a feature's first or last cell separates only the missing values, which have no order.
    by_cell[cells.starts] = 0
    by_cell[cells.starts + cells.widths - 1] = 0
    return np.tile(by_cell, 2)


def _discount_gains(gains: Floats, cells: _CellLayout, left_cells: Integers, hessian: Floats) -> None:
    """Reduce the gains [nodes, candidates] in place, by the part that is likely due to noise.

    Args:
        left_cells: [candidates]: the number of cells that go left.
        hessian: [nodes, candidates]: the smaller child's Hessian, averaged over the outputs.
    """
    # Each cell adds noise to a child's sums, so a gain counts less if the child has many cells and few rows.
    feature_widths = cells.widths[cells.owners]
    left_fraction = left_cells / np.tile(feature_widths, 2)
    noise = left_cells * (1 - left_fraction)
    signal = np.maximum(hessian, _MIN_HESSIAN)
    gains *= signal / (signal + noise)

    # Only the first half of the candidates profits from sorting the categories.
    category_discount = np.minimum(1, _FEW_CATEGORIES / feature_widths)
    discount = np.where(cells.is_category, category_discount, 1)
    gains[:, : cells.count] *= discount * discount


def _gradient_ratio(gradient: Floats, hessian: Floats) -> Floats:
    """Return G / (H + lambda). Noise can make a Hessian negative, which counts as 0."""
    return gradient / (np.maximum(hessian, 0.0) + _L2)


def _score(sums: Floats) -> Floats:
    """Return G^2 / (H + lambda), summed over the outputs, for sums [gradient and Hessian, outputs, ...]."""
    gradient, hessian = sums
    return _sum_over_outputs(gradient * _gradient_ratio(gradient, hessian))


def _sum_over_outputs(values: Floats) -> Floats:
    """Sum over the first axis sequentially, which gives the same bits on every machine."""
    total: Floats = sum(values[1:], start=values[0])
    return total
