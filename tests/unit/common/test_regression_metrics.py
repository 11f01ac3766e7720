"""What people are told of a model of amounts follows from means that add up over sites."""

import math

import numpy as np
import pytest

from appliance.aggregation.counts import Counts
from appliance.common.metrics import REGRESSION_MEANS, REGRESSION_METRICS, derive_display_metrics, display_metric_names
from appliance.common.settings import Rounds
from appliance.common.study import InitialModel, Study, find_initial_model_error, find_study_error

ROWS = np.random.default_rng(0)


def counts(label: np.ndarray, said: np.ndarray, mean: float, spread: float) -> Counts:
    """Return one site's counts; all sites know the same mean and spread."""
    label, error = (label - mean) / spread, (label - said) / spread
    rows = np.abs(error), error**2, np.abs(error) < 1, label, label**2, np.full(len(label), math.log(spread))
    means = {name: float(each.mean()) for name, each in zip(REGRESSION_MEANS, rows, strict=True)}
    return Counts.of(len(label), 0, 1.0).with_own(means)


@pytest.mark.parametrize(("offset", "unit"), [(0.0, 1.0), (1e9, 1.0), (-5e12, 1e3), (0.02, 1e-7), (1e14, 1e12)])
def test_two_sites_tell_what_one_with_all_rows_would(offset: float, unit: float) -> None:
    label = offset + unit * ROWS.normal(size=3000)
    said = label + 0.5 * unit * ROWS.normal(size=3000)
    site = [counts(label[part], said[part], offset, unit) for part in (slice(0, 500), slice(500, None))]
    metrics = sum(site[1:], start=site[0]).metrics()
    assert metrics is not None
    assert not metrics.has_accuracy
    assert metrics.own == pytest.approx(
        {
            "R2": 1 - ((label - said) ** 2).mean() / label.var(),
            "absolute error": np.abs(label - said).mean(),
            "RMSE": math.sqrt(((label - said) ** 2).mean()),
            "share in range": (np.abs(label - said) < unit).mean(),
        },
        rel=1e-5,
    )


def test_equal_labels_have_no_variance_to_explain() -> None:
    metrics = counts(np.full(50, 7.0), np.full(50, 6.0), 5.0, 1.0).metrics()
    assert metrics is not None
    assert metrics.own == {"absolute error": 1.0, "RMSE": 1.0, "share in range": 0.0}


def test_whatever_a_site_claims_the_result_is_a_number() -> None:
    for large in (1e15, -1e15):
        assert all(map(math.isfinite, derive_display_metrics(dict.fromkeys(REGRESSION_MEANS, large)).values()))


def test_the_metrics_of_other_tasks_stay_as_they_are() -> None:
    assert derive_display_metrics({"RMSE": 3.0, "label in spreads": 1.0}) == {"RMSE": 3.0, "label in spreads": 1.0}
    assert display_metric_names(["error in euros"]) == ("error in euros",)


@pytest.mark.parametrize("name", REGRESSION_METRICS)
def test_a_study_may_watch_each(name: str) -> None:
    study = Study("costs", rounds=Rounds(watch=name))
    assert not find_study_error(study)
    assert not find_initial_model_error(study, InitialModel("sha256:" + 64 * "0", metrics=REGRESSION_MEANS))
    assert study.rounds.monitored_metric.better == REGRESSION_METRICS[name]
    assert Rounds(watch=name, better="lower").monitored_metric.better == "lower", (
        "a task of one's own may call anything so"
    )
