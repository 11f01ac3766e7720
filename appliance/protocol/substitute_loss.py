"""Recognizes the loss that a site derives from the monitored metric if its program reports no loss."""

import math
from collections.abc import Iterable

from appliance.protocol.metrics import LOSS, MetricSpec
from appliance.protocol.model_metadata import Metrics

_TOLERANCE = 2e-6
"""Sites round their sums to millionths."""


def is_loss_substituted(evaluations: Iterable[Metrics | None], watched: MetricSpec) -> bool:
    """Return whether there are evaluations, and the loss of each only repeats the monitored metric."""
    present = [metrics for metrics in evaluations if metrics is not None]
    return bool(present) and all(_repeats_metric(metrics, watched) for metrics in present)


def _repeats_metric(metrics: Metrics, watched: MetricSpec) -> bool:
    value = watched.get_value(metrics)
    if value is None or watched.name == LOSS.name or metrics.has_accuracy:
        return False

    substitute = -value if watched.better == "higher" else value
    return math.isclose(metrics.loss, substitute, abs_tol=_TOLERANCE)
