"""The sums that the next round needs from each site. They follow from the base model alone.

Trees are pipelined. A round starts six trees, adds a level to each growing one, and gives the six oldest their leaf
values. The first trees reach that stage after fewer levels.
"""

import functools
import hashlib
import math
from dataclasses import dataclass

import numpy as np

from appliance.aggregation.trees.binning import cell_counts
from appliance.aggregation.trees.forest import (
    GROWING_TREES,
    LEAVES,
    MAX_BINS,
    TREES_PER_ROUND,
    UNDECIDED,
    Floats,
    Forest,
    Integers,
)

_FEATURE_PERCENT = 40
_MIN_FEATURES = 3
_NUMERIC_CELLS = 20
"""Every cell gets noise, so a histogram merges adjacent bins into this many cells, at an offset of its own."""
_MAX_SPLIT_OUTPUTS = 4
"""At most this many outputs choose a tree's splits, so further classes take turns. Leaves have all outputs."""
_MAX_HISTOGRAM_VALUES = 10**6


@dataclass(frozen=True, slots=True)
class HistogramQuery:
    """The histograms from which one tree gets its next level.

    Attributes:
        cells: [features, MAX_BINS]: each bin's cell. The cells of all features are numbered in one sequence.
    """

    tree: int
    nodes: Integers
    outputs: Integers
    features: Integers
    cells: Integers

    @property
    def shape(self) -> tuple[int, int, int, int]:
        """The shape of the histograms: [gradient and Hessian, outputs, nodes, cells]."""
        cell_count = int(self.cells.max()) + 1
        return 2, len(self.outputs), len(self.nodes), cell_count


@dataclass(frozen=True, slots=True)
class Sums:
    """Views of the parts of one flat array.

    Attributes:
        classes: each class's weighted rows; only in the second round.
        coverage: for regression, the validation rows inside and outside their prediction interval.
        leaves: [trees, channels, leaves]: each output's gradient, each class's Hessian, and the rows.
        counts: the rows in each cell of the features that get bins (``binning.cell_counts``).
    """

    classes: Floats
    coverage: Floats
    leaves: Floats
    counts: Floats
    histograms: list[Floats]


class RoundQuery:
    """All sums of one round.

    Attributes:
        trees_to_finish: the trees that get their leaf values.
        size: the number of values in an update.
    """

    def __init__(self, forest: Forest) -> None:
        first_growing = max(0, len(forest.columns) - GROWING_TREES)
        self.trees_to_finish = range(forest.finished_trees, first_growing)
        self.histograms = _histogram_queries(forest, first_growing)

        is_second_round = forest.rows != 0 and not forest.has_bins
        class_sums = forest.classes if is_second_round else 0
        if forest.classes:
            coverage_sums = 0
            leaf_channels = 2 * forest.outputs + 1  # gradients, Hessians and rows
        else:
            coverage_sums = 2
            leaf_channels = forest.outputs + 1  # gradients and rows
        counted_cells = sum(cell_counts(forest).values())

        # In the order of the fields of ``Sums``.
        self._shapes: list[tuple[int, ...]] = [
            (class_sums,),
            (coverage_sums,),
            (len(self.trees_to_finish), leaf_channels, LEAVES),
            (counted_cells,),
        ]
        self._shapes += [query.shape for query in self.histograms]
        self.size = sum(map(math.prod, self._shapes))

    def split(self, values: Floats) -> Sums:
        """Return views of the parts of a flat array of ``size`` values."""
        ends = np.cumsum([math.prod(shape) for shape in self._shapes])
        flat_parts = np.split(values, ends[:-1])
        parts = [part.reshape(shape) for part, shape in zip(flat_parts, self._shapes, strict=True)]
        classes, coverage, leaves, counts, *histograms = parts
        return Sums(classes=classes, coverage=coverage, leaves=leaves, counts=counts, histograms=histograms)


round_query = functools.lru_cache(maxsize=2)(RoundQuery)


@dataclass(frozen=True, slots=True, eq=False)
class CountTotals:
    """The totals of ``Sums.counts`` and ``Sums.classes`` in a round, with its base model and its total weight."""

    base: Forest
    counts: Floats
    classes: Floats
    rows: int

    @classmethod
    def from_mean(cls, base: Forest, mean: Floats, rows: int) -> "CountTotals | None":
        """Return the totals, given the mean of a round's updates; None if the round counts no rows."""
        if base.is_private:  # its counts are too noisy to compare a site with the others
            return None
        sums = round_query(base).split(mean)
        if not len(sums.counts):
            return None
        return cls(base=base, counts=sums.counts * rows, classes=sums.classes * rows, rows=rows)


