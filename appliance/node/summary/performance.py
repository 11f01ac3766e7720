"""Derives the estimates and the calibration plot of a site, or of a sum of sites, from its metrics."""

from collections.abc import Iterator, Sequence
from typing import Literal

from msgspec import UNSET

from appliance.aggregation.score_statistics import merge_small_bins
from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.node.status.revision_history import evaluating_revision
from appliance.node.summary.confusion import Confusion, find_confusion
from appliance.node.summary.estimates import (
    COVERAGE,
    MAE,
    OBSERVED_EXPECTED,
    RMSE,
    build_estimate,
)
from appliance.node.summary.intervals import (
    Interval,
    absolute_error_interval,
    auroc_interval,
    hanley_mcneil_error,
    observed_expected_interval,
    proportion_interval,
)
from appliance.protocol.metric_noise import Margins
from appliance.protocol.metrics import REGRESSION_MEANS, REPORTED_PROPORTIONS
from appliance.protocol.model_metadata import Metrics, ScoreStatistics
from appliance.sdk.views.summary import CUSTOM_PREFIX, CalibrationPoint, Estimate, Performance, Role

Outcome = Literal["binary", "classes", "regression", "other"]
"""What a study's statistics count. ``other`` is a task that reports only means, or any task with noisy metrics."""

DELONG = "DeLong"
HANLEY_MCNEIL = "Hanley-McNeil"
_MIN_PLOTTED_BINS = 4
_MAX_VARIANCE_WITHIN_BINS = 0.2
"""As a fraction of the predictions' variance. Quartiles of normal predictions have 0.14, and two halves have 0.36."""
_NEGLIGIBLE_VARIANCE = 1e-6
_MIN_EXPECTED_EVENTS = 1e-6
"""A model that expects fewer events has no useful ratio of observed to expected events."""


def find_outcome(state: StudyState) -> Outcome:
    """Return the outcome of the best model's metrics. An amendment can change the names of a script's metrics."""
    best = state.lineage.tracker.best
    initial = state.initial if best is None else evaluating_revision(state, best.version).initial
    if initial.classes == 2 and not initial.is_multi_label:
        return "binary"
    if initial.classes:
        return "classes"
    if set(initial.metrics) == set(REGRESSION_MEANS):
        return "regression"
    return "other"


def build_performance(
    name: str,
    metrics: Metrics,
    outcome: Outcome,
    *,
    role: Role,
    sites: Sequence[NodeName],
    margins: Margins | None = None,
    rows_per_person: int = 0,
) -> Performance:
    """Return the results of these sites.

    Args:
        margins: those of the noise of differential privacy.
        rows_per_person: that of ``DataHistory``, for the pooled metrics. A site makes its own bins large enough.
    """
    estimates = _point_estimates(metrics, outcome, margins or {})
    has_classes = outcome in ("binary", "classes")
    if has_classes and metrics.samples:
        estimates["accuracy"] = _proportion("accuracy", metrics.accuracy, metrics.samples)
    if outcome == "regression" and metrics.samples:
        estimates.update(_regression_estimates(estimates, metrics.samples))

    confusion = find_confusion(metrics) if outcome == "binary" else None
    calibration = []
    has_wide_bins = False
    if confusion is not None:
        estimates.update(_binary_estimates(metrics, confusion))
        if metrics.scores is not UNSET:
            calibration = calibration_points(metrics.scores, rows_per_person)
            has_wide_bins = are_bins_wide(calibration, metrics.scores)

    rows_text = f"{metrics.samples:,}"
    if margins:
        rows_text = f"about {rows_text}"
    return Performance(
        name=name,
        role=role,
        sites=list(sites),
        rows=metrics.samples,
        events=None if confusion is None else confusion.events,
        rows_text=rows_text,
        estimates=estimates,
        calibration=calibration,
        has_wide_bins=has_wide_bins,
    )


