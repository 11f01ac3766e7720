"""Finds the leaves of binned rows during training. ``TreeModel`` does the same more slowly, but can be exported."""

from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, Floats, Forest, Integers
from appliance.protocol.tree_settings import MAX_DEPTH

Bins = NDArray[np.uint8]
"""Each value's bin, [features, rows]."""
_Scalar = TypeVar("_Scalar", bound=np.generic)


def find_leaves(forest: Forest, tree: int, bins: Bins) -> Integers:
    """Return the leaf that each row reaches. The rows of an undecided node are in its leftmost leaf."""
    columns = forest.columns[tree].tolist()
    goes_right = forest.tree_goes_right(tree).view(np.uint8)

    nodes = np.ones(bins.shape[1], np.uint8)
    for depth in range(MAX_DEPTH):
        level = range(2**depth, 2 ** (depth + 1))
        split_nodes = [node for node in level if columns[node] >= 0]
        if not split_nodes:
            nodes *= 2
            continue

        # Arithmetic on bytes is vectorized, so a pass for each node is faster than one lookup for each row.
        split_bins = np.zeros_like(nodes)
        for node in split_nodes:
            ones_at_node = (nodes == node).view(np.uint8)
            feature_bins = bins[columns[node]]
            split_bins += feature_bins * ones_at_node

        branches = MAX_BINS * nodes.astype(np.uint16) + split_bins
        nodes *= 2
        nodes += look_up(goes_right, branches)

    nodes -= LEAVES
    return nodes.astype(np.int64)


def look_up(table: NDArray[_Scalar], indices: NDArray[np.integer]) -> NDArray[_Scalar]:
    """Return ``table.flat[indices]`` for valid indices, twice as fast as with a check of their range."""
    values: NDArray[_Scalar] = table.take(indices, mode="clip")
    return values


def sum_leaf_values(forest: Forest, trees: range, bins: Bins) -> Floats:
    """Return the sum of these trees' values, [rows, outputs]."""
    total = np.zeros((bins.shape[1], forest.outputs))
    for tree in trees:
        leaves = find_leaves(forest, tree, bins)
        total += forest.values[tree].take(leaves, axis=0)
    return total
