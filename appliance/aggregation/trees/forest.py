"""The model of a study with trees, and its stored form: bins and trees, never a histogram.

A tree is an implicit perfect binary tree: node 1 is the root, and node N has the children 2N and 2N + 1. A node without
a split sends all rows left. One tree serves all classes, with a vector in each leaf.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace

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
COUNTING_ROUNDS = 3
"""The number of rounds in which private trees choose their bins."""
NO_SPLIT = -1
"""The value of ``Forest.columns`` for a node without a split."""
UNDECIDED = -2
"""The value of ``Forest.columns`` for a node whose split the next round chooses."""
_WORDS = MAX_BINS // 16
"""The number of 16-bit words that hold one bit for each bin."""
_MAX_BYTES = 48 * 2**20
"""The limit on a model's stored trees, which keeps the model below the default limit for a message."""
_MAX_FEATURES = 2**13
_MAX_CODES = 2**13
_MAX_OUTPUTS = 256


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
        binned_rows: the total weight of the latest round that chose bins.
        columns: [trees, nodes]: the feature of each split.
        right_bins: [trees, nodes, words]: a bit for each bin that goes right.
        gains: [trees, nodes]: each split's reduction of the loss.
        values: [finished trees, leaves, outputs]: what each leaf adds to the outputs.
        leaf_rows: [finished trees, leaves]: noisy row counts, which SHAP needs; 0 for a leaf that no row can reach.
        bin_rows: [features, MAX_BINS]: noisy row counts; None unless the next trees are private (``trees.private``).
        counting_rounds: the number of rounds that still count rows before the next private trees.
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
    bin_rows: Array | None = None
    counting_rounds: int = 0

    @classmethod
    def empty(cls, numbers: int, code_counts: Sequence[int], classes: int) -> "Forest":
        """Return the initial model. ``classes`` is 0 for regression."""
        features = numbers + len(code_counts)
        pooled_columns = 2 * numbers  # each numeric feature, and its logarithm
        if classes == 0:
            pooled_columns += 1  # the target
            outputs = 3  # the mean, and the two widths of the prediction interval
        elif classes == 2:
            outputs = 1
        else:
            outputs = classes

        return cls(
            pooled=np.zeros((4, pooled_columns), np.float32),
            code_counts=np.array(code_counts, np.int64),
            dense_cells=np.zeros((numbers, DENSE_CELLS), np.int64),
            bin_counts=np.zeros(features, np.int64),
            bins=np.zeros((features, MAX_BINS - 2), np.float32),
            base=np.zeros(outputs, np.float32),
            rows=0.0,
            binned_rows=0.0,
            columns=np.zeros((0, LEAVES), np.int64),
            right_bins=np.zeros((0, LEAVES, _WORDS), np.uint16),
            gains=np.zeros((0, LEAVES), np.float32),
            values=np.zeros((0, LEAVES, outputs), np.float32),
            leaf_rows=np.zeros((0, LEAVES), np.float32),
        )

    @property
    def features(self) -> int:
        return len(self.bin_counts)

    @property
    def numeric_features(self) -> int:
        """The number of numeric features, which precede the categorical ones."""
        return self.features - len(self.code_counts)

    @property
    def outputs(self) -> int:
        return len(self.base)

    @property
    def classes(self) -> int:
        """The number of classes; 0 for regression."""
        has_target_column = self.pooled.shape[1] > 2 * self.numeric_features
        if has_target_column:
            return 0
        return max(2, self.outputs)

    @property
    def target_scale(self) -> tuple[float, float]:
        """The mean and the standard deviation with which a regression's target is standardized."""
        mean, std = self.pooled[2:, -1].tolist()  # the target is the last column
        scale = std if std > 0 else 1.0
        return mean, scale

    @property
    def finished_trees(self) -> int:
        """The number of trees that have leaf values. Only they predict."""
        return len(self.values)

    @property
    def max_trees(self) -> int:
        """The number of full trees whose stored splits and leaves fit in ``_MAX_BYTES``."""
        floats_per_split = 3 + _WORDS
        floats_per_leaf = 2 + self.outputs
        bytes_per_tree = 4 * LEAVES * (floats_per_split + floats_per_leaf)
        return _MAX_BYTES // bytes_per_tree

    @property
    def has_bins(self) -> bool:
        return bool(self.bin_counts.any())

    @property
    def is_private(self) -> bool:
        """Whether the next trees are private. It says nothing about the finished trees."""
        return self.bin_rows is not None

    def rows_by_bin(self, feature: int) -> Floats:
        """Return the used entries of a feature's ``bin_rows``; zeros unless the forest is private."""
        bin_count = self.bin_counts[feature]
        if self.bin_rows is None:
            return np.zeros(bin_count)
        return self.bin_rows[feature, :bin_count].astype(np.float64)

    def goes_right(self) -> NDArray[np.uint8]:
        """Return ``right_bins`` as 0 and 1, [trees, nodes, MAX_BINS]."""
        bits = np.unpackbits(self.right_bins.view(np.uint8), bitorder="little")
        return bits.reshape(-1, LEAVES, MAX_BINS)

    def tree_goes_right(self, tree: int) -> NDArray[np.bool_]:
        """Return one tree's ``right_bins`` as [nodes, MAX_BINS]."""
        bits = np.unpackbits(self.right_bins[tree].view(np.uint8), bitorder="little")
        return bits.reshape(LEAVES, MAX_BINS).astype(np.bool_)

    def importance(self) -> list[float]:
        """Return each feature's share of the total gain of the finished trees."""
        columns = self.columns[: self.finished_trees]
        gains = self.gains[: self.finished_trees]
        is_split = columns >= 0
        feature_gains = np.bincount(columns[is_split], weights=gains[is_split], minlength=self.features)

        total_gain = feature_gains.sum() or 1
        return [float(fraction) for fraction in feature_gains / total_gain]

    def to_arrays(self) -> Arrays:
        """Return the stored tensors, which omit unused nodes and leaves.

        A row of ``splits`` has a node's flat index, its feature, its gain and its ``right_bins``. A row of ``leaves``
        has a leaf's flat index, its row count and its values.
        """
        is_used = self.columns != NO_SPLIT
        splits = (np.flatnonzero(is_used), self.columns[is_used], self.gains[is_used], self.right_bins[is_used])
        is_reachable = self.leaf_rows > 0
        leaves = (np.flatnonzero(is_reachable), self.leaf_rows[is_reachable], self.values[is_reachable])

        arrays = {
            "pooled": self.pooled,
            "code_counts": self.code_counts,
            "bin_counts": self.bin_counts,
            "bins": self.bins,
            "base": self.base,
            "dense_cells": self.dense_cells,
            "sizes": [len(self.columns), self.finished_trees, self.rows, self.binned_rows],
            "splits": np.column_stack(splits),
            "leaves": np.column_stack(leaves),
        }
        if self.bin_rows is not None:
            arrays["bin_rows"] = self.bin_rows
            arrays["counting_rounds"] = [self.counting_rounds]
        return {name: np.asarray(array, np.float32) for name, array in arrays.items()}


