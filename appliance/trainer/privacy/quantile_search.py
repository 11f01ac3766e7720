"""The private column statistics of a study that began before protocol 4, where each site estimates them alone."""

import math
from collections.abc import Callable
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import ColumnSums
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.metric_noise import COLUMNS_FRACTION
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.noisy_columns import estimate_bounded, synthetic_sums

_MIN_TAIL = 0.05
_MAX_TAIL = 0.25
_MIN_TAIL_SIGMAS = 5.0
"""The rows beyond a quantile must outnumber the noise, of each step and of the column's count: one wrong step leads the
search far outside the data."""
_SEARCH_STEPS = 20
"""Steps of the binary search for a quantile, enough for three significant digits."""
_SEARCH_BOUND = 2.0**57
"""Bound on the absolute value of a quantile."""
_MAGNITUDE_BITS = 0x7FFFFFFF
"""All bits of a float32 but its sign."""


def private_column_sums(
    table: NDArray[np.floating], plan: PrivacyPlan, rng: SecureRandom, bounds: tuple[float, float] | None = None
) -> ColumnSums:
    """Return synthetic column sums that approximate each mean and standard deviation of a table [rows, columns].

    Costs ``COLUMNS_FRACTION`` of the budget.

    ``bounds`` are the minimum and maximum of the last column, which must have no missing values; None if unknown.
    """
    if bounds is None:
        return _estimate_from_quantiles(table, plan, rng, COLUMNS_FRACTION)

    last = estimate_bounded(table[:, -1], bounds, plan, rng, fraction=COLUMNS_FRACTION / 2)
    others = _estimate_from_quantiles(table[:, :-1], plan, rng, fraction=COLUMNS_FRACTION / 2)
    return ColumnSums(columns=others.columns + last.columns)


def _count_sigma(columns: int, plan: PrivacyPlan, fraction: float) -> float:
    """Return the sigma of each noisy count, if the counts of all columns together spend this fraction of the budget."""
    counts_per_column = 1 + 2 * _SEARCH_STEPS  # its number of values, and the searches for two quantiles
    return plan.sigma_for(fraction) * math.sqrt(columns * counts_per_column)


def _estimate_from_quantiles(
    table: NDArray[np.floating], plan: PrivacyPlan, rng: SecureRandom, fraction: float
) -> ColumnSums:
    """Estimate each column's mean and standard deviation from two quantiles, as far apart as the noise allows.

    A sum of unbounded values has unbounded sensitivity. The quantiles are found by binary search over noisy counts
    instead, which have sensitivity 1.
    """
    is_present = np.isfinite(table)
    ordinals = _to_ordinals(table)
    columns = table.shape[1]
    sigma = _count_sigma(columns, plan, fraction)

    def noisy_count(mask: NDArray[np.bool_]) -> NDArray[np.float64]:
        exact = (mask & is_present).sum(axis=0)
        noise = np.rint(rng.normal(columns) * sigma)
        return np.asarray(exact + noise, np.float64)

    # A tail is the fraction of a column's values that lies beyond each of its two quantiles.
    value_counts = noisy_count(is_present)
    tails = _MIN_TAIL_SIGMAS * sigma / value_counts.clip(min=1)
    tails = tails.clip(_MIN_TAIL, _MAX_TAIL)
    low = _noisy_quantile(ordinals, noisy_count, rank=tails * value_counts)
    high = _noisy_quantile(ordinals, noisy_count, rank=(1 - tails) * value_counts)

    # Fit a normal distribution to the two quantiles.
    normal = NormalDist()
    range_in_stds = np.array([-2 * normal.inv_cdf(tail) for tail in tails])
    mean = (low + high) / 2
    std = np.maximum(high - low, 0) / range_in_stds
    return synthetic_sums(mean, std, value_counts, plan)


def _noisy_quantile(
    ordinals: NDArray[np.int64], count: Callable[[NDArray[np.bool_]], NDArray[np.float64]], rank: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return, for each column, the threshold that has ``rank`` values below it according to the noisy ``count``."""
    bound = _to_ordinals(np.float32(_SEARCH_BOUND))
    high = np.full(ordinals.shape[1], bound)
    low = -high
    for _ in range(_SEARCH_STEPS):
        middle = (low + high) // 2
        is_below = count(ordinals <= middle) < rank
        low = np.where(is_below, middle, low)
        high = np.where(is_below, high, middle)

    # Invert ``_to_ordinals``.
    magnitudes = np.abs(high).astype(np.int32).view(np.float32)
    quantiles: NDArray[np.float64] = np.sign(high) * magnitudes
    return quantiles


def _to_ordinals(values: NDArray[np.floating] | np.float32) -> NDArray[np.int64]:
    """Map floats to integers, preserving their order. Half of the integer range represents [-1, 1]."""
    bits = np.asarray(values, np.float32).view(np.int32).astype(np.int64)
    ordinals: NDArray[np.int64] = np.where(bits < 0, -(bits & _MAGNITUDE_BITS), bits)
    return ordinals
