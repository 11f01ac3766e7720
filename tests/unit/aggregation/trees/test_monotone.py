"""Monotone constraints hold whatever the sums are. These tests need no PyTorch, so they run on every NumPy."""

import dataclasses
import hashlib
import itertools

import numpy as np
import pytest

from appliance.aggregation.serialization import serialize_arrays
from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, Forest
from appliance.aggregation.trees.monotone import fit_isotonic, leaf_order
from appliance.aggregation.trees.monotone_check import find_violation
from appliance.aggregation.trees.queries import round_query
from appliance.aggregation.trees.splits import find_splits
from appliance.protocol.tree_settings import MAX_DEPTH
from tests.unit.aggregation.trees.monotone_helpers import DIRECTIONS, MONOTONE, NUMBERS, grown, step


def tree_values(forest, bins):
    """Return each finished tree's first output for rows of bins, [rows, trees]."""
    trees = np.arange(forest.finished_trees)
    goes_right = forest.goes_right()
    nodes = np.ones((len(bins), len(trees)), np.int64)
    for _ in range(MAX_DEPTH):
        split_bins = np.take_along_axis(bins, forest.columns[trees, nodes].clip(0), axis=1)
        nodes = 2 * nodes + goes_right[trees, nodes, split_bins]
    return forest.values[trees, nodes - LEAVES, 0]


def count_violations(forest, seed):
    """Raise each constrained feature through all its bins, in random rows that often have missing values."""
    rng = np.random.default_rng(seed)
    rows = rng.integers(forest.bin_counts, size=(30, forest.features))
    rows[rng.random(rows.shape) < 0.2] = 0

    violations = 0
    for feature, sign in DIRECTIONS.items():
        for row in rows:
            sweep = np.tile(row, (forest.bin_counts[feature] - 1, 1))
            sweep[:, feature] = np.arange(1, forest.bin_counts[feature])
            violations += (sign * np.diff(tree_values(forest, sweep), axis=0) < 0).sum()
    return violations


@pytest.mark.slow
@pytest.mark.parametrize("classes", [0, 2])
@pytest.mark.parametrize("seed", range(3))
def test_no_tree_violates_a_constraint_whatever_the_sums(classes, seed):
    forest = grown(classes, seed=seed)
    for scale in (0, -1, 1e-40, 1e48, -1e48):
        forest = step(forest, DIRECTIONS, seed, scale)
    assert min(forest.importance()) > 0
    assert count_violations(forest, seed) == 0
    assert not find_violation(forest, MONOTONE, NUMBERS)


@pytest.mark.slow
def test_trees_without_constraints_violate_them_and_the_check_names_the_feature():
    assert count_violations(grown(2, {}), 0) > 0
    assert find_violation(grown(2, {0: 1}), MONOTONE, NUMBERS) == "decreasing in down"
    assert find_violation(grown(2, {2: -1}), MONOTONE, NUMBERS) == "increasing in up"


@pytest.mark.slow
def test_trees_that_were_split_without_constraints_are_finished_with_them():
    forest = grown(2, {}, rounds=3)
    assert not forest.finished_trees
    for _ in range(7):
        forest = step(forest, DIRECTIONS)
    assert count_violations(forest, 0) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("classes", "digest"), [(0, "7998646ad2a793b0"), (2, "d74015a30024d89a")])
def test_same_sums_give_same_bytes_on_every_machine(classes, digest):
    assert hashlib.sha256(serialize_arrays(grown(classes).to_arrays())).hexdigest()[:16] == digest


@pytest.mark.slow
def test_split_that_is_no_threshold_fails_the_check_and_does_not_stop_growth():
    forest = grown(2)
    random_bits = np.random.default_rng(0).integers(2**16, size=forest.right_bins.shape, dtype=np.uint16)
    right_bins = np.where(forest.columns[..., None] >= 0, random_bits, 0).astype(np.uint16)
    damaged = dataclasses.replace(forest, right_bins=right_bins, values=np.zeros_like(forest.values))
    assert find_violation(damaged, MONOTONE, NUMBERS)
    assert step(damaged, DIRECTIONS).finished_trees > forest.finished_trees


def hand_made_tree(splits):
    """Return a forest whose first tree has, for each node, a feature and the bins that go right."""
    columns = np.full((1, LEAVES), -1)
    goes_right = np.zeros((1, LEAVES, MAX_BINS), np.bool_)
    for node, (feature, right_bins) in splits.items():
        columns[0, node] = feature
        goes_right[0, node, right_bins] = True
    right_bins = np.packbits(goes_right, axis=-1, bitorder="little").view(np.uint16)
    return dataclasses.replace(Forest.empty(3, [], 2), columns=columns, right_bins=right_bins)


@pytest.mark.parametrize(
    ("splits", "pairs"),
    [
        ({1: (0, slice(5, None))}, {(0, 32)}),
        ({1: (2, slice(5, None))}, {(32, 0)}),
        ({1: (0, slice(1, None))}, set()),  # only the missing values go left
        ({1: (0, slice(5, None)), 2: (1, slice(9, None)), 3: (1, slice(9, None))}, {(0, 32), (16, 48)}),
        ({1: (1, slice(5, None)), 2: (0, slice(9, None)), 3: (0, slice(9, None))}, {(0, 16), (32, 48)}),
    ],
)
def test_only_leaves_that_one_constrained_feature_connects_are_ordered(splits, pairs):
    order = leaf_order(hand_made_tree(splits), 0, DIRECTIONS)
    assert set(map(tuple, np.argwhere(order).tolist())) == pairs


def test_isotonic_fit_pools_violators_by_weight_and_leaves_the_others():
    order = np.zeros((5, 5), np.bool_)
    for lower, higher in itertools.combinations(range(4), 2):
        order[lower, higher] = True
    fitted = fit_isotonic(np.array([1.0, 5, 1, 4, -9]), np.array([1.0, 1, 3, 1, 1]), order)
    assert fitted.tolist() == [1, 2, 2, 4, -9]


@pytest.mark.parametrize(("sign", "is_split"), [(1, False), (-1, True)])
def test_split_against_the_direction_has_no_gain_unless_it_separates_only_missing_values(sign, is_split):
    forest = grown(2, rounds=2)
    query = dataclasses.replace(round_query(forest).histograms[0], features=np.array([0]))
    query = dataclasses.replace(query, cells=np.arange(MAX_BINS).clip(max=4)[None])

    falling = np.array([[0.0, -20, -20, 20, 20], [0, 50, 50, 50, 50]]).reshape(query.shape)
    assert (find_splits(forest, query, falling, {0: sign}).gains[0] > 0) == is_split
    only_missing = np.array([[-40.0, 10, 10, 10, 10], [50, 50, 50, 50, 50]]).reshape(query.shape)
    assert (
        find_splits(forest, query, only_missing, {0: sign}).gains == find_splits(forest, query, only_missing, {}).gains
    )