def estimate_histogram_values(forest: Forest, depth: int) -> int:
    """Estimate the values in a round's histograms once full trees of every depth are growing. Needs no bins yet."""
    if forest.is_private:
        return TREES_PER_ROUND * 2 * forest.outputs * LEAVES

    # Each feature has a further cell for its missing values.
    numeric_cells = forest.numeric_features * (_NUMERIC_CELLS + 1)
    category_cells = int(np.minimum(forest.code_counts + 1, MAX_BINS).sum())
    sampled_fraction = min(1.0, _sampled_features(forest) / forest.features)
    cells = sampled_fraction * (numeric_cells + category_cells)

    nodes = TREES_PER_ROUND * ((1 << depth) - 1)
    outputs = min(forest.outputs, _MAX_SPLIT_OUTPUTS) if forest.classes else 1
    return min(round(2 * outputs * nodes * cells), _MAX_HISTOGRAM_VALUES)


def _sampled_features(forest: Forest) -> int:
    """Return the number of features that a histogram has at most."""
    rounded_subset = (_FEATURE_PERCENT * forest.features + 50) // 100
    return max(_MIN_FEATURES, rounded_subset)


def _histogram_queries(forest: Forest, first: int) -> list[HistogramQuery]:
    """Return a query, with a random subset of the features, for each tree from ``first`` that has undecided nodes."""
    is_undecided = forest.columns[first:] == UNDECIDED
    undecided_count = max(1, int(is_undecided.sum()))
    all_outputs = forest.outputs if forest.classes else 1
    output_count = min(all_outputs, _MAX_SPLIT_OUTPUTS)
    max_cells = _MAX_HISTOGRAM_VALUES // (2 * output_count * undecided_count)
    feature_count = _sampled_features(forest)

    queries = []
    for tree, is_node_undecided in enumerate(is_undecided, start=first):
        nodes = np.flatnonzero(is_node_undecided)
        if len(nodes) == 0:
            continue

        keys = random_keys(tree, node=int(nodes[0]), count=all_outputs + forest.features)
        output_keys, feature_keys = np.split(keys, [all_outputs])
        output_order = np.argsort(output_keys[:output_count], kind="stable")
        outputs = (tree * output_count + output_order) % all_outputs

        features = np.argsort(feature_keys, kind="stable")[:feature_count]
        cells = _merge_bins(forest, features, offsets=feature_keys[features])
        is_within_limit = cells.max(axis=1) < max_cells
        kept = max(1, int(is_within_limit.sum()))

        query = HistogramQuery(tree=tree, nodes=nodes, outputs=outputs, features=features[:kept], cells=cells[:kept])
        queries.append(query)
    return queries


def random_keys(tree: int, node: int, count: int) -> Integers:
    """Return ``count`` pseudorandom 32-bit integers, which depend only on the tree and the node."""
    # All nodes need the same numbers, and the stream of a library's generator may change between its releases.
    stream = hashlib.shake_128(b"%d %d" % (tree, node))
    return np.frombuffer(stream.digest(4 * count), "<u4").astype(np.int64)


def _merge_bins(forest: Forest, features: Integers, offsets: Integers) -> Integers:
    """Return ``HistogramQuery.cells``. ``offsets`` shift the boundaries between each feature's cells.

    Unused bins share the cell of bin 1, because a code is in bin 1 until it gets a bin of its own.
    """
    bin_counts = forest.bin_counts[features, None]
    value_bins = bin_counts - 1  # without the bin of the missing values
    numeric_strides = (value_bins + _NUMERIC_CELLS - 1) // _NUMERIC_CELLS  # rounded up
    is_numeric = features[:, None] < forest.numeric_features
    strides = np.where(is_numeric, numeric_strides, 1)

    bins = np.arange(MAX_BINS)
    shifts = offsets[:, None] % strides
    merged = 1 + (bins - 1 + shifts) // strides
    cells: Integers = np.where(bins < bin_counts, merged, 1)
    cells[:, 0] = 0

    # Each feature's cells are numbered from the end of the previous feature's cells.
    widths = cells.max(axis=1) + 1
    ends = widths.cumsum()
    cells[1:] += ends[:-1, None]
    return cells
