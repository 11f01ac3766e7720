"""What a site tells of how many rows it has."""

from itertools import pairwise

import numpy as np
import pytest

from appliance.aggregation.count_rounding import round_down_count, subset_indices
from appliance.common.model_metadata import MAX_SAMPLES


def test_the_steps() -> None:
    assert sorted(set(map(round_down_count, range(200)))) == [0, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192]


def test_more_rows_are_never_told_as_fewer_and_at_most_a_third_is_left_out() -> None:
    counts = [*range(5000), *(MAX_SAMPLES - 10**exponent for exponent in range(12)), MAX_SAMPLES]
    assert all(2 * rows / 3 < round_down_count(rows) <= rows for rows in counts if rows)
    assert all(round_down_count(fewer) <= round_down_count(more) for fewer, more in pairwise(sorted(counts)))
    assert all(round_down_count(round_down_count(rows)) == round_down_count(rows) for rows in counts)


@pytest.mark.parametrize("rows", [0, 1, 2, 5, 64, 100, 10_000])
def test_a_part_is_always_the_same_and_from_all_over_the_rows(rows: int) -> None:
    part = subset_indices(rows)
    assert len(part) == round_down_count(rows) == len(set(part.tolist()))
    assert np.array_equal(part, subset_indices(rows))
    assert not rows or 0 <= part[0] <= part[-1] < rows
    if rows == 10_000:
        halves = np.bincount(part // 5000)
        assert abs(halves[0] - halves[1]) < 200
