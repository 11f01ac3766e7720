"""A site's or a group's estimates equal those of its rows, and their intervals cover 95 %."""

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.special import expit
from scipy.stats import binomtest

from appliance.aggregation.counts import Counts
from appliance.aggregation.site_reports import build_report
from appliance.node.summary.confusion import find_confusion
from appliance.node.summary.intervals import absolute_error_interval, hanley_mcneil_error, proportion_interval
from appliance.node.summary.performance import build_performance
from appliance.node.summary.site_groups import SiteGroup
from appliance.node.summary.suppression import plan_suppression
from appliance.protocol.model_metadata import MAX_SAMPLES, Metrics, Norms, ScoreStatistics
from bench.intervals import count, coverage, delong, draw


def report(log_odds, is_event, *, with_calibration=True):
    return build_report(1, count(log_odds, is_event), Norms(), with_calibration=with_calibration).metrics


def performance(metrics, outcome="binary"):
    return build_performance("all", metrics, outcome, role="internal", sites=[])


def group_of(rows_by_site, sites):
    reports = {site: report(*rows) for site, rows in rows_by_site.items()}
    total = sum((count(*rows) for rows in rows_by_site.values()), Counts.none(classes=2))
    return SiteGroup(sites=sites, reports=reports, pooled=total.metrics(by_class=True))


@pytest.mark.slow
def test_intervals_cover_93_to_97_percent():
    for metric, percent in coverage(rows=800, prevalence=0.3, runs=4000).items():
        assert 93 <= percent <= 97, metric


def test_interval_of_the_mean_absolute_error_covers_93_to_97_percent():
    errors = np.abs(np.random.default_rng(0).laplace(size=(3000, 300)))  # their mean is 1
    intervals = [absolute_error_interval(row.mean(), np.sqrt((row**2).mean()), len(row)) for row in errors]
    assert 0.93 <= np.mean([lower <= 1 <= upper for lower, upper, _ in intervals]) <= 0.97


@pytest.mark.parametrize(("successes", "trials"), [(0, 102), (81, 263), (10, 10), (1, 1)])
def test_proportion_interval_equals_scipys(successes, trials):
    expected = binomtest(successes, trials).proportion_ci(method="wilson")
    assert proportion_interval(successes / trials, trials)[:2] == pytest.approx(tuple(expected))


def test_hanley_mcneil_error_equals_the_papers_example():
    assert hanley_mcneil_error(0.893, events=51, non_events=58) == pytest.approx(0.032, abs=0.001)


@pytest.mark.parametrize("seed", range(60))
def test_site_report_of_release_0_4_determines_its_events(seed):
    rng = np.random.default_rng(seed)
    log_odds, is_event = draw(rng, int(rng.integers(20, 200)), rng.uniform(0.1, 0.9))
    log_odds += rng.choice([-20, 0, 0, 20])
    confusion = find_confusion(report(log_odds, is_event, with_calibration=False))

    if min(is_event.sum(), (~is_event).sum()) < 10:
        assert confusion is None
    else:
        assert (confusion.events, confusion.true_positives) == (is_event.sum(), (is_event & (log_odds > 0)).sum())


def test_model_that_finds_no_event_has_a_sensitivity_of_zero_with_an_interval():
    is_event = np.arange(800) < 102
    result = performance(report(np.linspace(-1, -3, 800), is_event))
    sensitivity = result.estimates["sensitivity"]

    assert (result.events, sensitivity.value, sensitivity.lower) == (102, 0, 0)
    assert sensitivity.upper == pytest.approx(0.0363, abs=1e-4)
    assert "precision" not in result.estimates
    assert result.estimates["auroc"].lower is None  # perfect separation has no standard error


def test_group_has_the_counts_of_its_rows_although_one_site_withholds_its_own():
    rng = np.random.default_rng(1)
    rows = {"a": draw(rng, 900, 0.3), "b": draw(rng, 400, 0.2), "small": draw(rng, 25, 0.1), "x": draw(rng, 800, 0.1)}
    group = group_of(rows, ["a", "b", "small"])
    result = performance(group.metrics("binary"))
    log_odds, is_event = np.concatenate([rows[site] for site in group.sites], axis=1)
    is_event = is_event.astype(bool)

    assert group.reports["small"].auroc is None
    assert (result.rows, result.events) == (1325, is_event.sum())
    assert result.estimates["sensitivity"].value == pytest.approx((log_odds[is_event] > 0).mean())
    assert result.estimates["accuracy"].value == pytest.approx(((log_odds > 0) == is_event).mean())
    assert result.estimates["observed_expected"].value == pytest.approx(is_event.mean() / expit(log_odds).mean(), 1e-3)

    weights = [rows[site][1].sum() for site in "ab"]
    aurocs = [delong(*rows[site])[0] for site in "ab"]
    assert group.site_adjusted_auroc().value == pytest.approx(np.average(aurocs, weights=weights), abs=1e-3)
    assert sum(point.rows for point in group.calibration()) == 1300


def test_group_of_small_sites_withholds_its_few_events():
    rng = np.random.default_rng(2)
    few = rng.normal(size=40), np.arange(40) < 3
    group = group_of({"a": few, "b": few, "x": draw(rng, 800, 0.2)}, ["a", "b"])

    assert performance(group.metrics("binary")).events is None
    assert group.site_adjusted_auroc() is None
    assert group.calibration() == []


