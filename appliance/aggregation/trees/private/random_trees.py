"""The structure of private trees, which depends only on the bins and on each tree's number."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, NO_SPLIT, TREES_PER_ROUND, Floats, Forest, Integers
from appliance.aggregation.trees.queries import random_keys

_CUTS = 3
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
_MAX_BIN_SHARE = 0.125
"""Limits how much a frequent value attracts the cuts."""
_MIN_TURN_WEIGHT = 0.001
_MAX_TURN_WEIGHT = 0.1


@dataclass(frozen=True, slots=True, eq=False)
class RandomTree:
    """A tree that splits one feature.

    Attributes:
        leaf_by_bin: [MAX_BINS]: the leaves are numbered from 0, and from left to right.
    """

    feature: int
    leaf_by_bin: Integers

    @property
    def leaf_count(self) -> int:
        return int(self.leaf_by_bin.max()) + 1

    @property
    def _depth(self) -> int:
        return (self.leaf_count - 1).bit_length()

    @property
    def positions(self) -> Integers:
        """The index of each leaf in ``Forest.values``."""
        return np.arange(self.leaf_count) * (LEAVES >> self._depth)

    def splits(self) -> tuple[Integers, NDArray[np.uint16]]:
        """Return the tree's ``Forest.columns`` and ``Forest.right_bins``."""
        columns = np.full(LEAVES, NO_SPLIT, np.int64)
        goes_right = np.zeros((LEAVES, MAX_BINS), np.bool_)
        for level in range(self._depth):
            width = 1 << (self._depth - level)
            middles = range(width // 2, self.leaf_count, width)
            for node, first_right_leaf in enumerate(middles, start=1 << level):
                columns[node] = self.feature
                goes_right[node] = self.leaf_by_bin >= first_right_leaf
        return columns, np.packbits(goes_right, axis=1, bitorder="little").view(np.uint16)


def draw_trees(forest: Forest) -> list[RandomTree]:
    """Return the next round's trees."""
    trees = []
    for feature, turn in _next_turns(forest):
        rows = forest.rows_by_bin(feature)
        if feature < forest.numeric_features:
            leaves = _numeric_leaves(rows, turn)
        else:
            leaves = _category_leaves(rows)
        # A code is in bin 1 until a later study gives it one of the unused bins.
        leaf_by_bin = np.pad(leaves, (0, MAX_BINS - len(leaves)), constant_values=leaves[1])
        trees.append(RandomTree(feature=feature, leaf_by_bin=leaf_by_bin))
    return trees


def _next_turns(forest: Forest) -> list[tuple[int, int]]:
    """Return each next tree's feature, and the number of that feature's earlier turns.

    The features take turns by stride scheduling, in which a nearly constant feature has few turns.
    """
    weights = np.array([_turn_weight(forest.rows_by_bin(feature)) for feature in range(forest.features)])
    strides = 1 / weights
    # Adjacent columns are often correlated, and would overshoot within one round.
    due = strides * random_keys(tree=0, node=0, count=forest.features) / 2**32

    turns = []
    counts = [0] * forest.features
    for _ in range(forest.finished_trees + TREES_PER_ROUND):
        feature = int(due.argmin())
        due[feature] += strides[feature]
        turns.append((feature, counts[feature]))
        counts[feature] += 1
    return turns[-TREES_PER_ROUND:]


def _turn_weight(rows: Floats) -> float:
    total = math.fsum(rows)
    varying_share = (total - float(rows.max())) / max(total, 1.0)
    return min(max(varying_share, _MIN_TURN_WEIGHT), _MAX_TURN_WEIGHT)


def _numeric_leaves(rows: Floats, turn: int) -> Integers:
    """Return each bin's leaf: quasi-random intervals, and the last leaf for the missing values."""
    if len(rows) == 2:
        return np.array([1, 0])

    # Unlike independent offsets, this low-discrepancy sequence soon cuts everywhere, also in both tails.
    offset = (0.5 + turn * _GOLDEN_RATIO) % 1
    bin_weights = np.sqrt(rows[1:].clip(max=_MAX_BIN_SHARE * math.fsum(rows))) + 1e-9
    edge_ranks = (bin_weights[:-1] + bin_weights[1:]).cumsum()
    shares = (np.arange(_CUTS) + offset) / _CUTS
    cuts = np.unique(np.searchsorted(edge_ranks / edge_ranks[-1], shares))
    leaves = np.searchsorted(cuts, np.arange(len(rows) - 1))
    missing_leaf = len(cuts) + 1
    return np.append(missing_leaf, leaves)


def _category_leaves(rows: Floats) -> Integers:
    """Return each bin's leaf. The rare codes, and the bins for which the leaves don't suffice, share leaf 0."""
    fullest_first = np.argsort(-rows, kind="stable")
    is_candidate = (rows[fullest_first] > 0) & (fullest_first != 1)
    separate = np.sort(fullest_first[is_candidate][: LEAVES - 1])

    leaves = np.zeros(len(rows), np.int64)
    leaves[separate] = 1 + np.arange(len(separate))
    return leaves
