"""Differentially private column statistics, by the Gaussian mechanism."""

import dataclasses
import math

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_counts import ColumnCounts
from appliance.aggregation.column_grid import CELLS, NOISE_FACTORS, count_values
from appliance.aggregation.column_statistics import ColumnSums
from appliance.common.small_counts import MIN_ROWS
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.metric_noise import COLUMNS_FRACTION, MIN_ROWS_IN_SIGMAS
from appliance.protocol.settings import MIN_UPDATES
from appliance.trainer.datasets.rearrangement import Indices
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.persons import Weights, bounding_weights

_FIXED_POINT_SCALE = 1_000_000


def private_column_counts(
    table: NDArray[np.floating],
    empty: ColumnCounts,
    plan: PrivacyPlan,
    rng: SecureRandom,
    bounds: tuple[float, float] | None = None,
    *,
    units: Indices | None = None,
) -> ColumnCounts:
    """Return the noisy counts of a table [rows, columns], in the form of ``empty``. Costs ``COLUMNS_FRACTION``.

    ``bounds`` are the minimum and maximum of the last column, which must have no missing values; None if unknown.
    ``units`` has each row's privacy unit; None if each row is one.
    """
    if units is None:
        units = np.arange(len(table))
    weights = _max_rows(plan) * bounding_weights(units, _max_rows(plan))

    columns = empty.counted_columns
    bounded = empty.bounded
    if bounds is not None:
        columns = columns[:-1]
        bounded = _estimate_bounded(table[:, -1], weights, bounds, plan, rng, fraction=COLUMNS_FRACTION / 2)

    sigma = _count_sigma(len(columns), plan, has_bounds=bounds is not None)
    counts = np.zeros_like(empty.counts)
    for index, column in enumerate(columns):
        noise = rng.normal(CELLS) * sigma * NOISE_FACTORS
        # Rounded only after the noise: whole noise would not hide a fraction, and rounding would raise the sensitivity.
        counts[index] = np.rint(count_values(table[:, column], weights) + noise)
    return dataclasses.replace(empty, variance=math.ceil(sigma * sigma), counts=counts, bounded=bounded)


def column_noise_warning(columns: int, plan: PrivacyPlan, *, has_bounds: bool) -> str:
    """Return a warning if a few sites like this one can't find the scales of this many columns; otherwise ""."""
    total_sigma = _count_sigma(columns, plan, has_bounds=has_bounds) * math.sqrt(MIN_UPDATES)
    needed = MIN_ROWS_IN_SIGMAS * total_sigma
    if MIN_UPDATES * plan.rows >= needed:
        return ""
    return (
        f"noise can hide the column statistics, and make the model poor, unless {MIN_UPDATES} sites together have "
        f"{needed:.0f} training rows. If the other sites are as small as this one, use fewer numeric columns, or a "
        "larger privacy.epsilon"
    )


def _count_sigma(columns: int, plan: PrivacyPlan, *, has_bounds: bool) -> float:
    """Return the sigma of the counts of this many columns. A bounded column's sums take half of the budget."""
    fraction = COLUMNS_FRACTION / 2 if has_bounds else COLUMNS_FRACTION
    return _max_rows(plan) * plan.sigma_for(fraction) * math.sqrt(columns)


def _max_rows(plan: PrivacyPlan) -> int:
    """Return the most that one privacy unit adds to a count of rows."""
    return plan.max_rows or 1


def _estimate_bounded(
    values: NDArray[np.floating],
    weights: Weights,
    bounds: tuple[float, float],
    plan: PrivacyPlan,
    rng: SecureRandom,
    *,
    fraction: float,
) -> ColumnSums:
    """Estimate mean and standard deviation from noisy sums of the values and their squares."""
    low, high = bounds
    middle = sum(bounds) / 2
    half_width = (high - low) / 2
    scaled = (values.astype(np.float64) - middle) / half_width
    scaled = scaled.clip(-1, 1)
    sums = np.array([weights @ scaled, weights @ np.square(scaled)])

    # Round the sums and the noise to a fixed grid, so that low-order bits leak nothing (see ``DpSgdLoop._add_noise``).
    sigma = _max_rows(plan) * plan.sigma_for(fraction) * math.sqrt(2)
    rounded_sums = np.rint(_FIXED_POINT_SCALE * sums)
    rounded_noise = np.rint(_FIXED_POINT_SCALE * sigma * rng.normal(2))
    total, squares = (rounded_sums + rounded_noise) / _FIXED_POINT_SCALE

    scaled_mean = min(max(total / plan.rows, -1.0), 1.0)
    scaled_variance = squares / plan.rows - scaled_mean**2
    noise_level = sigma / plan.rows
    scaled_variance = min(max(scaled_variance, noise_level), 1.0)

    mean = middle + half_width * scaled_mean
    std = half_width * math.sqrt(scaled_variance)
    return _synthetic_sums(
        mean=np.array([mean], np.float64),
        std=np.array([std], np.float64),
        value_counts=np.array([plan.rows], np.float64),
        plan=plan,
    )


def _synthetic_sums(
    mean: NDArray[np.float64], std: NDArray[np.float64], value_counts: NDArray[np.float64], plan: PrivacyPlan
) -> ColumnSums:
    """Return the ``ColumnSums`` that a table would have with these means, standard deviations and value counts."""
    # A block of ``MIN_ROWS`` rows with these means and standard deviations is repeated to fill each column.
    block = np.stack([mean - std, mean + std] * (MIN_ROWS // 2))
    block_sums = ColumnSums.from_table(block).columns
    block_counts = (value_counts.clip(min=0) // MIN_ROWS).astype(int)

    columns = []
    for blocks, sums in zip(block_counts.tolist(), block_sums, strict=True):
        _, _, total, squares = sums
        present = MIN_ROWS * blocks
        missing = max(plan.rows - present, 0)
        columns.append((present, missing, total * blocks, squares * blocks))
    return ColumnSums(columns=tuple(columns))
