"""Summary statistics of repeated measurements."""

import math
import statistics
from collections.abc import Sequence

from msgspec import Struct


class SummaryStats(Struct, frozen=True):
    """Mean, standard deviation and range of repeated measurements.

    Attributes:
        deviation: the sample standard deviation (n - 1 in the denominator), or 0 for a single value.
        least, most: the minimum and the maximum.
    """

    count: int
    mean: float
    deviation: float
    least: float
    most: float

    @classmethod
    def from_values(cls, values: Sequence[float]) -> "SummaryStats":
        """Summarize one or more values."""
        deviation = statistics.stdev(values) if len(values) > 1 else 0.0
        return cls(len(values), statistics.fmean(values), deviation, min(values), max(values))


class DurationStats(Struct, frozen=True):
    """Minimum (``least``), quantiles and maximum (``worst``) of durations in seconds. p90 is nearest-rank."""

    least: float
    median: float
    p90: float
    worst: float

    @classmethod
    def from_values(cls, seconds: Sequence[float]) -> "DurationStats":
        """Summarize one or more durations, rounded to 0.01 s."""
        ordered = sorted(seconds)
        p90 = ordered[math.ceil(len(ordered) * 0.9) - 1]
        return cls(*(round(value, 2) for value in (ordered[0], statistics.median(ordered), p90, ordered[-1])))
