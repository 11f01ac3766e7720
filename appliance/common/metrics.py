"""The metrics by which a study's models are compared, and the derivation of regression metrics.

For regression, sites report means over their rows, which can be aggregated across sites. The means are computed on the
standardized target (all sites know its mean and scale), so they keep their precision whatever its magnitude and offset.
R2, MAE and RMSE are derived from the aggregate.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Literal

from msgspec import Struct

from appliance.common.model_metadata import MetricName, Metrics

Better = Literal["higher", "lower"]

KNOWN: dict[MetricName, Better] = {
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
    better: Better

    @property
    def is_share(self) -> bool:
        """Whether this metric ranges from 0 to 1 for every task."""
        return self.name in KNOWN and self != LOSS

    def value_of(self, metrics: Metrics) -> float | None:
        """Return this metric's value; None if it is undefined for the task or for the evaluated samples."""
        if self.name == "accuracy" and not metrics.has_accuracy:
            return None
        value: float | None = getattr(metrics, self.name) if self.name in KNOWN else metrics.own.get(self.name)
        return value

    def gain(self, present: float, former: float) -> float:
        """Return by how much ``current`` is better than ``previous``; negative if it is worse."""
        return present - former if self.better == "higher" else former - present


ACCURACY = MetricSpec("accuracy", "higher")
LOSS = MetricSpec("loss", "lower")


def by_chance(share: float, rows: float) -> float:
    """Return the margin of error of a proportion measured on ``samples`` samples: twice its standard error."""
    return 2 * math.sqrt(max(0.0, share * (1 - share)) / max(1.0, rows))


MEANS: tuple[MetricName, ...] = (
    "absolute error in spreads",
    "squared error in spreads",
    "rows in range",
    "label in spreads",
    "squared label in spreads",
    "logarithm of spread",
)
"""The means that sites report. Exactly this set marks a task as regression. The last one is equal for all rows."""

TOLD: dict[MetricName, Better] = {
    "R2": "higher",
    "absolute error": "lower",
    "RMSE": "lower",
    "share in range": "higher",
}
"""The displayed regression metrics, which ``rounds.watch`` may name. R2 is the fraction of variance explained."""

_MOST = 100.0
"""Bound on the absolute logarithm of the scale. Every float32 is within it, but a site may report any value."""
_LEAST_VARIANCE = 1e-6
"""Relative to the mean square. A smaller variance has too few significant digits."""


def told(metrics: Iterable[MetricName]) -> tuple[MetricName, ...]:
    """Return the display names of a task's custom metrics."""
    names = tuple(metrics)
    return tuple(TOLD) if set(names) == set(MEANS) else names


def measured(means: Mapping[MetricName, float]) -> dict[MetricName, float]:
    """Return a task's custom metrics for display: derived from the means for regression, otherwise unchanged.

    R2 is omitted if the target is constant.
    """
    if means.keys() != set(MEANS):
        return dict(means)
    absolute, squared, inside, label, squares, logarithm = (means[name] for name in MEANS)
    spread, variance = math.exp(min(max(logarithm, -_MOST), _MOST)), squares - label**2
    found = {"R2": 1 - squared / variance} if variance > _LEAST_VARIANCE * squares else {}
    return found | {
        "absolute error": absolute * spread,
        "RMSE": math.sqrt(max(squared, 0.0)) * spread,
        "share in range": inside,
    }
