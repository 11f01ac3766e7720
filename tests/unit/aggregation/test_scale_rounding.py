"""A model's column statistics scale any honest column, and hardly depend on one row."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.scale_rounding import grid_step, round_scale

COLUMNS = {
    "age": lambda rng, rows: rng.normal(55, 13, rows).round(),
    "tiny unit": lambda rng, rows: rng.normal(3e-8, 1e-8, rows),
    "huge unit": lambda rng, rows: rng.normal(-3e15, 1e15, rows),
    "date": lambda rng, rows: rng.integers(19_000, 19_400, rows),
    "large mean": lambda rng, rows: rng.normal(1e6, 2, rows),
    "outlier": lambda rng, rows: np.append(rng.normal(size=rows - 1), 1e6),
    "skewed": lambda rng, rows: rng.lognormal(3, 1.5, rows),
}


def statistics(values):
    """Return the statistics of a column and of its logarithm, as in the tabular task."""
    values = np.asarray(values, np.float32)
    logarithms = np.sign(values) * np.log1p(np.abs(values), dtype=np.float64)
    return ColumnSums.from_table(np.column_stack([values, logarithms]).astype(np.float32)).pooled_statistics()


@pytest.mark.parametrize(
    ("exact", "rounded"),
    [
        ((55.37, 12.9, 1200), (55, 13)),
        ((55.37, 15.1, 1200), (56, 16)),
        ((55.37, 12.9, 40), (56, 14)),
        ((55.37, 12.9, 10), (48, 16)),
        ((-0.01, 1.0, 100), (0, 1)),
        ((0.1, 0.0, 100), (0.1, 0)),
    ],
)
def test_grid_is_that_of_the_protocol(exact, rounded):
    assert np.array(round_scale(*exact)).tobytes() == np.array(rounded, np.float64).tobytes()


@given(st.floats(-1e18, 1e18), st.floats(1e-20, 1e18), st.integers(1, 1000))
def test_grid_follows_from_the_rounded_values_alone(mean, std, rows):
    rounded_mean, rounded_std = round_scale(mean, std, rows)
    step = grid_step(rounded_std, rows)
    assert math.remainder(rounded_mean, step) == math.remainder(rounded_std, step) == 0
    assert abs(rounded_mean - mean) <= step / 2
    assert 0 <= rounded_std - std < step
    assert round_scale(rounded_mean, rounded_std, rows) == (rounded_mean, rounded_std)


@pytest.mark.parametrize(("rows", "max_offset", "min_spread"), [(10, 0.5, 0.49), (5000, 0.07, 0.88)])
@pytest.mark.parametrize("name", COLUMNS)
def test_unusual_column_is_standardized(name, rows, max_offset, min_spread):
    values = COLUMNS[name](np.random.default_rng(0), rows).astype(np.float32)
    count, _, mean, std = statistics(values)[:, 0]
    standardized = (values - mean) / std
    assert count == rows
    assert abs(standardized.mean()) <= max_offset
    assert min_spread < standardized.std() <= 1.001


@pytest.mark.parametrize("value", [0, 1, 0.1, -7, 1.7e9])
@pytest.mark.parametrize("rows", [10, 1000])
def test_constant_column_keeps_its_value(value, rows):
    _, _, mean, std = statistics(np.full(rows, value))[:, 0]
    assert mean == np.float32(value)
    assert std <= 1e-7 * abs(value)


@pytest.mark.parametrize(("rare_value", "other"), [(0, 1), (1, 0), (1, 2), (2, 1), (-1, 1), (1, -1)])
@pytest.mark.parametrize("rows", [30, 2000])
def test_rare_indicator_is_scaled_but_not_counted(rare_value, other, rows):
    results = [statistics(np.where(np.arange(rows) < rare, rare_value, other)) for rare in range(1, 11)]
    assert all(np.array_equal(result, results[0]) for result in results)
    _, _, mean, std = results[0][:, 0]
    assert 1 <= abs(rare_value - mean) / std < 20


@pytest.mark.parametrize("rows", [15, 25, 45, 85, 1005])
def test_rows_far_apart_give_the_same_statistics(rows):
    """Whatever the statistics with a row are, another value of that row gives them too."""
    rng = np.random.default_rng(0)
    for _ in range(20):
        others = rng.normal(rng.uniform(20, 80), 5, rows - 1)
        candidates = others.mean() + np.linspace(-10, 10, 21)
        results = [statistics([*others, value])[:, 0].tobytes() for value in candidates]
        assert len(set(results)) <= 6


def test_counts_keep_no_last_digit():
    assert statistics([1.0] * 1299 + [np.nan] * 9)[:2, 0].tolist() == [1200, 0]
    assert statistics([1.0] * 19 + [np.nan] * 57)[:2, 0].tolist() == [10, 50]
