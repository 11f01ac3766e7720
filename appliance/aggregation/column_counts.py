"""What sites report in the statistics round of a private study: noisy counts on a fixed grid (``column_grid``).

The columns' scales follow from the total alone, so a small site adds its noise, but no estimate of its own.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_grid import CELLS, Distribution, estimate_distribution
from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.serialization import Array
from appliance.aggregation.trees.binning import log
from appliance.aggregation.wide_ring import WORD_BYTES
from appliance.common.errors import RemoteError
from appliance.protocol.study import Study

_INTEGER = np.dtype("<i8")
_MAX_LINEAR_MAGNITUDE = 1e-4
"""Below this, x is closer to log(1 + x) than ``log`` is."""


@dataclass(frozen=True, slots=True, eq=False)
class ColumnCounts:
    """The counts of one site, or the total of several sites. It takes the place of ``ColumnSums``.

    Attributes:
        logarithms: the number of leading columns whose signed logarithms are the next columns. A logarithm is not
            counted, because its distribution follows from its column's.
        variance: the variance of the noise, before ``NOISE_FACTORS``.
        counts: [counted columns, CELLS].
        bounded: noisy sums, which replace the counts of the last column if the study gives its bounds; otherwise zeros.
    """

    logarithms: int
    variance: int
    counts: NDArray[np.int64]
    bounded: ColumnSums

    @classmethod
    def zeros(cls, columns: int, logarithms: int) -> "ColumnCounts":
        """Return the counts of a site that reports nothing."""
        counts = np.zeros((columns - logarithms, CELLS), np.int64)
        return cls(logarithms=logarithms, variance=0, counts=counts, bounded=ColumnSums.zeros(1))

    @property
    def columns(self) -> int:
        return len(self.counts) + self.logarithms

    @property
    def counted_columns(self) -> list[int]:
        """The index in the table of each row of ``counts``."""
        return [*range(self.logarithms), *range(2 * self.logarithms, self.columns)]

    def encode(self) -> bytes:
        integers = np.append(self.variance, self.counts).astype(_INTEGER)
        return integers.tobytes() + self.bounded.encode()

    def word_widths(self) -> list[int]:
        """Return the width of each integer of ``encode``, in 32-bit words."""
        widths = [_INTEGER.itemsize // WORD_BYTES] * (1 + self.counts.size)
        return widths + self.bounded.word_widths()

    def decode_like(self, content: bytes) -> "ColumnCounts":
        """Decode counts for the same columns as this instance has. Raises RemoteError."""
        length = _INTEGER.itemsize * (1 + self.counts.size)
        bounded = self.bounded.decode_like(content[length:])  # also rejects a wrong length
        integers = np.frombuffer(content[:length], _INTEGER)
        if integers[0] < 0:
            raise RemoteError("the noise of the column counts has a negative variance")
        return replace(self, variance=int(integers[0]), counts=integers[1:].reshape(self.counts.shape), bounded=bounded)

    def __add__(self, other: "ColumnCounts") -> "ColumnCounts":
        return replace(
            self,
            variance=self.variance + other.variance,
            counts=self.counts + other.counts,
            bounded=self.bounded + other.bounded,
        )

    def pooled_statistics(self) -> Array:
        """Estimate ``ColumnSums.exact_statistics``. A column whose counts are lost in the noise has no values.

        The noise hides each row, so these statistics need no rounding.
        """
        sigma = math.sqrt(max(self.variance, 1))
        pooled = np.zeros((4, self.columns), np.float32)
        for column, counts in zip(self.counted_columns, self.counts.astype(np.float64), strict=True):
            distribution = estimate_distribution(counts, sigma, is_robust=True)
            missing = max(counts[0], 0.0)
            pooled[:, column] = _statistics(distribution, missing)
            if column < self.logarithms:
                whole = estimate_distribution(counts, sigma, is_robust=False)  # the logarithm keeps a minority usable
                pooled[:, self.logarithms + column] = _statistics(_signed_logarithm(whole), missing)

        if self.bounded != ColumnSums.zeros(1):
            pooled[:, -1:] = self.bounded.exact_statistics()
        return pooled


ColumnReport = ColumnSums | ColumnCounts


def empty_column_report(study: Study, columns: int, *, has_counts: bool) -> ColumnReport:
    """Return what a site without rows reports in a study's statistics round."""
    if not has_counts or not columns:
        return ColumnSums.zeros(columns)
    logarithms = columns // 2 if study.task.has_logarithm_columns else 0
    return ColumnCounts.zeros(columns, logarithms)


def add_column_reports(empty: ColumnReport, reports: Iterable[object]) -> ColumnReport:
    """Return the total of the reports that have the type of ``empty``."""
    if isinstance(empty, ColumnSums):
        return sum((report for report in reports if isinstance(report, ColumnSums)), start=empty)
    return sum((report for report in reports if isinstance(report, ColumnCounts)), start=empty)


def encode_exact_statistics(total: ColumnReport) -> bytes:
    """Return ``ColumnTotals.content`` for the total of a round; empty for noisy counts."""
    if not isinstance(total, ColumnSums):
        return b""
    return total.exact_statistics().astype("<f4").tobytes()


def _statistics(distribution: Distribution, missing: float) -> tuple[float, float, float, float]:
    """Return a column's value count, missing count, mean and standard deviation."""
    count = math.fsum(distribution.rows)
    if not count:
        return 0.0, max(missing, 1.0), 0.0, 0.0  # statistics of all zeros would mean an untrained model

    distinct = np.unique(distribution.values[distribution.rows > 0])
    if len(distinct) == 1:  # a rounding error must not become the scale
        return count, missing, distinct[0], 0.0

    mean = math.fsum(distribution.rows * distribution.values) / count
    deviations = distribution.values - mean
    variance = math.fsum(distribution.rows * deviations * deviations) / count
    return count, missing, mean, math.sqrt(variance)


def _signed_logarithm(distribution: Distribution) -> Distribution:
    magnitudes = np.abs(distribution.values)
    logarithms = np.where(magnitudes < _MAX_LINEAR_MAGNITUDE, magnitudes, log(1 + magnitudes))
    return replace(distribution, values=np.sign(distribution.values) * logarithms)
