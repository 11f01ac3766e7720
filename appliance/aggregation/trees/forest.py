"""The model of a study with trees, and its stored form: bins and trees, never a histogram.

A tree is an implicit perfect binary tree: node 1 is the root, and node N has the children 2N and 2N + 1. A node without
a split sends all rows left. One tree serves all classes, with a vector in each leaf.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array, Arrays, parse, read_layout
from appliance.aggregation.update_validation import is_finite
from appliance.common.errors import RemoteError
from appliance.protocol.tree_settings import MAX_DEPTH

Integers = NDArray[np.int64]
Floats = NDArray[np.float64]

LEAVES = 1 << MAX_DEPTH
MAX_BINS = 128
DENSE_CELLS = 16
TREES_PER_ROUND = 6
GROWING_TREES = MAX_DEPTH * TREES_PER_ROUND
NO_SPLIT, UNDECIDED = -1, -2
"""The values of ``Forest.columns`` for a node without a split, and for one whose split the next round chooses."""
_WORDS = MAX_BINS // 16
_MAX_BYTES = 48 * 2**20
"""The trees of a version stay below the default limit for a message."""
_MAX_FEATURES, _MAX_CODES, _MAX_OUTPUTS = 2**13, 2**13, 256


@dataclass(frozen=True, slots=True, eq=False)
class Forest:
    """Bins, finished trees, and after them the trees that still grow. The arrays are shared, and must not change.

    Attributes:
        pooled: the column statistics, as in a network for tables.
        code_counts: each categorical feature's number of codes.
        dense_cells: [numeric features, DENSE_CELLS]: the grid cells that the second round subdivides; 0 for none.
        bin_counts: each feature's number of bins; 0 until the second round has chosen them.
        bins: [features, MAX_BINS - 2]: a numeric feature's upper edges from bin 1, or a category's codes from bin 2.
        base: each output before the first tree. The outputs are the logits, or only one for two classes. For regression
            they are the standardized mean, and the logarithms of its distances to both bounds of the interval.
        rows: the total weight of the latest round.
        binned_rows: that of the latest round that chose bins.
        columns: [trees, nodes]: the feature of each split.
        right_bins: [trees, nodes, words]: a bit for each bin that goes right.
        gains: [trees, nodes]: each split's reduction of the loss.
        values: [finished trees, leaves, outputs].
        leaf_rows: [finished trees, leaves]: noisy row counts, which SHAP needs; 0 for a leaf that no row can reach.
    """

    pooled: Array
    code_counts: Integers
    dense_cells: Integers
    bin_counts: Integers
    bins: Array
    base: Array
    rows: float
    binned_rows: float
    columns: Integers
    right_bins: NDArray[np.uint16]
    gains: Array
    values: Array
    leaf_rows: Array

    @classmethod
    def empty(cls, numbers: int, code_counts: Sequence[int], classes: int) -> "Forest":
        """Return the initial model. ``classes`` is 0 for regression."""
        features, outputs = numbers + len(code_counts), {0: 3, 2: 1}.get(classes, classes)
        return cls(
            np.zeros((4, 2 * numbers + (not classes)), np.float32),
            np.array(code_counts, np.int64),
            np.zeros((numbers, DENSE_CELLS), np.int64),
            np.zeros(features, np.int64),
            np.zeros((features, MAX_BINS - 2), np.float32),
            np.zeros(outputs, np.float32),
            0.0,
            0.0,
            *_without_splits(0, 0, outputs),
        )

    @property
    def features(self) -> int:
        return len(self.bin_counts)

    @property
    def numbers(self) -> int:
        """The number of numeric features, which precede the categorical ones."""
        return self.features - len(self.code_counts)

    @property
    def outputs(self) -> int:
        return len(self.base)

    @property
    def classes(self) -> int:
        """The number of classes; 0 for regression."""
        return 0 if self.pooled.shape[1] > 2 * self.numbers else max(2, self.outputs)

    @property
    def target_scale(self) -> tuple[float, float]:
        """The mean and the standard deviation with which a regression's target is standardized."""
        mean, std = self.pooled[2:, -1].tolist()
        return mean, std if std > 0 else 1.0

    @property
    def finished(self) -> int:
        """The number of trees that have leaf values. Only they predict."""
        return len(self.values)

    @property
    def max_trees(self) -> int:
        return _MAX_BYTES // (4 * LEAVES * (self.outputs + _WORDS + 5))

    @property
    def has_bins(self) -> bool:
        return bool(self.bin_counts.any())

    def goes_right(self) -> NDArray[np.uint8]:
        """Return ``right_bins`` as 0 and 1, [trees, nodes, MAX_BINS]."""
        bits = np.unpackbits(self.right_bins.view(np.uint8), bitorder="little")
        return bits.reshape(-1, LEAVES, MAX_BINS)

    def importance(self) -> list[float]:
        """Return each feature's share of the total gain of the finished trees."""
        columns, gains = self.columns[: self.finished], self.gains[: self.finished]
        totals = np.bincount(columns[columns >= 0], gains[columns >= 0], self.features)
        return [*map(float, totals / (totals.sum() or 1))]

    def to_arrays(self) -> Arrays:
        """Return the stored tensors, which omit unused nodes and leaves."""
        nodes, leaves = self.columns != NO_SPLIT, self.leaf_rows > 0
        splits = np.flatnonzero(nodes), self.columns[nodes], self.gains[nodes], self.right_bins[nodes]
        arrays = {
            **{name: getattr(self, name) for name in ("pooled", "code_counts", "bin_counts", "bins", "base")},
            "dense_cells": self.dense_cells,
            "sizes": [len(self.columns), self.finished, self.rows, self.binned_rows],
            "splits": np.column_stack(splits),
            "leaves": np.column_stack([np.flatnonzero(leaves), self.leaf_rows[leaves], self.values[leaves]]),
        }
        return {name: np.asarray(array, np.float32) for name, array in arrays.items()}


