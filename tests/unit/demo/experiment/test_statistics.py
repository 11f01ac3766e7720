"""Summary statistics and quantiles of measurements."""

import pytest

from appliance.demo.experiment.statistics import DurationStats, SummaryStats


def test_summary_uses_sample_standard_deviation() -> None:
    summary = SummaryStats.from_values([2.0, 4.0, 4.0, 4.0, 5.0, 5.0, 7.0, 9.0])
    assert (summary.count, summary.mean, summary.least, summary.most) == (8, 5.0, 2.0, 9.0)
    assert summary.deviation == pytest.approx((32 / 7) ** 0.5)


def test_single_value_has_zero_deviation() -> None:
    assert SummaryStats.from_values([0.96]) == SummaryStats(1, 0.96, 0.0, 0.96, 0.96)


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ([0.5], DurationStats(0.5, 0.5, 0.5, 0.5)),
        ([float(number) for number in range(100, 0, -1)], DurationStats(1.0, 50.5, 90.0, 100.0)),
        # Nearest rank: p90 is the 9th of ten values and the 10th of eleven, never an interpolated value.
        ([float(number) for number in range(1, 11)], DurationStats(1.0, 5.5, 9.0, 10.0)),
        ([float(number) for number in range(1, 12)], DurationStats(1.0, 6.0, 10.0, 11.0)),
    ],
)
def test_quantiles_use_nearest_rank(seconds: list[float], expected: DurationStats) -> None:
    assert DurationStats.from_values(seconds) == expected
