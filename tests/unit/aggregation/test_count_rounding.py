"""Rounding of the row count that a site reports."""

from itertools import pairwise

import numpy as np
import pytest

from appliance.aggregation.count_rounding import round_down_count, subset_indices
from appliance.protocol.model_metadata import MAX_SAMPLES


def test_counts_round_down_to_power_of_two_or_one_and_a_half_times_one() -> None:
    assert sorted(set(map(round_down_count, range(200)))) == [0, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192]


def test_rounding_is_monotonic_idempotent_and_drops_under_one_third() -> None:
    counts = [*range(5000), *(MAX_SAMPLES - 10**exponent for exponent in range(12)), MAX_SAMPLES]
    assert all(2 * rows / 3 < round_down_count(rows) <= rows for rows in counts if rows)
    assert all(round_down_count(fewer) <= round_down_count(more) for fewer, more in pairwise(sorted(counts)))
    assert all(round_down_count(round_down_count(rows)) == round_down_count(rows) for rows in counts)


@pytest.mark.parametrize("rows", [0, 1, 2, 5, 64, 100, 10_000])
def test_subset_is_deterministic_and_spread_over_all_rows(rows: int) -> None:
    subset = subset_indices(rows)
    assert len(subset) == round_down_count(rows) == len(set(subset.tolist()))
    assert np.array_equal(subset, subset_indices(rows))
    assert not rows or 0 <= subset[0] <= subset[-1] < rows
    if rows == 10_000:
        halves = np.bincount(subset // 5000)
        assert abs(halves[0] - halves[1]) < 200
