"""Derives the next model from a round's sums. No sum can change a finished tree."""

from dataclasses import replace

import numpy as np

from appliance.aggregation.trees import binning
from appliance.aggregation.trees.forest import (
    GROWING_TREES,
    LEAVES,
    NO_SPLIT,
    TREES_PER_ROUND,
    UNDECIDED,
    Floats,
    Forest,
)
from appliance.aggregation.trees.queries import HistogramQuery, round_query
from appliance.aggregation.trees.splits import find_splits
from appliance.protocol.tree_settings import MAX_DEPTH, TreeSettings

MISS_RATE = 0.2
"""The share of rows outside a prediction interval."""
_WARM_UP_TREES = 60
"""The learning rate rises over this many trees. A table with a weak signal has its best model soon after."""
_MAX_STEP = 3.0
"""The limit on a leaf's Newton step, like XGBoost's ``max_delta_step``."""
_MIN_BINARY_GAIN = 1.0
"""A smaller gain is usually noise."""
_PARENT_HESSIAN, _PARENT_ROWS = 6.0, 40.0
"""A smaller node gets no histogram, in classification and in regression."""
_WIDTH_HESSIAN, _WIDTH_PRIOR_ROWS = 0.25, 100.0
"""The slope of one side's miss rate in the logarithm of its width, and the regularization of the widths."""
_COVERAGE_SLOPE = 0.6
"""The slope of the coverage in the logarithm of both widths: between that of normal and of uniform errors."""
_MAX_GAIN = 1e30


def grow(forest: Forest, totals: Floats, rows: int, settings: TreeSettings) -> Forest:
    """Return the model after a round. ``totals`` answer ``round_query(forest)``, and may be any finite numbers."""
    query, weight = round_query(forest), float(np.float32(rows))
    sums = query.split(totals)
    grown = replace(forest, rows=weight)
    if len(sums.coverage):
        grown = _shift_widths(grown, _coverage_step(sums.coverage))
    if not forest.rows and not forest.has_bins:
        return replace(grown, dense_cells=binning.find_dense_cells(forest, sums.counts))
    grown = _start_trees(grown, TREES_PER_ROUND if forest.has_bins else GROWING_TREES)
    for histogram_query, histograms in zip(query.histograms, sums.histograms, strict=True):
        _add_level(grown, histogram_query, histograms, settings)
    if query.complete:
        grown = _finish_trees(grown, sums.leaves, settings)
    if len(sums.counts):
        bin_counts, bins = binning.choose_bins(forest, sums.counts.clip(-weight, weight))
        grown = replace(grown, bin_counts=bin_counts, bins=bins, binned_rows=weight)
    if len(sums.classes):
        logits = binning.log(sums.classes.clip(0.5, weight) / weight)
        grown = replace(grown, base=(np.diff(logits) if forest.classes == 2 else logits).astype(np.float32))
    if query.complete and not forest.classes:
        # Trees fit their training rows too well, so they only shape the interval: their mean change is undone.
        counts = grown.leaf_rows[-TREES_PER_ROUND:, :, None].astype(np.float64)
        changes = grown.values[-TREES_PER_ROUND:, :, 1:] * counts / counts.cumsum(1)[:, -1:]
        grown = _shift_widths(grown, -changes.cumsum()[-1] / 2)
    return grown


def _coverage_step(coverage: Floats) -> float:
    """Return the Newton step on the logarithm of the interval's widths that corrects the validation rows' coverage."""
    inside, outside = map(float, coverage.clip(0))
    return (outside - MISS_RATE * (inside + outside)) / (_COVERAGE_SLOPE * (inside + outside + _PARENT_ROWS))


def _shift_widths(forest: Forest, step: float) -> Forest:
    return replace(forest, base=np.array(forest.base + np.array([0, step, step]), np.float32))


def _start_trees(forest: Forest, count: int) -> Forest:
    """Return a forest with more trees, whose splits are copies that may be changed."""
    columns, right_bins, gains = (
        np.concatenate([each, np.zeros((count, *each.shape[1:]), each.dtype)])
        for each in (forest.columns, forest.right_bins, forest.gains)
    )
    columns[-count:] = np.where(np.arange(LEAVES) == 1, UNDECIDED, NO_SPLIT)
    return replace(forest, columns=columns, right_bins=right_bins, gains=gains)


def _add_level(forest: Forest, query: HistogramQuery, histograms: Floats, settings: TreeSettings) -> None:
    splits, tree = find_splits(forest, query, histograms), query.tree
    is_split = splits.gains > (_MIN_BINARY_GAIN if forest.classes == 2 else 0)
    nodes = query.nodes[is_split]
    forest.columns[tree, query.nodes] = np.where(is_split, splits.columns, NO_SPLIT)
    forest.gains[tree, nodes] = np.minimum(splits.gains[is_split], _MAX_GAIN)
    forest.right_bins[tree, nodes] = np.packbits(splits.goes_right, 1, bitorder="little").view(np.uint16)[is_split]
    children = np.stack([2 * nodes, 2 * nodes + 1])
    is_large = splits.hessians[:, is_split] >= (_PARENT_HESSIAN if forest.classes else _PARENT_ROWS)
    forest.columns[tree, children[is_large & (children < 2**settings.max_depth)]] = UNDECIDED


def _finish_trees(forest: Forest, sums: Floats, settings: TreeSettings) -> Forest:
    """Give the oldest growing trees their leaf values. ``forest`` is a result of ``_start_trees``."""
    finished = forest.finished + len(sums)
    columns = forest.columns[forest.finished : finished]
    columns[columns == UNDECIDED] = NO_SPLIT
    is_reachable = np.ones((len(sums), 1), np.bool_)
    for level in range(MAX_DEPTH):
        is_split = columns[:, 2**level : 2 << level] >= 0
        is_reachable = np.stack([is_reachable, is_reachable & is_split], -1).reshape(len(sums), -1)
    gradients, rows = sums[:, : forest.outputs], sums[:, -1].clip(1, forest.rows)
    if forest.classes:
        hessians = sums[:, forest.outputs : -1].clip(0) + settings.l2 / min(2, forest.outputs)
    else:
        widths = _WIDTH_HESSIAN * (rows + _WIDTH_PRIOR_ROWS)
        hessians = np.stack([rows + settings.l2, widths, widths], 1)
    rate = settings.learning_rate * min(1, finished / _WARM_UP_TREES)
    values = np.where(is_reachable[:, None], -rate * (gradients / hessians).clip(-_MAX_STEP, _MAX_STEP), 0)
    return replace(
        forest,
        values=np.concatenate([forest.values, values.swapaxes(1, 2).astype(np.float32)]),
        leaf_rows=np.concatenate([forest.leaf_rows, (np.rint(rows) * is_reachable).astype(np.float32)]),
    )
