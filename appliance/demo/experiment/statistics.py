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
        mean = statistics.fmean(values)
        return cls(count=len(values), mean=mean, deviation=deviation, least=min(values), most=max(values))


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
        median = statistics.median(ordered)
        p90_rank = math.ceil(len(ordered) * 0.9)
        p90 = ordered[p90_rank - 1]
        return cls(least=round(ordered[0], 2), median=round(median, 2), p90=round(p90, 2), worst=round(ordered[-1], 2))
