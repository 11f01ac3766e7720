"""The metrics by which a study's models are compared, and the derivation of regression metrics.

For regression, sites report means over their rows, which can be aggregated across sites. The means are computed on the
standardized target (all sites know its mean and scale), so they keep their precision whatever its magnitude and offset.
R2, MAE and RMSE are derived from the aggregate.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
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
        match self.name:
            case "accuracy":
                return metrics.accuracy if metrics.has_accuracy else None
            case "f1":
                return metrics.f1
            case "auroc":
                return metrics.auroc
            case "average_precision":
                return metrics.average_precision
            case "loss":
                return metrics.loss
            case _:
                return metrics.own.get(self.name)

    def improvement(self, current: float, previous: float) -> float:
        """Return by how much ``current`` is better than ``previous``; negative if it is worse."""
        if self.better == "higher":
            return current - previous
        return previous - current


ACCURACY = MetricSpec(name="accuracy", better="higher")
AUROC = MetricSpec(name="auroc", better="higher")
LOSS = MetricSpec(name="loss", better="lower")


# From protocol 2, a study whose sites report metrics by name has one of these two internal metrics.
EXACT_ACCURACY = "accuracy (exact)"
"""The internal metric that carries the accuracy, which an integer count would round."""
NO_ACCURACY = "accuracy (none)"
"""The internal metric that states that the study has no accuracy."""

REPORTED_PROPORTIONS = {"f1": "f1", "auroc": "auroc", "average precision": "average_precision"}
"""The custom metrics that stand for a built-in one in a task without classes, and their fields in ``Metrics``."""
_ZERO_ACCURACY = 1e-15
"""Replaces a reported accuracy of 0, which would mean that the task has none (``Metrics.has_accuracy``)."""

_BUILTIN_PATTERNS = {"loss": "loss", "accuracy": "acc(?:uracy)?", "f1": "f1", "auroc": "auroc"}
_SPLIT_PREFIX = r"(?:(?:eval|val|valid|validation|test)[ /-])?"
_EPOCH_SUFFIX = r"(?: epoch)?"
METRIC_ALIASES = {name: _SPLIT_PREFIX + pattern + _EPOCH_SUFFIX for name, pattern in _BUILTIN_PATTERNS.items()}
"""For each built-in metric, the pattern of its other names, such as "val acc" or "eval/loss epoch"."""


def without_internal_metrics(metrics: Iterable[MetricName]) -> tuple[MetricName, ...]:
    return tuple(name for name in metrics if name not in (EXACT_ACCURACY, NO_ACCURACY))


def limit_metrics(names: Collection[MetricName], watch: str, limit: int) -> tuple[MetricName, ...]:
    """Return up to ``limit`` names in their order: the watched one, the built-in ones, and the first others."""
    preferred = {watch, watch.replace("_", " "), *REPORTED_PROPORTIONS}
    ranked = sorted(names, key=lambda name: name not in preferred)
    selected = set(ranked[:limit])
    return tuple(name for name in names if name in selected)


def with_reported_builtins(metrics: Metrics) -> Metrics:
    """Fill in the built-in metrics of a task without classes from its custom metrics of the same names."""
    reported = metrics.own
    proportions = {}
    for name, field in REPORTED_PROPORTIONS.items():
        if name in reported and 0 <= reported[name] <= 1:
            proportions[field] = reported[name]
    if EXACT_ACCURACY in reported:
        proportions["accuracy"] = min(max(reported[EXACT_ACCURACY], _ZERO_ACCURACY), 1.0)

    custom = {name: reported[name] for name in without_internal_metrics(reported)}
    return structs.replace(metrics, own=custom, **proportions)


def margin_of_error(proportion: float, samples: float) -> float:
    """Return the margin of error of a proportion measured on ``samples`` samples: twice its standard error."""
    variance = max(0.0, proportion * (1 - proportion))
    standard_error = math.sqrt(variance / max(1.0, samples))
    return 2 * standard_error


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
    """Return the display names of a task's custom metrics. ``REPORTED_PROPORTIONS`` appear under both their names."""
    names = tuple(REPORTED_PROPORTIONS.get(name, name) for name in without_internal_metrics(metrics))
    names += tuple(name for name in metrics if name in REPORTED_PROPORTIONS)
    if set(names) == set(REGRESSION_MEANS):
        return tuple(REGRESSION_METRICS)
    return names


def derive_display_metrics(means: Mapping[MetricName, float]) -> dict[MetricName, float]:
    """Return a task's custom metrics for display: derived from the means for regression, otherwise unchanged.

    R2 is omitted if the target is constant.
    """
    if means.keys() != set(REGRESSION_MEANS):
        return dict(means)

    squared_error = means["squared error in spreads"]
    target_mean = means["label in spreads"]
    target_mean_square = means["squared label in spreads"]
    variance = target_mean_square - target_mean**2

    log_scale = min(max(means["logarithm of spread"], -_MAX_LOG_SCALE), _MAX_LOG_SCALE)
    scale = math.exp(log_scale)

    derived = {}
    if variance > _MIN_VARIANCE * target_mean_square:
        derived["R2"] = 1 - squared_error / variance
    derived["absolute error"] = means["absolute error in spreads"] * scale
    derived["RMSE"] = math.sqrt(max(squared_error, 0.0)) * scale
    derived["share in range"] = means["rows in range"]
    return derived


def find_reported_metric(watched: MetricSpec, names: Sequence[MetricName]) -> MetricSpec | None:
    """Return the metric by which to judge a program that has reported ``names``; None if no direction is known.

    Without names, the program has submitted statistics. A loss that is not among the names is only a substitute.
    """
    reported = [REPORTED_PROPORTIONS.get(name, name) for name in names]
    for metric in (watched, LOSS, ACCURACY):
        if not names or metric.name in reported or metric.name in names:
            return metric
    return None


def describe_deterioration(metric: MetricSpec, initial: Metrics, last: Metrics) -> str:
    """Return a warning if the last model is worse than the initial one; otherwise an empty string."""
    before = metric.get_value(initial)
    after = metric.get_value(last)
    if before is None or after is None or metric.improvement(after, before) >= 0:
        return ""
    if f"{before:.4g}" == f"{after:.4g}":  # aggregation rounds a model that has not changed
        return ""
    return (
        f"The last model is worse than the initial one: its {metric.name} is {after:.4g} instead of {before:.4g}. If "
        "that metric measures its quality, check the learning rate and the sites' data; otherwise set rounds.watch."
    )