@functools.lru_cache(maxsize=2)
def parse_forest(content: bytes) -> Forest:
    """Return a stored model. Cached, because each step of a round needs its base model. Raises RemoteError."""
    try:
        return _from_arrays(parse(content, read_layout(content)))
    except (LookupError, TypeError, ValueError):
        raise RemoteError("it is not a valid model of boosted trees") from None


def _from_arrays(arrays: Arrays) -> Forest:
    pooled, bins, base, sizes = (arrays[name] for name in ("pooled", "bins", "base", "sizes"))
    codes, bin_counts = _integers(arrays["code_counts"], 3, _MAX_CODES), _integers(arrays["bin_counts"], 0, MAX_BINS)
    splits, leaves, numbers = arrays["splits"], arrays["leaves"], len(bin_counts) - len(codes)
    _require(numbers >= 0 and 0 < len(bin_counts) <= _MAX_FEATURES and len(base) <= _MAX_OUTPUTS and codes.ndim == 1)
    empty = Forest.empty(numbers, codes.tolist(), 0 if pooled.shape[1] % 2 else max(2, len(base)))
    shapes = {name: array.shape for name, array in empty.to_arrays().items()}
    shapes |= {name: (len(arrays[name]), shapes[name][1]) for name in ("splits", "leaves")}
    _require(shapes == {name: array.shape for name, array in arrays.items()} and all(map(is_finite, arrays.values())))
    trees, finished = _integers(sizes[:2], 0, empty.max_trees).tolist()
    if bin_counts.any() or trees:
        _require(bin_counts.min() >= 2 and trees - finished in (GROWING_TREES, GROWING_TREES + TREES_PER_ROUND))
    _require(finished <= trees and (_integers(bins[numbers:], 0, _MAX_CODES) < codes[:, None]).all())
    is_unused = np.arange(3, MAX_BINS) >= bin_counts[:numbers, None]
    _require(((bins[:numbers, 1:] > bins[:numbers, :-1]) | is_unused).all())
    columns, right_bins, gains, values, leaf_rows = _without_splits(trees, finished, len(base))
    node, leaf = (np.divmod(_integers(each[:, 0], 0, trees * LEAVES), LEAVES) for each in (splits, leaves))
    _require(node[1].all() and (splits[:, 2] >= 0).all() and (sizes >= 0).all())
    columns[node], gains[node] = _integers(splits[:, 1], UNDECIDED, empty.features - 1), splits[:, 2]
    right_bins[node] = _integers(splits[:, 3:], 0, 2**16 - 1) * (columns[node] >= 0)[:, None]
    leaf_rows[leaf], values[leaf] = leaves[:, 1], leaves[:, 2:]
    rows, binned_rows = sizes[2:].tolist()
    dense = _integers(arrays["dense_cells"], 0, _MAX_CODES)
    return Forest(
        pooled, codes, dense, bin_counts, bins, base, rows, binned_rows, columns, right_bins, gains, values, leaf_rows
    )


def _without_splits(
    trees: int, finished: int, outputs: int
) -> tuple[Integers, NDArray[np.uint16], Array, Array, Array]:
    """Return the last five fields of a forest."""
    return (
        np.full((trees, LEAVES), NO_SPLIT, np.int64),
        np.zeros((trees, LEAVES, _WORDS), np.uint16),
        np.zeros((trees, LEAVES), np.float32),
        np.zeros((finished, LEAVES, outputs), np.float32),
        np.zeros((finished, LEAVES), np.float32),
    )


def _integers(array: Array, low: int, high: int) -> Integers:
    _require(((array >= low) & (array <= high) & (array == np.floor(array))).all())
    return array.astype(np.int64)


def _require(condition: Any) -> None:
    if not condition:
        raise ValueError
