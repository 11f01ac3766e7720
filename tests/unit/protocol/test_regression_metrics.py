"""Regression metrics are derived from means that can be summed over sites."""

import math

import numpy as np
import pytest

from appliance.aggregation.counts import Counts
from appliance.protocol.metrics import (
    REGRESSION_MEANS,
    REGRESSION_METRICS,
    derive_display_metrics,
    display_metric_names,
)
from appliance.protocol.settings import Rounds
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.study_validation import find_initial_error, find_study_error

RNG = np.random.default_rng(0)


def site_statistics(label: np.ndarray, predicted: np.ndarray, mean: float, std: float) -> Counts:
    """Return one site's evaluation statistics; all sites use the same mean and standard deviation."""
    label, error = (label - mean) / std, (label - predicted) / std
    rows = np.abs(error), error**2, np.abs(error) < 1, label, label**2, np.full(len(label), math.log(std))
    means = {name: float(each.mean()) for name, each in zip(REGRESSION_MEANS, rows, strict=True)}
    return Counts.of(len(label), 0, 1.0).with_own(means)


@pytest.mark.parametrize(("offset", "unit"), [(0.0, 1.0), (1e9, 1.0), (-5e12, 1e3), (0.02, 1e-7), (1e14, 1e12)])
def test_metrics_of_two_sites_match_pooled_rows(offset: float, unit: float) -> None:
    label = offset + unit * RNG.normal(size=3000)
    predicted = label + 0.5 * unit * RNG.normal(size=3000)
    site = [site_statistics(label[part], predicted[part], offset, unit) for part in (slice(0, 500), slice(500, None))]
    metrics = sum(site[1:], start=site[0]).metrics()
    assert metrics is not None
    assert not metrics.has_accuracy
    assert metrics.own == pytest.approx(
        {
            "R2": 1 - ((label - predicted) ** 2).mean() / label.var(),
            "absolute error": np.abs(label - predicted).mean(),
            "RMSE": math.sqrt(((label - predicted) ** 2).mean()),
            "share in range": (np.abs(label - predicted) < unit).mean(),
        },
        rel=1e-5,
    )


def test_r2_is_omitted_for_constant_labels() -> None:
    metrics = site_statistics(np.full(50, 7.0), np.full(50, 6.0), 5.0, 1.0).metrics()
    assert metrics is not None
    assert metrics.own == {"absolute error": 1.0, "RMSE": 1.0, "share in range": 0.0}


def test_metrics_are_finite_for_extreme_reported_means() -> None:
    for large in (1e15, -1e15):
        assert all(map(math.isfinite, derive_display_metrics(dict.fromkeys(REGRESSION_MEANS, large)).values()))


def test_metrics_of_other_tasks_are_unchanged() -> None:
    assert derive_display_metrics({"RMSE": 3.0, "label in spreads": 1.0}) == {"RMSE": 3.0, "label in spreads": 1.0}
    assert display_metric_names(["error in euros"]) == ("error in euros",)


@pytest.mark.parametrize("name", REGRESSION_METRICS)
def test_study_can_monitor_each_regression_metric(name: str) -> None:
    study = Study("costs", rounds=Rounds(watch=name))
    assert not find_study_error(study)
    assert not find_initial_error(study, InitialModel("sha256:" + 64 * "0", metrics=REGRESSION_MEANS))
    assert study.rounds.monitored_metric.better == REGRESSION_METRICS[name]
    assert Rounds(watch=name, better="lower").monitored_metric.better == "lower", (
        "a custom task may use the same name for another metric"
    )
