"""Derives the next model from a round's sums. No sum can change a finished tree."""

from dataclasses import replace
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array
from appliance.aggregation.trees import binning
from appliance.aggregation.trees.forest import (
    GROWING_TREES,
    LEAVES,
    NO_SPLIT,
    TREES_PER_ROUND,
    UNDECIDED,
    Floats,
    Forest,
    Integers,
)
from appliance.aggregation.trees.monotone import fit_isotonic, leaf_order
from appliance.aggregation.trees.queries import HistogramQuery, round_query
from appliance.aggregation.trees.splits import find_splits
from appliance.protocol.tree_settings import MAX_DEPTH, Directions, TreeSettings

MISS_RATE = 0.2
"""The share of rows outside a prediction interval."""
_WARM_UP_TREES = 60
"""The learning rate rises over this many trees. A table with a weak signal has its best model soon after."""
MAX_STEP = 3.0
"""The limit on a leaf's Newton step, like XGBoost's ``max_delta_step``."""
_MIN_BINARY_GAIN = 1.0
"""A smaller gain is usually noise."""
_MIN_PARENT_HESSIAN = 6.0
"""In classification, a node with a smaller Hessian gets no histogram."""
_MIN_PARENT_ROWS = 40.0
"""In regression, a node with fewer rows gets no histogram."""
_WIDTH_HESSIAN = 0.25
"""The slope of one side's miss rate in the logarithm of its width."""
_WIDTH_PRIOR_ROWS = 100.0
"""The regularization of the interval's widths, as a number of rows that is added to each leaf."""
_COVERAGE_SLOPE = 0.6
"""The slope of the coverage in the logarithm of both widths: between the slopes for normal and for uniform errors."""
MAX_GAIN = 1e30
_BASE_STEP = 2.0**-4
"""The base logits are multiples of this, so that they don't count the rows of a class. The trees learn the rest."""

_Scalar = TypeVar("_Scalar", bound=np.generic)


def grow(forest: Forest, totals: Floats, rows: int, settings: TreeSettings, directions: Directions) -> Forest:
    """Return the model after a round. ``totals`` answer ``round_query(forest)``, and may be any finite numbers."""
    query = round_query(forest)
    weight = float(np.float32(rows))
    sums = query.split(totals)
    grown = replace(forest, rows=weight)
    if len(sums.coverage):
        grown = _shift_widths(grown, _coverage_step(sums.coverage))

    is_first_round = not forest.rows and not forest.has_bins
    if is_first_round:
        return replace(grown, dense_cells=binning.find_dense_cells(forest, sums.counts))

    new_trees = TREES_PER_ROUND if forest.has_bins else GROWING_TREES
    grown = start_trees(grown, new_trees)
    for histogram_query, histograms in zip(query.histograms, sums.histograms, strict=True):
        _add_level(grown, histogram_query, histograms, settings, directions)
    if query.trees_to_finish:
        grown = _finish_trees(grown, sums.leaves, settings, directions)

    if len(sums.counts):
        bin_counts, bins = binning.choose_bins(forest, sums.counts.clip(-weight, weight))
        grown = replace(grown, bin_counts=bin_counts, bins=bins, binned_rows=weight)

    if len(sums.classes):
        grown = replace(grown, base=base_logits(grown, sums.classes))

    if query.trees_to_finish and not forest.classes:
        # Errors on training rows are too small, so the new trees would narrow the prediction interval too much. Undo
        # their mean effect on its width, and keep only how they vary the width between rows.
        grown = _shift_widths(grown, -_mean_width_change(grown))
    return grown


def base_logits(forest: Forest, class_rows: Floats) -> Array:
    """Return ``Forest.base`` for classes with these numbers of rows."""
    frequencies = class_rows.clip(0.5, forest.rows) / forest.rows
    logits = binning.log(frequencies)
    if forest.classes == 2:  # the only output is the log-odds of class 1
        logits = np.diff(logits)
    rounded: Floats = np.rint(logits / _BASE_STEP) * _BASE_STEP + 0.0  # adding 0 turns -0.0 into 0.0
    return rounded.astype(np.float32)


def _mean_width_change(forest: Forest) -> float:
    """Return what this round's finished trees add to the logarithm of a width, averaged over rows and both widths."""
    leaf_rows = forest.leaf_rows[-TREES_PER_ROUND:, :, None].astype(np.float64)
    tree_rows = leaf_rows.cumsum(axis=1)[:, -1:]  # a sequential sum has the same bits on every node
    width_changes = forest.values[-TREES_PER_ROUND:, :, 1:]
    weighted_changes = width_changes * leaf_rows / tree_rows
    return float(weighted_changes.cumsum()[-1] / 2)


def _coverage_step(coverage: Floats) -> float:
    """Return the Newton step on the logarithm of the interval's widths that corrects the validation rows' coverage."""
    inside, outside = map(float, coverage.clip(min=0))
    rows = inside + outside
    excess_misses = outside - MISS_RATE * rows
    return excess_misses / (_COVERAGE_SLOPE * (rows + _MIN_PARENT_ROWS))