@functools.lru_cache(maxsize=2)
def parse_forest(content: bytes) -> Forest:
    """Return a stored model. Cached, because each step of a round needs its base model. Raises RemoteError."""
    try:
        arrays = parse(content, read_layout(content))
        return _from_arrays(arrays)
    except (LookupError, TypeError, ValueError):
        raise RemoteError("it is not a valid model of boosted trees") from None


def _from_arrays(arrays: Arrays) -> Forest:
    """Invert ``Forest.to_arrays``. Raises LookupError, TypeError or ValueError if the tensors are not a valid model."""
    code_counts = _to_integers(arrays["code_counts"], low=3, high=_MAX_CODES)
    bin_counts = _to_integers(arrays["bin_counts"], low=0, high=MAX_BINS)
    empty = _matching_empty_forest(arrays, code_counts)
    _validate_tensors(arrays, empty)

    sizes = arrays["sizes"]
    _require((sizes >= 0).all())
    trees, finished = _to_integers(sizes[:2], low=0, high=empty.max_trees).tolist()
    rows, binned_rows = sizes[2:].tolist()
    growing = trees - finished
    counting_rounds = 0
    if empty.is_private:
        counting_rounds = _to_integers(arrays["counting_rounds"], low=0, high=COUNTING_ROUNDS).item()
        _require(empty.classes > 0 and growing == 0)
        _require(bin_counts.min() >= 2)
        _require((arrays["bin_rows"] >= 0).all())
    elif bin_counts.any() or trees:
        _require(bin_counts.min() >= 2)
        _require(growing in (GROWING_TREES, GROWING_TREES + TREES_PER_ROUND))
    _require(finished <= trees)
    _validate_bins(arrays["bins"], bin_counts, code_counts)

    columns, right_bins, gains = _parse_splits(arrays["splits"], trees, empty.features)
    values, leaf_rows = _parse_leaves(arrays["leaves"], trees, finished, empty.outputs)
    return Forest(
        pooled=arrays["pooled"],
        code_counts=code_counts,
        dense_cells=_to_integers(arrays["dense_cells"], low=0, high=_MAX_CODES),
        bin_counts=bin_counts,
        bins=arrays["bins"],
        base=arrays["base"],
        rows=rows,
        binned_rows=binned_rows,
        columns=columns,
        right_bins=right_bins,
        gains=gains,
        values=values,
        leaf_rows=leaf_rows,
        bin_rows=arrays.get("bin_rows"),
        counting_rounds=counting_rounds,
    )


