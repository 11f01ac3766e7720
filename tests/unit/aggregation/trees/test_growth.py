"""What nodes derive from sums that may be anything. These tests need no PyTorch, so they run on every NumPy."""

import dataclasses
import hashlib

import numpy as np
import pytest

from appliance.aggregation.serialization import serialize_arrays
from appliance.aggregation.trees.binning import count_rows
from appliance.aggregation.trees.forest import TREES_PER_ROUND, UNDECIDED, Forest, parse_forest
from appliance.aggregation.trees.growth import grow
from appliance.aggregation.trees.queries import CountTotals, round_query
from appliance.common.errors import RemoteError
from appliance.protocol.tree_settings import TreeSettings


def step(forest, scale=1.0, rows=5000):
    """Run a round with arbitrary sums, and read the stored result."""
    random = hashlib.shake_128(b"%d" % len(forest.columns)).digest(2 * round_query(forest).size)
    totals = (np.frombuffer(random, "<u2") / 999 - 20) * scale
    return parse_forest(serialize_arrays(grow(forest, totals, rows, TreeSettings(), {}).to_arrays()))


def grown(classes, rounds=9, numbers=3):
    forest = Forest.empty(numbers, [5, 40], classes)
    forest = dataclasses.replace(forest, pooled=forest.pooled + np.float32([[5000], [0], [1.5], [0.7]]))
    for _ in range(rounds):
        forest = step(forest)
    return forest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("classes", "digest"), [(0, "a6bcf326095a7c3e"), (2, "a9508dc83cdb1efe"), (7, "a6369099d628c0a8")]
)
def test_same_sums_give_same_bytes_on_every_machine(classes, digest):
    assert hashlib.sha256(serialize_arrays(grown(classes).to_arrays())).hexdigest()[:16] == digest


@pytest.mark.slow
@pytest.mark.parametrize("classes", [0, 2, 7])
@pytest.mark.parametrize("scale", [0, -1, 1e-40, 1e48, -1e48])
def test_no_sum_changes_finished_trees_or_gives_invalid_model(classes, scale):
    assert step(step(grown(classes, 0), scale), scale).has_bins
    before = grown(classes)
    after, count = step(step(before, scale, 10**12), scale, 1), before.finished_trees
    assert after.finished_trees == count + 2 * TREES_PER_ROUND
    for name in ("columns", "right_bins", "values", "leaf_rows"):
        assert np.array_equal(getattr(after, name)[:count], getattr(before, name)[:count])
    assert np.array_equal(after.bins[:3], before.bins[:3])
    assert np.abs(after.values).max() < 0.31


@pytest.mark.parametrize("rows", [800, 20_000])
@pytest.mark.parametrize(
    ("mean", "std", "placeholder"), [(40.75, 0.03, 0), (19_000, 100, -25_567), (2015, 5, 0), (37, 0.5, 999_999)]
)
def test_placeholder_leaves_bins_for_the_real_values(rows, mean, std, placeholder):
    rng = np.random.default_rng(0)
    x = np.where(rng.random((rows, 1)) < 0.02, placeholder, rng.normal(mean, std, (rows, 1)))
    both = np.hstack([x, np.sign(x) * np.log1p(np.abs(x))])
    pooled = np.float32([[rows] * 2, [0, 0], both.mean(0), both.std(0)])
    forest = dataclasses.replace(Forest.empty(1, [], 2), pooled=pooled)
    while not forest.has_bins:
        totals = rng.normal(size=round_query(forest).size)
        round_query(forest).split(totals).counts[:] += count_rows(forest, np.float32(x))
        forest = grow(forest, totals, rows, TreeSettings(), {})
    assert np.bincount(np.searchsorted(forest.bins[0, : forest.bin_counts[0] - 2], x[:, 0])).max() < 0.08 * rows


def test_count_totals_exist_only_for_a_round_that_counts_rows():
    counting = grown(2, rounds=0)
    totals = CountTotals.from_mean(counting, np.full(round_query(counting).size, 0.5), rows=10)
    assert set(totals.counts) == {5}

    binned = grown(2, rounds=2)
    assert binned.has_bins
    assert CountTotals.from_mean(binned, np.full(round_query(binned).size, 0.5), rows=10) is None


@pytest.mark.slow
def test_histograms_of_wide_table_with_many_classes_are_limited():
    forest = grown(30, 2, numbers=400)
    forest = dataclasses.replace(forest, columns=np.where(np.arange(64) >= 54, UNDECIDED, forest.columns))
    assert 500_000 < round_query(forest).size <= 1_000_000


@pytest.mark.slow
def test_damaged_model_is_rejected_or_can_grow():
    arrays, rng, rejected = grown(2, 4).to_arrays(), np.random.default_rng(0), 0
    for name in [*arrays] * 15:
        damaged = arrays[name].copy()
        damaged.flat[rng.integers(damaged.size)] = rng.choice([-3, -2, 0, 0.5, 1, 200, 1e30, np.nan])
        damaged = [damaged[1:], damaged[None], damaged[..., :0], *[damaged] * 7][rng.integers(10)]
        try:
            forest = parse_forest(serialize_arrays({**arrays, name: damaged}))
        except RemoteError:
            rejected += 1
        else:
            assert step(forest).finished_trees > forest.finished_trees
    assert 30 < rejected < 110
    with pytest.raises(RemoteError):
        parse_forest(serialize_arrays({**arrays, "histograms": arrays["base"]}))
