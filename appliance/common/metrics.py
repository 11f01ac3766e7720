"""Metrics of models that predict amounts: means over rows, which add up over sites, and what people see of them.

The means count from the label's mean, in units of its spread; all sites know both. So they keep their digits, however
large the amounts are, and however far from 0.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Literal

from msgspec import Struct

from appliance.common.model_metadata import MetricName, Metrics

# The measures by which a study's models are compared.


Better = Literal["higher", "lower"]

KNOWN: dict[MetricName, Better] = {
    "accuracy": "higher",
    "f1": "higher",
    "auroc": "higher",
    "average_precision": "higher",
    "loss": "lower",
}
"""What the cluster can compute for every classification; for other tasks it knows the loss, and maybe an accuracy."""


class MetricSpec(Struct, frozen=True):
    """One number of a model's metrics.

    Attributes:
        name: one of ``KNOWN``, or a metric of the task's own.
    """

    name: MetricName
    better: Better

    @property
    def is_share(self) -> bool:
        """Whether this measure goes from 0 to 1 for every task."""
        return self.name in KNOWN and self != LOSS

    def value_of(self, metrics: Metrics) -> float | None:
        """Return this measure's value; None if the task or the judged rows have none."""
        if self.name == "accuracy" and not metrics.has_accuracy:
            return None
        value: float | None = getattr(metrics, self.name) if self.name in KNOWN else metrics.own.get(self.name)
        return value

    def gain(self, present: float, former: float) -> float:
        """Return by how much one value is better than another."""
        return present - former if self.better == "higher" else former - present


ACCURACY = MetricSpec("accuracy", "higher")
LOSS = MetricSpec("loss", "lower")


def by_chance(share: float, rows: float) -> float:
    """Return how far a share of so many rows may be from the truth by chance: twice its standard error."""
    return 2 * math.sqrt(max(0.0, share * (1 - share)) / max(1.0, rows))


MEANS: tuple[MetricName, ...] = (
    "absolute error in spreads",
    "squared error in spreads",
    "rows in range",
    "label in spreads",
    "squared label in spreads",
    "logarithm of spread",
)
"""The metrics that sites send. A task with exactly these learns amounts. The last one is the same for each row."""

TOLD: dict[MetricName, Better] = {
    "R2": "higher",
    "absolute error": "lower",
    "RMSE": "lower",
    "share in range": "higher",
}
"""What people see, and ``rounds.watch`` may name: R2 is the share of the label's variance that the model explains."""

_MOST = 100.0
"""The largest logarithm of a spread, either way. That of any float32 is smaller, but a site may claim anything."""
_LEAST_VARIANCE = 1e-6
"""As a share of the mean square. A smaller variance has too few exact digits."""


def told(metrics: Iterable[MetricName]) -> tuple[MetricName, ...]:
    """Return the names under which people see a task's metrics."""
    names = tuple(metrics)
    return tuple(TOLD) if set(names) == set(MEANS) else names


def measured(means: Mapping[MetricName, float]) -> dict[MetricName, float]:
    """Return a task's own metrics as people see them: for amounts, calculated from the means; else unchanged.

    R2 is left out if all labels are equal.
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
