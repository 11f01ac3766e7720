"""Compares a column at one site with the other sites', whose statistics are the total minus its own."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from appliance.aggregation.column_statistics import MIN_ROWS, ColumnSums
from appliance.aggregation.serialization import Array

MAX_Z_SCORE = 3.0
_WIDE_SPREAD_RATIO = 10.0
_SCALE_RATIO = 100.0
_MAJORITY_Z_SCORE, _HEAVY_TAIL_Z_SCORE = 2.0, 1.2
"""By Cantelli's inequality, at least 80 % or 59 % of the other sites' values then exceed this site's mean."""
_VARIATION_TOLERANCE, _MAX_VARIATION = 1.15, 1.2
"""A unit does not change the coefficient of variation. A larger one than this is too noisy to compare."""
_FLOAT32_EPSILON = 2.0**-23


@dataclass(frozen=True, slots=True)
class ColumnComparison:
    """One column's mean and standard deviation at this site and at the other sites.

    Attributes:
        other_std: an upper bound, which includes the rounding error of the pooled statistics.
        distance: a lower bound on the distance between the means.
        is_binary: whether this site's values are 0 or 1.
    """

    mean: float
    std: float
    other_mean: float
    other_std: float
    distance: float
    is_binary: bool

    @property
    def is_shifted(self) -> bool:
        """Whether the means are more than three standard deviations apart.

        The larger of the two deviations counts, unless this site's is so wide that it is itself the symptom. That is
        normal for an indicator, and for an event that occurs only here.
        """
        is_wide = not self.is_binary and self.other_mean != 0 and self.std > _WIDE_SPREAD_RATIO * self.other_std
        return self.distance > MAX_Z_SCORE * (self.other_std if is_wide else max(self.std, self.other_std))


def compare_columns(own: ColumnSums, pooled: Array, *, is_included: bool) -> list[ColumnComparison | None]:
    """Compare each column with the other sites'; None for a column with too few values on either side.

    Args:
        pooled: the model's ``ColumnSums.pooled_statistics``.
        is_included: whether ``own`` is part of them.
    """
    return [
        compare_column(statistics, total, is_included=is_included, is_binary=sums[2] == sums[3])
        for sums, statistics, total in zip(own.columns, own.statistics(), pooled.T.tolist(), strict=True)
    ]


def compare_column(
    own: Sequence[float], pooled: Sequence[float], *, is_included: bool, is_binary: bool
) -> ColumnComparison | None:
    """Like ``compare_columns``, for one column's ``ColumnSums.statistics``."""
    (count, _, mean, std), (total, _, pooled_mean, pooled_std) = own, pooled
    removed = count if is_included else 0
    others = total - removed
    if count < MIN_ROWS or others < MIN_ROWS or not all(map(math.isfinite, pooled)):
        return None
    leverage, offset = total / others, mean - pooled_mean
    relative_error = _FLOAT32_EPSILON * leverage
    mean_error = relative_error * (abs(pooled_mean) + leverage * abs(offset))
    within, between = leverage * pooled_std**2, removed / others * leverage * offset**2
    variance = within - removed / others * std**2 - between
    variance_error = 2 * relative_error * (within + between) + 2 * leverage * abs(offset) * mean_error
    if variance < -variance_error:  # the total can't contain these sums
        return compare_column(own, pooled, is_included=False, is_binary=is_binary)
    other_mean = pooled_mean - removed / others * offset
    distance = max(abs(mean - other_mean) - mean_error, 0.0)
    other_mean = other_mean if abs(other_mean) > mean_error else 0.0
    return ColumnComparison(mean, std, other_mean, math.sqrt(variance + variance_error), distance, is_binary)


def is_outlying(values: ColumnComparison, logarithms: ColumnComparison | None = None) -> bool:
    """Return whether a column stands apart at this site, given its values and, if known, their logarithms."""
    views = [values] if logarithms is None or (values.is_binary and values.std) else [values, logarithms]
    if any(view.is_shifted for view in views):
        return True
    # A skewed column in too large a unit is near 0, which is within three standard deviations of the others' mean.
    magnitude = math.hypot(values.mean, values.std)
    if values.is_binary or not values.mean or abs(values.other_mean) < _SCALE_RATIO * magnitude:
        return False
    # One other site with too small a unit also inflates that mean, but it inflates their deviation even more.
    variation, other_variation = values.std / abs(values.mean), values.other_std / abs(values.other_mean)
    is_similar = other_variation < _VARIATION_TOLERANCE * min(variation, _MAX_VARIATION)
    z_score = _HEAVY_TAIL_Z_SCORE if variation > _MAX_VARIATION else _MAJORITY_Z_SCORE
    return is_similar or any(view.distance > z_score * view.other_std for view in views)