def _shift_widths(forest: Forest, step: float) -> Forest:
    """Return a regression's forest with ``step`` added to the logarithms of both widths of the interval."""
    base = forest.base + np.array([0, step, step])
    return replace(forest, base=base.astype(np.float32))


def start_trees(forest: Forest, count: int) -> Forest:
    """Return a forest with ``count`` more trees. Its arrays of splits are copies, which the caller may change."""
    columns = append_zeros(forest.columns, count)
    right_bins = append_zeros(forest.right_bins, count)
    gains = append_zeros(forest.gains, count)

    is_root = np.arange(LEAVES) == 1
    columns[-count:] = np.where(is_root, UNDECIDED, NO_SPLIT)
    return replace(forest, columns=columns, right_bins=right_bins, gains=gains)


def append_zeros(array: NDArray[_Scalar], count: int) -> NDArray[_Scalar]:
    """Return a copy that has ``count`` more entries of zeros along the first axis."""
    zeros = np.zeros((count, *array.shape[1:]), array.dtype)
    return np.concatenate([array, zeros])


def _add_level(
    forest: Forest, query: HistogramQuery, histograms: Floats, settings: TreeSettings, directions: Directions
) -> None:
    """Split the query's nodes in place, and mark the children that the next round may split."""
    splits = find_splits(forest, query, histograms, directions)
    min_gain = _MIN_BINARY_GAIN if forest.classes == 2 else 0
    is_split = splits.gains > min_gain

    tree = query.tree
    nodes = query.nodes[is_split]
    right_bins = np.packbits(splits.goes_right, axis=1, bitorder="little").view(np.uint16)
    forest.columns[tree, query.nodes] = np.where(is_split, splits.columns, NO_SPLIT)
    forest.gains[tree, nodes] = np.minimum(splits.gains[is_split], MAX_GAIN)
    forest.right_bins[tree, nodes] = right_bins[is_split]

    children = np.stack([2 * nodes, 2 * nodes + 1])
    min_hessian = _MIN_PARENT_HESSIAN if forest.classes else _MIN_PARENT_ROWS
    is_large = splits.hessians[:, is_split] >= min_hessian
    is_shallow = children < 2**settings.max_depth
    forest.columns[tree, children[is_large & is_shallow]] = UNDECIDED


def _finish_trees(forest: Forest, sums: Floats, settings: TreeSettings, directions: Directions) -> Forest:
    """Give the oldest growing trees their leaf values.

    Args:
        forest: a result of ``start_trees``. Its ``columns`` are changed in place.
        sums: ``Sums.leaves``, [trees, channels, leaves].
    """
    finished = forest.finished_trees + len(sums)
    columns = forest.columns[forest.finished_trees : finished]
    # A finished tree gets no further splits.
    columns[columns == UNDECIDED] = NO_SPLIT
    is_reachable = _reachable_leaves(columns)

    gradients = sums[:, : forest.outputs]
    rows = sums[:, -1].clip(1, forest.rows)
    if forest.classes:
        l2 = settings.l2 / min(2, forest.outputs)
        hessians = sums[:, forest.outputs : -1].clip(min=0) + l2
    else:
        width_hessians = _WIDTH_HESSIAN * (rows + _WIDTH_PRIOR_ROWS)
        hessians = np.stack([rows + settings.l2, width_hessians, width_hessians], axis=1)

    rate = settings.learning_rate * min(1, finished / _WARM_UP_TREES)
    newton_steps = (gradients / hessians).clip(-MAX_STEP, MAX_STEP)
    # The splits were chosen from earlier gradients with other noise, so only the leaves can guarantee a constraint.
    for index, tree in enumerate(range(forest.finished_trees, finished)):
        order = leaf_order(forest, tree, directions)
        # A leaf's value has the opposite sign of its Newton step.
        newton_steps[index, 0] = fit_isotonic(newton_steps[index, 0], hessians[index, 0], order.T)

    values_by_output = np.where(is_reachable[:, None], -rate * newton_steps, 0)
    values = values_by_output.swapaxes(1, 2).astype(np.float32)
    leaf_rows = np.where(is_reachable, np.rint(rows), 0).astype(np.float32)

    return replace(
        forest,
        values=np.concatenate([forest.values, values]),
        leaf_rows=np.concatenate([forest.leaf_rows, leaf_rows]),
    )


def _reachable_leaves(columns: Integers) -> NDArray[np.bool_]:
    """Return whether a row can reach each leaf, [trees, leaves]. A node without a split sends all rows left."""
    trees = len(columns)
    is_reachable: NDArray[np.bool_] = np.ones((trees, 1), np.bool_)
    for level in range(MAX_DEPTH):
        first_node = 2**level
        is_split = columns[:, first_node : 2 * first_node] >= 0
        left_and_right = np.stack([is_reachable, is_reachable & is_split], axis=-1)
        is_reachable = left_and_right.reshape(trees, -1)
    return is_reachable
