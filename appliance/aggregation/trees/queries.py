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
from appliance.aggregation.trees.forest import GROWING_TREES, LEAVES, MAX_BINS, UNDECIDED, Floats, Forest, Integers

_FEATURE_PERCENT, _MIN_FEATURES = 40, 3
_NUMERIC_CELLS = 20
"""Every cell gets noise, so a histogram merges adjacent bins into this many. Each does so at another offset."""
_MAX_SPLIT_OUTPUTS = 4
"""With more classes, the trees take turns in which ones choose their splits. Leaves have values for all."""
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
        """[gradient and Hessian, outputs, nodes, cells]."""
        return 2, len(self.outputs), len(self.nodes), int(self.cells.max()) + 1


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
        complete: the trees that get their leaf values.
        size: the number of values in an update.
    """

    def __init__(self, forest: Forest) -> None:
        self.complete = range(forest.finished, max(0, len(forest.columns) - GROWING_TREES))
        self.histograms = _histogram_queries(forest, self.complete.stop)
        self._shapes = [
            (forest.classes if forest.rows and not forest.has_bins else 0,),
            (0 if forest.classes else 2,),
            (len(self.complete), forest.outputs * (2 if forest.classes else 1) + 1, LEAVES),
            (sum(cell_counts(forest).values()),),
            *(each.shape for each in self.histograms),
        ]
        self.size = sum(map(math.prod, self._shapes))

    def split(self, values: Floats) -> Sums:
        parts = np.split(values, np.cumsum([*map(math.prod, self._shapes)])[:-1])
        classes, coverage, leaves, counts, *histograms = map(np.reshape, parts, self._shapes)
        return Sums(classes, coverage, leaves, counts, histograms)


round_query = functools.lru_cache(maxsize=2)(RoundQuery)


def _histogram_queries(forest: Forest, first: int) -> list[HistogramQuery]:
    is_undecided, queries = forest.columns[first:] == UNDECIDED, []
    all_outputs = forest.outputs if forest.classes else 1
    outputs = min(all_outputs, _MAX_SPLIT_OUTPUTS)
    max_cells = _MAX_HISTOGRAM_VALUES // (2 * outputs * max(1, int(is_undecided.sum())))
    for tree, nodes in enumerate(map(np.flatnonzero, is_undecided), first):
        if not len(nodes):
            continue
        # No library's generator, whose stream may change with a release.
        random = hashlib.shake_128(b"%d %d" % (tree, int(nodes[0]))).digest(4 * (all_outputs + forest.features))
        output_keys, keys = np.split(np.frombuffer(random, "<u4"), [all_outputs])
        count = max(_MIN_FEATURES, (_FEATURE_PERCENT * forest.features + 50) // 100)
        features = np.argsort(keys, kind="stable")[:count]
        cells = _merge_bins(forest, features, keys[features].astype(np.int64))
        count = max(1, int((cells.max(1) < max_cells).sum()))
        chosen = (tree * outputs + np.argsort(output_keys[:outputs], kind="stable")) % all_outputs
        queries.append(HistogramQuery(tree, nodes, chosen, features[:count], cells[:count]))
    return queries


def _merge_bins(forest: Forest, features: Integers, offsets: Integers) -> Integers:
    """Return ``HistogramQuery.cells``. Unused bins follow bin 1, where a code is until it gets a bin of its own."""
    counts, bins = forest.bin_counts[features, None], np.arange(MAX_BINS)
    strides = np.where(features[:, None] < forest.numbers, -((1 - counts) // _NUMERIC_CELLS), 1)
    cells: Integers = np.where(bins < counts, 1 + (bins - 1 + offsets[:, None] % strides) // strides, 1)
    cells[:, 0] = 0
    cells[1:] += (cells.max(1) + 1).cumsum()[:-1, None]
    return cells
