"""The metrics by which a study's models are compared, and the derivation of regression metrics.

For regression, sites report means over their rows, which can be aggregated across sites. The means are computed on the
standardized target (all sites know its mean and scale), so they keep their precision whatever its magnitude and offset.
R2, MAE and RMSE are derived from the aggregate.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Literal

from msgspec import Struct, structs

from appliance.protocol.model_metadata import MetricName, Metrics

MetricDirection = Literal["higher", "lower"]

BUILTIN_METRICS: dict[MetricName, MetricDirection] = {
    "accuracy": "higher",
    "f1": "higher",
    "auroc": "higher",
    "average_precision": "higher",
    "loss": "lower",
}
"""Metrics available for every classification task. Other tasks have the loss, and possibly an accuracy."""


class MetricSpec(Struct, frozen=True):
    """The name of a metric, and the direction in which it improves.

    Attributes:
        name: a key of ``BUILTIN_METRICS``, or a custom metric of the task.
    """

    name: MetricName
    better: MetricDirection

    @property
    def is_proportion(self) -> bool:
        """Whether this metric ranges from 0 to 1 for every task."""
        return self.name in BUILTIN_METRICS and self != LOSS

    def get_value(self, metrics: Metrics) -> float | None:
        """Return this metric's value; None if it is undefined for the task or for the evaluated samples."""
        if self.name == "accuracy" and not metrics.has_accuracy:
            return None
        value: float | None = (
            getattr(metrics, self.name) if self.name in BUILTIN_METRICS else metrics.own.get(self.name)
        )
        return value

    def improvement(self, current: float, previous: float) -> float:
        """Return by how much ``current`` is better than ``previous``; negative if it is worse."""
        return current - previous if self.better == "higher" else previous - current


ACCURACY = MetricSpec("accuracy", "higher")
LOSS = MetricSpec("loss", "lower")


EXACT_ACCURACY, NO_ACCURACY = "accuracy (exact)", "accuracy (none)"
"""The internal metrics of a study whose sites report metrics by name; it has one of the two, from protocol 2.

The first carries the accuracy, which an integer count would round. The second states that the study has no accuracy.
"""
REPORTED_PROPORTIONS = {"f1": "f1", "auroc": "auroc", "average precision": "average_precision"}
"""The custom metrics that stand for a built-in one in a task without classes, and their fields in ``Metrics``."""
_ZERO_ACCURACY = 1e-15
"""Replaces a reported accuracy of 0, which would mean that the task has none (``Metrics.has_accuracy``)."""


def without_internal_metrics(metrics: Iterable[MetricName]) -> tuple[MetricName, ...]:
    return tuple(name for name in metrics if name not in (EXACT_ACCURACY, NO_ACCURACY))


def with_reported_builtins(metrics: Metrics) -> Metrics:
    """Fill in the built-in metrics of a task without classes from its custom metrics of the same names."""
    own = metrics.own
    proportions = {key: own[name] for name, key in REPORTED_PROPORTIONS.items() if 0 <= own.get(name, -1) <= 1}
    if EXACT_ACCURACY in own:
        proportions["accuracy"] = min(max(own[EXACT_ACCURACY], _ZERO_ACCURACY), 1.0)
    return structs.replace(metrics, own={name: own[name] for name in without_internal_metrics(own)}, **proportions)


def margin_of_error(proportion: float, samples: float) -> float:
    """Return the margin of error of a proportion measured on ``samples`` samples: twice its standard error."""
    return 2 * math.sqrt(max(0.0, proportion * (1 - proportion)) / max(1.0, samples))


REGRESSION_MEANS: tuple[MetricName, ...] = (
    "absolute error in spreads",
    "squared error in spreads",
    "rows in range",
    "label in spreads",
    "squared label in spreads",
    "logarithm of spread",
)
"""The names of the per-sample means that sites report for regression. A task with exactly these metrics is regression.

"Spread" is the target's standard deviation, "label in spreads" the standardized target, and "rows in range" the
coverage of the prediction interval. The last value is the same for all rows, and converts errors to the target's units.
"""

REGRESSION_METRICS: dict[MetricName, MetricDirection] = {
    "R2": "higher",
    "absolute error": "lower",
    "RMSE": "lower",
    "share in range": "higher",
}
"""The displayed regression metrics, which ``rounds.watch`` may name.

R2 is the fraction of variance explained, "absolute error" the MAE, and "share in range" the coverage of the prediction
interval.
"""

_MAX_LOG_SCALE = 100.0
"""Bound on the absolute logarithm of the target's scale. Any float32 scale is within it, but a site may report more."""
_MIN_VARIANCE = 1e-6
"""The smallest target variance for which R2 is computed, relative to the mean square. Below it, rounding dominates."""


def display_metric_names(metrics: Collection[MetricName]) -> tuple[MetricName, ...]:
    """Return the display names of a task's custom metrics."""
    names = tuple(REPORTED_PROPORTIONS.get(name, name) for name in without_internal_metrics(metrics))
    names += tuple(name for name in metrics if name in REPORTED_PROPORTIONS)
    return tuple(REGRESSION_METRICS) if set(names) == set(REGRESSION_MEANS) else names


def derive_display_metrics(means: Mapping[MetricName, float]) -> dict[MetricName, float]:
    """Return a task's custom metrics for display: derived from the means for regression, otherwise unchanged.

    R2 is omitted if the target is constant.
    """
    if means.keys() != set(REGRESSION_MEANS):
        return dict(means)
    absolute_error, squared_error, in_range, target_mean, target_mean_square, log_scale = (
        means[name] for name in REGRESSION_MEANS
    )
    scale, variance = (
        math.exp(min(max(log_scale, -_MAX_LOG_SCALE), _MAX_LOG_SCALE)),
        target_mean_square - target_mean**2,
    )
    r2 = {"R2": 1 - squared_error / variance} if variance > _MIN_VARIANCE * target_mean_square else {}
    return r2 | {
        "absolute error": absolute_error * scale,
        "RMSE": math.sqrt(max(squared_error, 0.0)) * scale,
        "share in range": in_range,
    }
