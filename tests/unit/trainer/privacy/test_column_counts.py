"""The scales of a private study's columns, from the total of noisy counts."""

import numpy as np
import pytest

from appliance.aggregation.column_counts import ColumnCounts, add_column_reports
from appliance.aggregation.column_grid import CELLS
from appliance.aggregation.column_statistics import ColumnSums
from appliance.common.errors import RemoteError
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.noisy_columns import column_noise_warning, private_column_counts

SIGMA_AT_EPSILON_1 = 3.73
COLUMNS = {
    "normal": lambda rng, shape: rng.normal(50, 10, shape),
    "centred": lambda rng, shape: rng.normal(0, 1e-6, shape),
    "year": lambda rng, shape: rng.integers(2010, 2021, shape),
    "longitude": lambda rng, shape: rng.normal(-93.6, 0.05, shape),
    "amount": lambda rng, shape: rng.lognormal(20, 1, shape),
    "mostly -1": lambda rng, shape: np.where(rng.random(shape) < 0.7, -1, rng.integers(90, 370, shape)),
    "flag": lambda rng, shape: rng.random(shape) < 0.1,
    "often missing": lambda rng, shape: np.where(rng.random(shape) < 0.7, np.nan, rng.exponential(3, shape)),
}


def pool(tables, empty, bounds=None):
    noise = SecureRandom(np.random.default_rng(0).bytes)
    reports = []
    for table in tables:
        plan = PrivacyPlan(1e-5, SIGMA_AT_EPSILON_1, len(table), 1, 10, 1, 1.0, 1.0)
        reports.append(empty.decode_like(private_column_counts(table, empty, plan, noise, bounds).encode()))
    return add_column_reports(empty, reports).pooled_statistics()


@pytest.mark.slow
@pytest.mark.parametrize("further_sites", [[], [1000], [5, 50, 200]])
@pytest.mark.parametrize("kind", COLUMNS)
def test_scales_of_values_and_logarithms_survive_small_sites(kind, further_sites):
    rng = np.random.default_rng(0)
    tables = [COLUMNS[kind](rng, (rows, 20)).astype(np.float32) for rows in [20_000] * 3 + further_sites]
    _, _, means, stds = pool(tables, ColumnCounts.zeros(40, logarithms=20))

    values = tables[0].astype(float)
    exact = np.hstack([values, np.sign(values) * np.log1p(np.abs(values))])
    assert (np.abs(np.log2(stds / np.nanstd(exact, axis=0))) < 2).all()
    assert (np.abs(means - np.nanmean(exact, axis=0)) < stds).all()


@pytest.mark.parametrize(("rows", "is_too_small"), [(200, True), (750, False)])
def test_check_warns_where_three_such_sites_lose_scales(rows, is_too_small):
    tables = np.random.default_rng(0).normal(50, 10, (3, rows, 20))
    stds = pool(tables, ColumnCounts.zeros(20, logarithms=0))[3]
    plan = PrivacyPlan(1e-5, SIGMA_AT_EPSILON_1, rows, 1, 10, 1, 1.0, 1.0)
    assert (stds == 0).any() == is_too_small == bool(column_noise_warning(20, plan, has_bounds=False))


def test_site_with_another_unit_does_not_set_the_scale():
    kilograms = np.random.default_rng(0).normal(70, 10, (4, 5000, 3))
    stds = pool([*kilograms[:3], 1000 * kilograms[3]], ColumnCounts.zeros(3, logarithms=0))[3]
    assert ((stds > 3) & (stds < 40)).all()


@pytest.mark.slow
@pytest.mark.parametrize(("values", "share"), [((1, 2, 3, 4, 5), 0.35), ((0, 1), 0.1), ((1, 2), 0.1)])
def test_large_placeholder_does_not_set_the_scale(values, share):
    rng = np.random.default_rng(0)
    shape = (3, 20_000, 20)
    tables = np.where(rng.random(shape) < share, 9999.0, rng.choice(values, shape))
    stds = pool(tables, ColumnCounts.zeros(20, logarithms=0))[3]
    assert ((stds > 0.2) & (stds < 5)).all()


def test_column_lost_in_the_noise_has_no_scale_and_model_counts_as_trained():
    statistics = pool([np.full((20, 1), 7.0)], ColumnCounts.zeros(1, logarithms=0))
    assert statistics[[0, 2, 3]].tolist() == [[0], [0], [0]]
    assert statistics.any()


def test_constant_column_has_no_deviation():
    statistics = pool([np.full((20_000, 2), 7.0)], ColumnCounts.zeros(2, logarithms=1))
    np.testing.assert_allclose(statistics[2:], [[7, np.log(8)], [0, 0]], rtol=1e-5)


def test_bounded_target_keeps_its_precise_estimate():
    table = np.random.default_rng(0).normal(50, 10, (20_000, 3))
    statistics = pool([table, table[:50]], ColumnCounts.zeros(3, logarithms=1), bounds=(0, 100))
    np.testing.assert_allclose(statistics[2:, -1], [50, 10], rtol=0.1)


def test_any_counts_give_finite_statistics():
    rng = np.random.default_rng(0)
    counts = rng.integers(-(2**63), 2**63 - 1, (50, CELLS)) >> rng.integers(64, size=(50, CELLS))
    garbage = ColumnCounts(logarithms=50, variance=0, counts=counts, bounded=ColumnSums.zeros(1))
    assert np.isfinite((garbage + garbage).pooled_statistics()).all()


def test_wrong_length_is_rejected():
    empty = ColumnCounts.zeros(2, logarithms=1)
    for content in (b"", empty.encode()[:-1], empty.encode() + b"\0", ColumnSums.zeros(2).encode()):
        with pytest.raises(RemoteError):
            empty.decode_like(content)
