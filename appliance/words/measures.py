"""The measures by which a study's models are compared."""

import math
from typing import Literal

from msgspec import Struct

from appliance.words.models import MetricName, Metrics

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
