"""Reduces metrics to the values that the console plots."""

from msgspec import Struct

from appliance.protocol.metric_noise import Margins
from appliance.protocol.model_metadata import MetricName, Metrics

ScalarMetrics = dict[str, float | dict[MetricName, float]]


class SitePoint(Struct, frozen=True, omit_defaults=True):
    """One site's metrics for a version, in the form of ``CurvePoint``."""

    metrics: ScalarMetrics
    margins: dict[MetricName, float] = {}


def site_point(metrics: Metrics, margins: Margins) -> SitePoint:
    return SitePoint(metrics=scalar_metrics(metrics), margins=rounded_values(margins))


def scalar_metrics(metrics: Metrics) -> ScalarMetrics:
    built_in = {
        "accuracy": metrics.accuracy if metrics.has_accuracy else None,
        "loss": metrics.loss,
        "f1": metrics.f1,
        "auroc": metrics.auroc,
        "average_precision": metrics.average_precision,
        "calibration_error": metrics.calibration_error,
        "sensitivity": metrics.sensitivity,
        "specificity": metrics.specificity,
    }

    scalars: ScalarMetrics = {}
    for name, value in built_in.items():
        if isinstance(value, int | float):  # an undefined metric is None or UNSET
            scalars[name] = _rounded(value)
    if metrics.own:
        scalars["own"] = rounded_values(metrics.own)
    return scalars


def rounded_values(values: dict[MetricName, float]) -> dict[MetricName, float]:
    return {name: _rounded(value) for name, value in values.items()}


def _rounded(value: float) -> float:
    return float(f"{value:.6g}")
