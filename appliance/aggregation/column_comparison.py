"""Compares a column at one site with the same column at the other sites.

The other sites' statistics are the exact total minus this site's part. A model's rounded statistics are too coarse for
that subtraction, so they are compared as a whole.
"""

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.scale_rounding import grid_step, round_scale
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
        step: the ``grid_step`` if the other sites' statistics are rounded, or else 0. Their mean may be off by half a
            step, and their standard deviation smaller by a whole one.
    """

    mean: float
    std: float
    other_mean: float
    other_std: float
    distance: float
    is_binary: bool
    step: float = 0.0

    @property
    def is_shifted(self) -> bool:
        """Whether the means are more than three standard deviations apart.

        The larger of the two deviations counts, unless this site's is over ten times wider, which suggests an error.
        A wide deviation is normal for an indicator, and for an event that occurs only at this site.
        """
        is_wide = self.std > _WIDE_SPREAD_RATIO * self.min_other_std  # rounding must not hide a factor of ten
        is_zero_elsewhere = self.other_mean == 0 and self.step == 0
        may_be_wide = self.is_binary or is_zero_elsewhere
        if is_wide and not may_be_wide:
            return self.distance > MAX_Z_SCORE * self.other_std
        return self.distance > MAX_Z_SCORE * max(self.std, self.other_std)

    @property
    def max_z_score(self) -> float:
        """The distance in the other sites' standard deviations, at the largest that their rounding allows."""
        if self.other_std == 0:
            return math.inf if self.distance else 0.0
        return (self.distance + self.step) / self.min_other_std

    @property
    def min_other_std(self) -> float:
        """The smallest standard deviation that is rounded up to ``other_std``."""
        return max(self.other_std - self.step, self.other_std / 2)


def compare_columns(own: ColumnSums, pooled: Array, *, is_included: bool) -> list[ColumnComparison | None]:
    """Compare each column with the other sites'; None for a column with too few values on either side.

    Args:
        pooled: ``ColumnSums.exact_statistics``, or the statistics that a model holds.
        is_included: whether ``own`` is part of the pooled statistics.
    """
    by_column = pooled.T.tolist()
    is_rounded = all(map(_is_on_grid, by_column))
    compare = _compare_with_rounded if is_rounded else functools.partial(compare_column, is_included=is_included)

    comparisons = []
    for sums, own_statistics, pooled_statistics in zip(own.columns, own.statistics(), by_column, strict=True):
        _, _, total, squares = sums
        is_binary = total == squares  # 0 and 1 equal their squares
        comparisons.append(compare(own_statistics, pooled_statistics, is_binary=is_binary))
    return comparisons


def _is_on_grid(statistics: Sequence[float]) -> bool:
    count, _, mean, std = statistics
    return all(map(math.isfinite, statistics)) and round_scale(mean, std, count) == (mean, std)


def _compare_with_rounded(own: Sequence[float], pooled: Sequence[float], *, is_binary: bool) -> ColumnComparison | None:
    """Like ``compare_column``, for statistics from ``round_scale``."""
    comparison = compare_column(own, pooled, is_included=False, is_binary=is_binary)
    if comparison is None:
        return None

    count, _, _, std = pooled
    step = grid_step(std, count)
    distance = max(comparison.distance - step / 2, 0.0)
    return replace(comparison, distance=distance, step=step)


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
    # So large a ratio is no effect of rounding, which from here on must not hide the error.
    magnitude = math.hypot(values.mean, values.std)
    max_other_mean = abs(values.other_mean) + values.step / 2
    if max_other_mean < _SCALE_RATIO * magnitude:
        return False

    # The others' mean is also far larger if one of them has too small a unit. In that case, their standard deviation
    # grows even more than their mean, so compare the coefficients of variation.
    variation = values.std / abs(values.mean)
    other_variation = values.min_other_std / max_other_mean
    is_similar = other_variation < _VARIATION_TOLERANCE * min(variation, _MAX_VARIATION)
    z_score = _HEAVY_TAIL_Z_SCORE if variation > _MAX_VARIATION else _MAJORITY_Z_SCORE
    return is_similar or any(view.max_z_score > z_score for view in views)
