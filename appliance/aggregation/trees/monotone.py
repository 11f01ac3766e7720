"""Monotone constraints: the order that they impose on a tree's leaves, and leaf values that respect it.

A sum of monotone trees is monotone, so each tree is constrained on its own. Only the first output is: the log-odds of
the last class, or a regression's mean. A missing value has no place in the order.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.forest import LEAVES, Floats, Forest
from appliance.protocol.tree_settings import MAX_DEPTH, Directions

_Mask = NDArray[np.bool_]

# [leaves, levels]: the nodes on the way from the root to each leaf, and whether the way turns right there.
_LEAF_NODES = LEAVES + np.arange(LEAVES)[:, None]
_PATH_NODES = _LEAF_NODES >> np.arange(MAX_DEPTH, 0, -1)
_TURNS_RIGHT = (_LEAF_NODES >> np.arange(MAX_DEPTH - 1, -1, -1)) % 2 == 1


def leaf_order(forest: Forest, tree: int, directions: Directions) -> _Mask:
    """Return [leaves, leaves]: whether the first leaf's value must not exceed the second leaf's value.

    Two leaves are ordered only if a row can move from one to the other by a change of one constrained feature. The
    split that separates the two is then on that feature, so the order has no cycle.
    """
    order = np.zeros((LEAVES, LEAVES), np.bool_)
    features = set(forest.columns[tree].tolist())
    constrained = features & directions.keys()
    if not constrained:
        return order

    bins = {feature: _leaf_bins(forest, tree, feature) for feature in features if feature >= 0}
    is_disjoint = {feature: ~_share_a_bin(leaf_bins) for feature, leaf_bins in bins.items()}
    differ_in_one_feature = np.sum(list(is_disjoint.values()), axis=0) == 1

    has_split = forest.columns[tree, _PATH_NODES] >= 0
    is_reachable = (has_split | ~_TURNS_RIGHT).all(axis=1)
    for feature in constrained:
        has_values = is_reachable & bins[feature][:, 1:].any(axis=1)  # bin 0 holds the missing values
        is_pair = differ_in_one_feature & is_disjoint[feature] & np.outer(has_values, has_values)
        left_to_right = np.triu(is_pair)  # lower values go left
        if directions[feature] > 0:
            order |= left_to_right
        else:
            order |= left_to_right.T
    return order


def _leaf_bins(forest: Forest, tree: int, feature: int) -> _Mask:
    """Return [leaves, MAX_BINS]: whether the splits on one feature let a row with that bin reach the leaf."""
    is_on_feature = forest.columns[tree, _PATH_NODES] == feature
    follows_path = forest.tree_goes_right(tree)[_PATH_NODES] == _TURNS_RIGHT[..., None]
    is_allowed = follows_path | ~is_on_feature[..., None]
    leaf_bins: _Mask = is_allowed.all(axis=1)
    return leaf_bins


def _share_a_bin(leaf_bins: _Mask) -> _Mask:
    """Return [leaves, leaves], given the result of ``_leaf_bins``."""
    low, high = np.packbits(leaf_bins, axis=1).view(np.uint64).T
    common_bits = (low[:, None] & low) | (high[:, None] & high)
    has_common_bit: _Mask = common_bits != 0
    return has_common_bit


@dataclass(slots=True, eq=False)
class _Block:
    """Leaves that share a value, which is the weighted mean of their own values."""

    leaves: list[int]
    value: float
    weight: float

    def absorb(self, other: "_Block") -> None:
        self.leaves += other.leaves
        self.weight += other.weight
        self.value += (other.value - self.value) * (other.weight / self.weight)


def fit_isotonic(values: Floats, weights: Floats, order: _Mask) -> Floats:
    """Return leaf values that respect a result of ``leaf_order``, and are close to ``values`` in weighted squares.

    The method is the generalized pool-adjacent-violators algorithm (Burdakov, Sysoev, Grimvall and Hussian 2006). It
    keeps the weighted mean, and uses scalar arithmetic, which gives the same bits on every machine.
    """
    predecessors = [np.flatnonzero(column).tolist() for column in order.T]
    sequence = _topological_sequence(values, order)

    blocks: dict[int, _Block] = {}
    for leaf in sequence:
        block = _Block(leaves=[leaf], value=float(values[leaf]), weight=float(weights[leaf]))
        blocks[leaf] = block
        while violator := _highest_violator(block, blocks, predecessors):
            block.absorb(violator)
            blocks.update(dict.fromkeys(violator.leaves, block))

    # A rounded mean can exceed the larger of its two values by one bit, but the order must hold exactly.
    fitted = values.copy()
    for leaf in sequence:
        lower_bound = fitted[predecessors[leaf]].max(initial=-math.inf)
        fitted[leaf] = max(blocks[leaf].value, lower_bound)
    return fitted


def _topological_sequence(values: Floats, order: _Mask) -> list[int]:
    """Return the ordered leaves, each after its predecessors. Where there is a choice, the lowest value is next."""
    is_waiting = np.asarray(order.any(axis=0) | order.any(axis=1))
    sequence = []
    while is_waiting.any():
        has_waiting_predecessor = order[is_waiting].any(axis=0)
        ready = np.flatnonzero(is_waiting & ~has_waiting_predecessor)
        leaf = int(ready[values[ready].argmin()])
        sequence.append(leaf)
        is_waiting[leaf] = False
    return sequence


def _highest_violator(block: _Block, blocks: dict[int, _Block], predecessors: list[list[int]]) -> _Block | None:
    """Return the highest of the blocks that precede ``block`` and have a higher value; None if there is none."""
    highest = block
    for leaf in block.leaves:
        for predecessor in predecessors[leaf]:
            if blocks[predecessor].value > highest.value:
                highest = blocks[predecessor]
    return None if highest is block else highest
