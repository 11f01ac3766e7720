"""95 % confidence intervals from sums over independent rows."""

import math
from statistics import NormalDist
from typing import NamedTuple

from appliance.protocol.model_metadata import ScoreStatistics

_Z = NormalDist().inv_cdf(0.975)
_MAX_LOG_ERROR = 10.0
"""A wider interval says nothing, and could overflow."""


class Interval(NamedTuple):
    lower: float
    upper: float
    method: str


def proportion_interval(proportion: float, trials: int) -> Interval:
    """Return the score interval of a proportion (Wilson 1927). ``trials`` must be positive."""
    correction = _Z**2 / trials
    centre = (proportion + correction / 2) / (1 + correction)
    variance = proportion * (1 - proportion) / trials + correction / (4 * trials)
    margin = _Z * math.sqrt(variance) / (1 + correction)

    # Rounding must not move a bound past a proportion of 0 or 1.
    lower = min(max(centre - margin, 0.0), proportion)
    upper = max(min(centre + margin, 1.0), proportion)
    return Interval(lower=lower, upper=upper, method="Wilson")


def auroc_interval(auroc: float, error: float, method: str) -> Interval | None:
    """Return the normal interval of an AUROC; None if the standard error is 0, as with perfect separation."""
    if error <= 0:
        return None
    lower = max(auroc - _Z * error, 0.0)
    upper = min(auroc + _Z * error, 1.0)
    return Interval(lower=lower, upper=upper, method=method)


def hanley_mcneil_error(auroc: float, events: int, non_events: int) -> float:
    """Approximate the standard error of an AUROC from the class sizes (Hanley and McNeil 1982)."""
    two_events = auroc / (2 - auroc)
    two_non_events = 2 * auroc**2 / (1 + auroc)

    variance = auroc * (1 - auroc)
    variance += (events - 1) * (two_events - auroc**2)
    variance += (non_events - 1) * (two_non_events - auroc**2)
    return math.sqrt(max(variance, 0.0) / (events * non_events))


def observed_expected_interval(events: int, scores: ScoreStatistics) -> Interval | None:
    """Return the interval of the ratio of observed to expected events, both of which must be positive.

    Both sums vary with the sample of rows, and are correlated. The delta method allows for that.
    """
    ratio = events / scores.expected
    squared_residuals = events - 2 * ratio * scores.expected_at_events + ratio**2 * scores.expected_squares
    return _log_interval(ratio, math.sqrt(max(squared_residuals, 0.0)) / events)


def absolute_error_interval(mae: float, rmse: float, rows: int) -> Interval | None:
    """Return the interval of the mean absolute error. The mean square of the absolute errors is the square of RMSE."""
    if rows <= 1 or not 0 < mae < rmse:
        return None
    ratio = rmse / mae
    relative_variance = ratio * ratio - 1
    return _log_interval(mae, math.sqrt(relative_variance / (rows - 1)))


def _log_interval(value: float, log_error: float) -> Interval | None:
    """Return the normal interval of a positive value on the log scale, given the standard error of its logarithm."""
    if not 0 < log_error < _MAX_LOG_ERROR:
        return None
    factor = math.exp(_Z * log_error)
    return Interval(lower=value / factor, upper=value * factor, method="delta method")