@pytest.mark.parametrize(
    ("events", "sites", "roles", "hides_total"),
    [
        ({"a": 40, "b": 20, "c": 15, "x": 12}, "", [], False),
        ({"a": 40, "b": 20, "c": 3, "x": 12}, "bc", [], False),
        ({"a": 40, "b": 20, "c": 97, "x": 12}, "bc", [], False),
        ({"a": 40, "b": 4, "c": 3, "x": 12}, "abc", [], False),
        ({"a": 40, "b": 6, "c": 6, "x": 12}, "bc", [], False),
        ({"a": 40, "b": 20, "c": 15, "x": 3}, "x", ["external"], True),
        ({"a": 5, "x": 40}, "a", ["internal"], True),
        ({"a": 40, "b": 20, "c": 6, "x": 6}, "bcx", ["external"], True),
        ({"a": 3, "b": 3, "c": 3}, "abc", ["internal"], False),
        ({"x": 5}, "x", ["external"], True),
        ({"x": 15}, "", [], False),
    ],
)
def test_suppression_leaves_no_small_count_to_subtraction(events, sites, roles, hides_total):
    rng = np.random.default_rng(3)
    group = group_of({site: (rng.normal(size=100), np.arange(100) < n) for site, n in events.items()}, "")
    site_roles = {site: "external" if site == "x" else "internal" for site in events}

    plan = plan_suppression(group.reports, group.pooled, site_roles)
    assert (plan.sites, plan.roles, plan.hides_total) == (set(sites), set(roles), hides_total)


def test_group_has_only_the_custom_metrics_that_are_means_over_all_rows():
    def site(rows, dice, recall):
        return Metrics(accuracy=0.0, loss=1.0, samples=rows, own={"dice": dice, "recall": recall})

    reports = {"a": site(10, 0.9, 0.9), "b": site(30, 0.5, 0.5), "x": site(60, 0.1, 0.1)}
    group = SiteGroup(sites=["a", "b"], reports=reports, pooled=site(100, 0.3, 0.7))
    assert group.metrics("other").own == {"dice": pytest.approx(0.6)}


def test_regression_group_pools_squared_errors_and_has_no_r2():
    def site(rows, mae, rmse):
        return Metrics(accuracy=0.0, loss=1.0, samples=rows, own={"absolute error": mae, "RMSE": rmse, "R2": 0.5})

    reports = {"a": site(100, 2.0, 3.0), "b": site(100, 3.0, 4.0), "x": site(200, 4.5, 5.0)}
    group = SiteGroup(sites=["a", "b"], reports=reports, pooled=site(400, 3.5, 4.33))
    assert group.metrics("regression").own == pytest.approx({"absolute error": 2.5, "RMSE": 12.5**0.5})


FRACTIONS = st.sampled_from([0.0, 5e-324, 0.25, 0.5, 1.0])
SUMS = st.sampled_from([0.0, 5e-324, 1e-5, 3.0, float(MAX_SAMPLES)])
NUMBERS = st.sampled_from([-1.7e308, -1.0, 0.0, 5e-324, 0.5, 1.7e308])
HOSTILE_METRICS = st.builds(
    Metrics,
    accuracy=FRACTIONS,
    loss=NUMBERS,
    samples=st.sampled_from([1, 4, 100, MAX_SAMPLES]),
    f1=FRACTIONS,
    auroc=st.none() | FRACTIONS,
    usual=FRACTIONS,
    sensitivity=FRACTIONS,
    specificity=FRACTIONS,
    own=st.fixed_dictionaries({"absolute error": NUMBERS, "RMSE": NUMBERS, "share in range": NUMBERS}),
    scores=st.builds(
        ScoreStatistics, auroc_error=FRACTIONS, expected=SUMS, expected_squares=SUMS, expected_at_events=SUMS
    ),
)


@pytest.mark.slow
@given(st.lists(HOSTILE_METRICS, min_size=4, max_size=4), st.sampled_from(["binary", "regression", "other"]))
def test_any_reports_give_finite_estimates(reported, outcome):
    pooled, *sites = reported
    group = SiteGroup(sites=["a", "b"], reports=dict(zip("abx", sites, strict=True)), pooled=pooled)
    results = [performance(metrics, outcome) for metrics in (*reported, group.metrics(outcome))]

    for result in results:
        assert msgspec.json.decode(msgspec.json.encode(result), type=type(result)) == result
    group.site_adjusted_auroc()


def test_group_has_wide_bins_if_much_of_it_is_at_sites_with_few_events():
    rng = np.random.default_rng(0)
    rows = {site: draw(rng, 80, 0.25) for site in "abc"} | {site: draw(rng, 1500, 0.25) for site in "xy"}

    assert group_of(rows, ["a", "b", "c"]).has_wide_bins()
    assert not group_of(rows, ["a", "x", "y"]).has_wide_bins()
    assert performance(report(*rows["a"])).has_wide_bins
    assert not performance(group_of(rows, ["a", "b"]).pooled).has_wide_bins


@pytest.mark.parametrize("levels", [[0.0], [-1.0, 1.0]])
def test_model_with_few_different_predictions_has_no_wide_bins(levels):
    result = performance(report(np.repeat(levels, 200), np.arange(200 * len(levels)) % 3 == 0))

    assert len(result.calibration) == len(levels)
    assert not result.has_wide_bins