def _point_estimates(metrics: Metrics, outcome: Outcome, margins: Margins) -> dict[str, Estimate]:
    """Return every metric that has a value, without an interval."""
    values = {
        "accuracy": metrics.accuracy if metrics.has_accuracy else None,
        "auroc": metrics.auroc,
        "average_precision": metrics.average_precision,
        "f1": metrics.f1,
        "calibration_error": metrics.calibration_error,
        "loss": metrics.loss,
    }
    for name, value in metrics.own.items():
        builtin = REPORTED_PROPORTIONS.get(name)
        repeats_builtin = outcome == "other" and builtin is not None and values[builtin] == value
        if not repeats_builtin:
            values[CUSTOM_PREFIX + name] = value

    estimates = {}
    for metric, defined in values.items():
        if defined is not None:
            estimates[metric] = build_estimate(metric, defined, noise_margin=margins.get(metric))
    return estimates


def _proportion(metric: str, value: float, trials: int) -> Estimate:
    return build_estimate(metric, value, proportion_interval(value, trials))


def _regression_estimates(estimates: dict[str, Estimate], rows: int) -> Iterator[tuple[str, Estimate]]:
    if MAE in estimates and RMSE in estimates:
        mae = estimates[MAE].value
        interval = absolute_error_interval(mae, estimates[RMSE].value, rows)
        yield MAE, build_estimate(MAE, mae, interval)
    if COVERAGE in estimates and 0 <= estimates[COVERAGE].value <= 1:
        yield COVERAGE, _proportion(COVERAGE, estimates[COVERAGE].value, rows)


def _binary_estimates(metrics: Metrics, confusion: Confusion) -> Iterator[tuple[str, Estimate]]:
    rates = {
        "sensitivity": (confusion.true_positives, confusion.events),
        "specificity": (confusion.true_negatives, confusion.non_events),
        "precision": (confusion.true_positives, confusion.predicted_events),
    }
    for metric, (successes, trials) in rates.items():
        if trials:
            yield metric, _proportion(metric, successes / trials, trials)

    if metrics.auroc is not None:
        yield "auroc", build_estimate("auroc", metrics.auroc, _find_auroc_interval(metrics, confusion))

    scores = metrics.scores
    if scores is not UNSET and confusion.events and scores.expected >= _MIN_EXPECTED_EVENTS:
        ratio = confusion.events / scores.expected
        interval = observed_expected_interval(confusion.events, scores)
        yield OBSERVED_EXPECTED, build_estimate(OBSERVED_EXPECTED, ratio, interval)


def _find_auroc_interval(metrics: Metrics, confusion: Confusion) -> Interval | None:
    if metrics.auroc is None or min(confusion.events, confusion.non_events) <= 1:
        return None
    error, method = auroc_error(metrics.auroc, metrics, confusion)
    return auroc_interval(metrics.auroc, error, method)


def auroc_error(auroc: float, metrics: Metrics, confusion: Confusion) -> tuple[float, str]:
    """Return the standard error of an AUROC, and the name of its method. Both classes must have rows."""
    if metrics.scores is not UNSET:
        return metrics.scores.auroc_error, DELONG
    return hanley_mcneil_error(auroc, confusion.events, confusion.non_events), HANLEY_MCNEIL


def calibration_points(scores: ScoreStatistics, rows_per_person: int = 0) -> list[CalibrationPoint]:
    scores = merge_small_bins(scores, rows_per_person)
    bins = zip(scores.bin_samples, scores.bin_events, scores.bin_predicted, strict=True)
    return [calibration_point(rows, events, predicted) for rows, events, predicted in bins]


def are_bins_wide(points: Sequence[CalibrationPoint], scores: ScoreStatistics) -> bool:
    """Return whether a few bins mix very different predictions, whose errors cancel out within each bin.

    A few bins do suffice for a model that has only a few different predictions.
    """
    if not points or len(points) >= _MIN_PLOTTED_BINS:
        return False

    rows = sum(point.rows for point in points)
    variance = scores.expected_squares / rows - (scores.expected / rows) ** 2
    squares_of_means = sum(point.rows * point.predicted**2 for point in points)
    variance_within_bins = (scores.expected_squares - squares_of_means) / rows
    return variance_within_bins > max(_MAX_VARIANCE_WITHIN_BINS * variance, _NEGLIGIBLE_VARIANCE)


def calibration_point(rows: int, events: int, predicted: float) -> CalibrationPoint:
    observed = events / rows
    interval = proportion_interval(observed, rows)
    return CalibrationPoint(
        rows=rows, events=events, predicted=predicted, observed=observed, lower=interval.lower, upper=interval.upper
    )
