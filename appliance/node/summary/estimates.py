"""The metrics of a summary: their keys, labels and formats."""

import math

from appliance.node.status.formatting import format_metric_value
from appliance.node.summary.intervals import Interval
from appliance.protocol.metrics import BUILTIN_METRICS, MetricSpec
from appliance.sdk.views.summary import CUSTOM_PREFIX, Estimate

OBSERVED_EXPECTED = "observed_expected"
R2 = CUSTOM_PREFIX + "R2"
MAE = CUSTOM_PREFIX + "absolute error"
RMSE = CUSTOM_PREFIX + "RMSE"
COVERAGE = CUSTOM_PREFIX + "share in range"

BUILTIN_LABELS = {
    "auroc": "AUROC",
    "sensitivity": "Sensitivity",
    "specificity": "Specificity",
    OBSERVED_EXPECTED: "Observed/expected",
    "precision": "Precision",
    "accuracy": "Accuracy",
    "f1": "F1",
    "average_precision": "Average precision",
    "calibration_error": "Calibration error",
    "loss": "Loss",
}
REGRESSION_LABELS = {MAE: "Mean absolute error", RMSE: "RMSE", R2: "R2", COVERAGE: "Interval coverage"}

_PERCENTAGES = frozenset({"sensitivity", "specificity", "precision", "accuracy", COVERAGE})
_FRACTIONS = frozenset({"auroc", "f1", "average_precision", "calibration_error"})
_SIGNIFICANT_DIGITS = 4


def build_estimate(
    metric: str, value: float, interval: Interval | None = None, noise_margin: float | None = None
) -> Estimate:
    """Return a metric's value with its interval, or with the margin of its noise, and their texts."""
    if noise_margin:
        spec = MetricSpec(name=metric, better=BUILTIN_METRICS[metric])  # only the accuracy and the loss have noise
        text = format_metric_value(spec, value, {metric: noise_margin})
        return Estimate(value=value, noise_margin=noise_margin, text=text)

    text = _format_number(metric, value)
    unit = " %" if metric in _PERCENTAGES else ""
    if interval is None or not math.isfinite(interval.upper):
        return Estimate(value=value, text=text + unit)

    lower = _format_number(metric, interval.lower)
    upper = _format_number(metric, interval.upper)
    return Estimate(
        value=value,
        lower=interval.lower,
        upper=interval.upper,
        method=interval.method,
        text=text + unit,
        interval_text=f"{lower} to {upper}",
    )


def _format_number(metric: str, value: float) -> str:
    if metric in _PERCENTAGES:
        return f"{100 * value:.1f}"
    if metric in _FRACTIONS:
        return f"{value:.3f}"
    if metric == OBSERVED_EXPECTED and value < 1000:
        return f"{value:.2f}" if value >= 0.1 else f"{value:#.2g}"
    if 1000 <= abs(value) < 1e15:
        return f"{value:,.0f}"
    return f"{value:#.{_SIGNIFICANT_DIGITS}g}".removesuffix(".")
