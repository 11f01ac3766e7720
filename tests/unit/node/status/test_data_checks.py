"""A site with wrong units or swapped labels finds that out from the totals, and the other sites find nothing."""

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from appliance.aggregation.column_comparison import compare_columns, is_outlying
from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.counts import Counts
from appliance.node.status.data_checks import (
    class_totals,
    fails_elsewhere,
    find_inverted_auroc,
    low_recall_classes,
)

Values = NDArray[np.float64]
DISTRIBUTIONS: dict[str, Callable[[np.random.Generator, int], Values]] = {
    "normal": lambda rng, site: rng.normal(40 + 10 * site, 15, 1000),
    "narrow": lambda rng, _: rng.normal(37, 0.4, 1000),
    "negative": lambda rng, _: -rng.exponential(20, 1000),
    "exponential": lambda rng, site: rng.exponential(20 + 3 * site, 1000),
    "small rates": lambda rng, _: rng.exponential(0.02, 1000),
    "log-normal": lambda rng, site: rng.lognormal(3 + site / 4, 1.5, 1000),
    "zero-inflated": lambda rng, _: rng.lognormal(4, 1.2, 1000) * (rng.random(1000) < 0.7),
}


def sums_of(values: Values) -> ColumnSums:
    return ColumnSums.from_table(np.column_stack([values, np.sign(values) * np.log1p(abs(values))]).astype(np.float32))


def warned(sites: Sequence[Values]) -> list[int]:
    sums = [sums_of(values) for values in sites]
    pooled = sum(sums[1:], sums[0]).exact_statistics()
    comparisons = (compare_columns(own, pooled, is_included=True) for own in sums)
    return [site for site, (values, logs) in enumerate(comparisons) if values and is_outlying(values, logs)]


@pytest.mark.parametrize("factor", [1, 1000, 0.001])
@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_only_site_with_wrong_unit_is_warned(name: str, factor: float) -> None:
    rng = np.random.default_rng(0)
    for faulty in range(5):
        sites = [DISTRIBUTIONS[name](rng, site) * (factor if site == faulty else 1) for site in range(5)]
        assert warned(sites) == ([] if factor == 1 else [faulty])


def test_site_is_not_warned_of_larger_site_with_wrong_unit() -> None:
    rng = np.random.default_rng(0)
    assert warned([rng.exponential(mean, rows) for mean, rows in ((20, 1024), (20, 384), (20_000, 1024))]) == [2]


def test_missing_value_code_is_found() -> None:
    sites = list(np.random.default_rng(0).normal(55, 9, (5, 500)))
    sites[1][:50] = 999
    assert warned(sites) == [1]


@pytest.mark.parametrize("value", [0.0, 0.1, 1.7e9])
def test_rounding_of_pooled_statistics_causes_no_warning(value: float) -> None:
    assert warned([np.full(rows, value) for rows in (10, 12, 200_000)]) == []


def test_indicator_that_only_one_site_sets_causes_no_warning() -> None:
    assert warned([np.arange(100.0) % 2, np.zeros(100), np.zeros(100)]) == []


def test_columns_with_too_few_values_are_not_compared() -> None:
    assert warned([np.full(9, 1e6), np.arange(100.0), np.zeros(0)]) == []


@pytest.mark.parametrize("is_included", [False, True])
def test_site_outside_total_is_compared_with_whole_total(is_included: bool) -> None:
    values = np.random.default_rng(0).normal(50, 5, 1000)
    comparison, _ = compare_columns(
        sums_of(1000 * values[:100]), sums_of(values).exact_statistics(), is_included=is_included
    )
    assert comparison is not None
    assert comparison.other_mean == pytest.approx(values.mean())
    assert is_outlying(comparison)


def is_warned_by_model(new: Values, training: Values) -> bool:
    values, logs = compare_columns(sums_of(new), sums_of(training).pooled_statistics(), is_included=False)
    return is_outlying(values, logs)


@pytest.mark.parametrize("factor", [1, 1000, 0.001])
@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_rounded_statistics_find_the_wrong_unit_of_new_rows(name: str, factor: float) -> None:
    rng = np.random.default_rng(0)
    for site in range(5):
        training = np.concatenate([DISTRIBUTIONS[name](rng, each) for each in range(5)])
        assert is_warned_by_model(factor * DISTRIBUTIONS[name](rng, site), training) == (factor != 1)


def test_deviation_that_is_rounded_up_does_not_hide_a_factor_of_ten() -> None:
    values = np.random.default_rng(0).exponential(0.0165, 5000)
    assert is_warned_by_model(10.1 * values, values)


