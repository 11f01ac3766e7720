"""Compares a column at one site with the same column at the other sites.

The other sites' statistics are the pooled total minus this site's part.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.serialization import Array
from appliance.common.small_counts import MIN_ROWS

MAX_Z_SCORE = 3.0
_WIDE_SPREAD_RATIO = 10.0
_SCALE_RATIO = 100.0
_MAJORITY_Z_SCORE = 2.0
"""At this z-score, at least 80 % of the other sites' values exceed this site's mean, by Cantelli's inequality."""
_HEAVY_TAIL_Z_SCORE = 1.2
"""At this z-score, at least 59 % of the other sites' values exceed this site's mean."""
_VARIATION_TOLERANCE = 1.15
"""Coefficients of variation count as similar up to this ratio. A change of unit does not affect the coefficient."""
_MAX_VARIATION = 1.2
"""A larger coefficient of variation is too noisy to compare."""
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

        The larger of the two deviations counts, unless this site's is over ten times wider, which suggests an error.
        A wide deviation is normal for an indicator, and for an event that occurs only at this site.
        """
        is_wide = self.std > _WIDE_SPREAD_RATIO * self.other_std
        may_be_wide = self.is_binary or self.other_mean == 0
        if is_wide and not may_be_wide:
            return self.distance > MAX_Z_SCORE * self.other_std
        return self.distance > MAX_Z_SCORE * max(self.std, self.other_std)


def compare_columns(own: ColumnSums, pooled: Array, *, is_included: bool) -> list[ColumnComparison | None]:
    """Compare each column with the other sites'; None for a column with too few values on either side.

    Args:
        pooled: the model's ``ColumnSums.pooled_statistics``.
        is_included: whether ``own`` is part of the pooled statistics.
    """
    comparisons = []
    for sums, own_statistics, pooled_statistics in zip(own.columns, own.statistics(), pooled.T.tolist(), strict=True):
        _, _, total, squares = sums
        is_binary = total == squares  # 0 and 1 equal their squares
        comparison = compare_column(own_statistics, pooled_statistics, is_included=is_included, is_binary=is_binary)
        comparisons.append(comparison)
    return comparisons


def compare_column(
    own: Sequence[float], pooled: Sequence[float], *, is_included: bool, is_binary: bool
) -> ColumnComparison | None:
    """Compare one column with the other sites' values; return None if either side has too few values.

    ``own`` and ``pooled`` each hold the column's value count, missing count, mean and standard deviation.
    """
    count, _, mean, std = own
    pooled_count, _, pooled_mean, pooled_std = pooled
    removed_count = count if is_included else 0
    other_count = pooled_count - removed_count
    if count < MIN_ROWS or other_count < MIN_ROWS:
        return None
    if not all(map(math.isfinite, pooled)):
        return None

    # The pooled statistics are float32, and removing this site's part magnifies their rounding error.
    leverage = pooled_count / other_count
    offset = mean - pooled_mean
    relative_error = _FLOAT32_EPSILON * leverage
    mean_error = relative_error * (abs(pooled_mean) + leverage * abs(offset))

    # The law of total variance, solved for the other sites' variance.
    removed_ratio = removed_count / other_count
    pooled_term = leverage * pooled_std**2
    between_term = removed_ratio * leverage * offset**2
    variance = pooled_term - removed_ratio * std**2 - between_term
    error_from_terms = 2 * relative_error * (pooled_term + between_term)
    error_from_mean = 2 * leverage * abs(offset) * mean_error
    variance_error = error_from_terms + error_from_mean
    if variance < -variance_error:  # impossible if the pooled statistics included this site
        return compare_column(own, pooled, is_included=False, is_binary=is_binary)

    estimated_mean = pooled_mean - removed_ratio * offset
    distance = max(abs(mean - estimated_mean) - mean_error, 0.0)
    differs_from_zero = abs(estimated_mean) > mean_error
    other_mean = estimated_mean if differs_from_zero else 0.0
    return ColumnComparison(
        mean=mean,
        std=std,
        other_mean=other_mean,
        other_std=math.sqrt(variance + variance_error),
        distance=distance,
        is_binary=is_binary,
    )


def is_outlying(values: ColumnComparison, logarithms: ColumnComparison | None = None) -> bool:
    """Return whether a column stands apart at this site, given its values and, if known, their logarithms."""
    views = [values]
    is_indicator = values.is_binary and values.std != 0
    if logarithms is not None and not is_indicator:
        views.append(logarithms)
    if any(view.is_shifted for view in views):
        return True

    if values.is_binary or values.mean == 0:
        return False

    # A skewed column in too large a unit is near 0, which is within three standard deviations of the others' mean.
    magnitude = math.hypot(values.mean, values.std)
    if abs(values.other_mean) < _SCALE_RATIO * magnitude:
        return False

    # The others' mean is also far larger if one of them has too small a unit. In that case, their standard deviation
    # grows even more than their mean, so compare the coefficients of variation.
    variation = values.std / abs(values.mean)
    other_variation = values.other_std / abs(values.other_mean)
    is_similar = other_variation < _VARIATION_TOLERANCE * min(variation, _MAX_VARIATION)
    z_score = _HEAVY_TAIL_Z_SCORE if variation > _MAX_VARIATION else _MAJORITY_Z_SCORE
    return is_similar or any(view.distance > z_score * view.other_std for view in views)
