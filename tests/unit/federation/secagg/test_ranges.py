"""Range agreement reveals only the largest level, and false ranges invalidate the sum instead of distorting it."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.masking import Masks
from appliance.federation.secagg.ranges import (
    EXACT_GRID,
    WEIGHT_WORDS,
    agree_on_ranges,
    bound_of,
    level_of,
    range_ring,
    range_vector,
)
from appliance.protocol.secagg_messages import MAX_TOTAL_WEIGHT, Ranges
from tests.unit.federation.secagg.plain_sum import PlainSum
from tests.unit.federation.secagg.sites import SHARED, SUM, Sites, random_weights, run_agreement, updates

MAX_LEVEL = len(EXACT_GRID) - 1
FLOAT32 = np.finfo(np.float32)
THREE = ["node0", "node1", "node2"]


@given(st.floats(float(FLOAT32.smallest_subnormal), 2 * float(FLOAT32.max)))
def test_bound_exceeds_any_float32_change_by_at_most_a_factor_of_16(change: float) -> None:
    assert change < bound_of(level_of(change)) <= 16 * change


def test_agreed_ranges_are_the_total_weight_and_the_highest_levels() -> None:
    random = np.random.default_rng(0).bytes
    members = [(2**32 - 1, [0, 3, MAX_LEVEL]), (2**32 - 1, [0, 9, 1]), (2, [0, 9, 0])]
    vectors = [range_vector(weight, levels, random) for weight, levels in members]
    assert agree_on_ranges(bytes(32), vectors, 3) == Ranges(bytes(32), 2**33, bytes([0, 9, MAX_LEVEL]))


def test_garbage_gives_ranges_that_a_message_can_carry() -> None:
    garbage = np.full(range_ring(1).size, 2**32 - 1, np.uint32)
    assert agree_on_ranges(bytes(32), [garbage], 1) == Ranges(bytes(32), MAX_TOTAL_WEIGHT, bytes([MAX_LEVEL]))


@pytest.mark.parametrize("levels", [(5, 0, 0), (5, 5, 5), (1, 3, 5)])
def test_sum_is_uniform_up_to_the_highest_level_whatever_the_other_levels_are(levels: tuple[int, ...]) -> None:
    random, tensors = np.random.default_rng(0).bytes, 1000
    total = range_ring(tensors).add(range_vector(1, [level] * tensors, random) for level in levels)
    words = total[WEIGHT_WORDS:].reshape(tensors, MAX_LEVEL)
    assert not words[:, 5:].any()
    bits = words[:, :5, None] >> np.arange(32, dtype=np.uint32) & 1
    assert np.abs(bits.mean(0) - 0.5).max() < 0.08


def test_masks_cancel_only_between_members_with_equal_ranges() -> None:
    """Otherwise a leader could have all updates but one rounded to zero."""
    ranges = Ranges(bytes(32), 100, bytes([30]))
    for other, cancels in (
        (ranges, True),
        (replace(ranges, levels=bytes([71])), False),
        (replace(ranges, weight=2**50), False),
    ):
        agreements, total = run_agreement(THREE, THREE, 2), np.zeros(100, np.uint32)
        for name, sent in zip(THREE, (ranges, other, other), strict=True):
            total = agreements[name].create_masks(sent).apply(total)
        remainder = Masks(subtracted=[each.seed for each in agreements.values()]).apply(total)
        assert np.count_nonzero(remainder) == 0 if cancels else np.count_nonzero(remainder) > 90


FALSE_RANGES = {
    "level too low": lambda ranges: replace(ranges, levels=bytes([ranges.levels[0], ranges.levels[1] - 1])),
    "too few levels": lambda ranges: replace(ranges, levels=ranges.levels[:1]),
    "too many levels": lambda ranges: replace(ranges, levels=ranges.levels * 2),
    "no weight": lambda ranges: replace(ranges, weight=0),
    "weight too low": lambda ranges: replace(ranges, weight=ranges.weight - 1),
    "weight too high": lambda ranges: replace(ranges, weight=MAX_TOTAL_WEIGHT),
}


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [SUM, SHARED], ids=["rounded weights", "exact weights"])
@pytest.mark.parametrize("fault", FALSE_RANGES)
def test_ranges_that_do_not_fit_invalidate_the_sum(tmp_path: Path, privacy, fault: str) -> None:
    sites = Sites(tmp_path, 3, privacy=privacy)
    sites.train(updates(3), {})
    sites.agree(THREE)
    masked_sum = sites.mask(dict.fromkeys(THREE, FALSE_RANGES[fault](sites.ranges)))
    with pytest.raises(InvalidSumError):
        sites.unmask(masked_sum)


def test_ranges_that_exclude_one_update_hide_the_sum_of_the_others(tmp_path: Path) -> None:
    sites = Sites(tmp_path, 3)
    sites.train({**dict.fromkeys(THREE, (sites.base_weights, 8)), "node2": (random_weights(1), 8)}, {})
    sites.agree(THREE)
    masked_sum = sites.mask(dict.fromkeys(THREE, replace(sites.ranges, levels=bytes(2))))
    total = np.frombuffer(sites.sites["node0"].models.require(masked_sum.digest, "the sum"), "<u4")
    unmasked = Masks(subtracted=[each.seed for each in sites.agreements.values()]).apply(total)
    assert abs(np.unpackbits(unmasked.view(np.uint8)).mean() - 0.5) < 0.002


def test_norm_limits_keep_coarse_ranges_from_erasing_the_updates() -> None:
    rng = np.random.default_rng(0)
    trained = [({"weight": rng.normal(size=1000).astype(np.float32)}, 10) for _ in THREE]
    round_ = PlainSum({"weight": np.zeros(1000, np.float32)}, trained, SHARED)
    coarse = round_.total(replace(round_.agree(), levels=bytes([255])))
    np.testing.assert_allclose(round_.model(coarse)["weight"], round_.model()["weight"], atol=1e-5)