def test_mean_that_is_rounded_to_zero_does_not_excuse_a_wide_column() -> None:
    values = np.random.default_rng(0).normal(0.02, 1, 100_000)
    assert is_warned_by_model(1000 * values, values)


@pytest.mark.parametrize("rows", [10, 30, 60, 1000])
def test_rounding_does_not_move_a_mean_beyond_three_deviations(rows: int) -> None:
    rng = np.random.default_rng(0)
    for _ in range(100):
        training = rng.normal(rng.uniform(1e4, 2e4), rng.uniform(1, 2), rows)
        new = np.full(20, training.mean() + rng.choice([-2.9, 2.9]) * training.std())
        assert not is_warned_by_model(new, training)


@pytest.mark.parametrize("faulty_rows", [0, 1000])
def test_honest_site_without_the_exact_totals_is_not_warned(faulty_rows: int) -> None:
    rng = np.random.default_rng(0)
    for draw in DISTRIBUTIONS.values():
        honest = [sums_of(np.tile(draw(rng, 0), 30)), sums_of(draw(rng, 1)[:20])]
        pooled = sum(honest, sums_of(1000 * draw(rng, 2)[:faulty_rows])).pooled_statistics()
        assert not any(is_outlying(*compare_columns(own, pooled, is_included=True)) for own in honest)


def test_hospitals_are_warned_only_if_cholesterol_is_recorded_as_zero() -> None:
    files = sorted((Path(__file__).parents[4] / "bench" / "hospitals").glob("*.csv"))
    tables = [np.genfromtxt(file, delimiter=",", skip_header=1, usecols=range(10)) for file in files]
    assert [warned([table[:, column] for table in tables]) for column in range(10)] == [[]] * 10
    cholesterol = [table[:, 2] for table in tables]
    cholesterol[2:] = map(np.nan_to_num, cholesterol[2:])  # as Long Beach and Switzerland published it
    assert [files[site].stem for site in warned(cholesterol)] == ["switzerland"]


def counts_of(*classes: tuple[int, int]) -> Counts:
    """Each class is given as its correct predictions and its rows. A wrong prediction names the next class."""
    labels = np.repeat(np.arange(len(classes)), [rows for _, rows in classes])
    is_wrong = np.concatenate([np.arange(rows) >= correct for correct, rows in classes])
    logits = np.eye(len(classes))[(labels + is_wrong) % len(classes)]
    return Counts.of_classes(logits, labels, int((~is_wrong).sum()), 1.0)


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (((2, 50), (1, 30)), ((180, 200), (100, 120)), {0, 1}),
        (((45, 50), (1, 30)), ((180, 200), (100, 120)), {1}),
        (((45, 50), (0, 19)), ((180, 200), (100, 120)), set()),
        (((45, 50), (0, 30)), ((180, 200), (19, 19)), set()),
        (((50, 50), (0, 30)), ((900, 900), (10, 100)), set()),
        (((45, 50), (3, 30)), ((180, 200), (100, 120)), set()),
    ],
)
def test_low_recall_needs_enough_rows_and_high_recall_elsewhere(
    own: Sequence[tuple[int, int]], others: Sequence[tuple[int, int]], expected: set[int]
) -> None:
    counts = counts_of(*own)
    assert low_recall_classes(counts, class_totals(counts + counts_of(*others))) == expected


def scored(rng, prevalence, rows, effect):
    labels = (rng.random(rows) < prevalence).astype(np.int64)
    odds = rng.normal(effect * labels, 1)
    return Counts.of_classes(np.stack([0 * odds, odds], axis=1), labels, 0, 1.0)


@pytest.mark.parametrize("prevalence", [0.05, 0.35, 0.5, 0.65, 0.95])
def test_swapped_codes_are_found_at_any_prevalence(prevalence):
    rng = np.random.default_rng(0)
    assert find_inverted_auroc(scored(rng, prevalence, 600, effect=-1)) < 0.35
    assert find_inverted_auroc(scored(rng, prevalence, 600, effect=1)) is None


@pytest.mark.parametrize(("effect", "fails"), [(-1, True), (0, True), (1, False)])
def test_other_sites_tell_a_useless_model_from_swapped_codes_that_dominate_the_events(effect, fails):
    rng = np.random.default_rng(0)
    own = scored(rng, 0.95, 600, effect=-1)
    assert fails_elsewhere(own, own + scored(rng, 0.05, 1200, effect)) == fails


@pytest.mark.parametrize("rows", [0, 1, 10, 50, 1000])
def test_model_without_information_is_no_sign_of_swapped_codes(rows):
    rng = np.random.default_rng(0)
    assert not any(find_inverted_auroc(scored(rng, 0.3, rows, effect=0)) is not None for _ in range(40))