def _matching_empty_forest(arrays: Arrays, code_counts: Integers) -> Forest:
    """Return the initial model for the features and classes of a stored model. Raises ValueError beyond the limits."""
    features = len(arrays["bin_counts"])
    numbers = features - len(code_counts)
    outputs = len(arrays["base"])
    _require(numbers >= 0)
    _require(0 < features <= _MAX_FEATURES)
    _require(outputs <= _MAX_OUTPUTS)
    _require(code_counts.ndim == 1)

    # The statistics have two columns for each numeric feature, and one for a regression's target.
    is_regression = arrays["pooled"].shape[1] % 2 == 1
    classes = 0 if is_regression else max(2, outputs)
    empty = Forest.empty(numbers, code_counts.tolist(), classes)
    if "bin_rows" in arrays:
        return replace(empty, bin_rows=np.zeros((features, MAX_BINS), np.float32))
    return empty


def _validate_tensors(arrays: Arrays, empty: Forest) -> None:
    """Require finite tensors with the names and shapes that ``empty`` stores, but any number of splits and leaves."""
    expected_shapes = {name: array.shape for name, array in empty.to_arrays().items()}
    for name in ("splits", "leaves"):
        _, width = expected_shapes[name]
        expected_shapes[name] = (len(arrays[name]), width)

    shapes = {name: array.shape for name, array in arrays.items()}
    _require(shapes == expected_shapes)
    for array in arrays.values():
        _require(is_finite(array))


def _validate_bins(bins: Array, bin_counts: Integers, code_counts: Integers) -> None:
    """Require that the codes of each categorical feature exist, and that the edges of each numeric feature increase."""
    numbers = len(bin_counts) - len(code_counts)
    codes = _to_integers(bins[numbers:], low=0, high=_MAX_CODES)
    _require((codes < code_counts[:, None]).all())

    edges = bins[:numbers]
    is_increasing = edges[:, 1:] > edges[:, :-1]
    # The comparisons start at the second edge, above which is bin 3.
    is_unused = np.arange(3, MAX_BINS) >= bin_counts[:numbers, None]
    _require((is_increasing | is_unused).all())


def _parse_splits(splits: Array, trees: int, features: int) -> tuple[Integers, NDArray[np.uint16], Array]:
    """Return a forest's ``columns``, ``right_bins`` and ``gains``, given its stored tensor ``splits``."""
    flat_indices = _to_integers(splits[:, 0], low=0, high=trees * LEAVES)
    split_features = _to_integers(splits[:, 1], low=UNDECIDED, high=features - 1)
    split_gains = splits[:, 2]
    words = _to_integers(splits[:, 3:], low=0, high=2**16 - 1)
    tree, node = np.divmod(flat_indices, LEAVES)
    _require((node > 0).all())  # the root is node 1
    _require((split_gains >= 0).all())

    columns = np.full((trees, LEAVES), NO_SPLIT, np.int64)
    columns[tree, node] = split_features
    gains = np.zeros((trees, LEAVES), np.float32)
    gains[tree, node] = split_gains

    is_split = columns[tree, node] >= 0
    right_bins = np.zeros((trees, LEAVES, _WORDS), np.uint16)
    right_bins[tree, node] = np.where(is_split[:, None], words, 0)
    return columns, right_bins, gains


def _parse_leaves(leaves: Array, trees: int, finished: int, outputs: int) -> tuple[Array, Array]:
    """Return a forest's ``values`` and ``leaf_rows``. Raises IndexError for a leaf of an unfinished tree."""
    flat_indices = _to_integers(leaves[:, 0], low=0, high=trees * LEAVES)
    tree, leaf = np.divmod(flat_indices, LEAVES)

    leaf_rows = np.zeros((finished, LEAVES), np.float32)
    leaf_rows[tree, leaf] = leaves[:, 1]
    values = np.zeros((finished, LEAVES, outputs), np.float32)
    values[tree, leaf] = leaves[:, 2:]
    return values, leaf_rows


def _to_integers(array: Array, low: int, high: int) -> Integers:
    """Convert to int64. Raises ValueError unless all values are whole numbers from ``low`` to ``high``."""
    is_in_range = (array >= low) & (array <= high)
    is_whole = array == np.floor(array)
    _require((is_in_range & is_whole).all())
    return array.astype(np.int64)


def _require(is_valid: bool | np.bool_) -> None:
    if not is_valid:
        raise ValueError
