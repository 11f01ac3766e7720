"""Summary statistics of repeated measurements."""

import math
import statistics
from collections import Counter
from collections.abc import Sequence

from msgspec import Struct

MAX_BAR_WIDTH = 50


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
    """Minimum (``least``), quantiles and maximum (``worst``) of durations in seconds. p90 and p99 are nearest-rank."""

    least: float
    median: float
    p90: float
    p99: float
    worst: float

    @classmethod
    def from_values(cls, seconds: Sequence[float]) -> "DurationStats":
        """Summarize one or more durations, rounded to 0.01 s."""
        ordered = sorted(seconds)

        def quantile(fraction: float) -> float:
            return round(ordered[math.ceil(len(ordered) * fraction) - 1], 2)

        return cls(
            round(ordered[0], 2),
            round(statistics.median(ordered), 2),
            quantile(0.9),
            quantile(0.99),
            round(ordered[-1], 2),
        )


def text_histogram(seconds: Sequence[float], bin_width: float) -> list[str]:
    """Return a text histogram with one line per bin, from the first to the last non-empty bin."""
    counts = Counter(int(second / bin_width) for second in seconds)
    scale = min(1.0, MAX_BAR_WIDTH / max(counts.values()))

    def line(index: int) -> str:
        bar = "#" * round(counts[index] * scale)
        return f"{index * bin_width:6.2f} to {(index + 1) * bin_width:5.2f} {counts[index]:4} {bar}".rstrip()

    return [line(index) for index in range(min(counts), max(counts) + 1)]
