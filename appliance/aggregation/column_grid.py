"""A fixed grid on which sites count a column's values, and the distribution that a noisy total of such counts shows.

The grid follows the bits of a float32. A coarse cell spans a factor of four. Three finer levels resolve a narrow
column, such as a year. Each counts modulo two cells of the level above, so no site needs to know where the values lie.

All nodes must get the same bits, so every constant here is part of the protocol.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

_Floats = NDArray[np.float64]
_Mask = NDArray[np.bool_]

_COARSE_SHIFT = 24
"""A magnitude's bits, shifted right by this many, are the number of its coarse cell."""
_FIRST_CELL = 43
"""Begins at 2^-41. A smaller magnitude counts as 0."""
_MAGNITUDES = 50
"""The coarse cells of one sign. They end at 2^59, and a larger value counts as missing, as in ``ColumnSums``."""
_FINE_LEVELS = ((21, 16), (17, 32), (13, 32))
"""The shift and the number of cells of each finer level."""
_LEVEL_CELLS = (2 + 2 * _MAGNITUDES, *(cells for _, cells in _FINE_LEVELS))
"""The coarse level has the missing values, the zeros, the positive values and the negative values."""
_LEVEL_FRACTIONS = (0.7, 0.1, 0.1, 0.1)
"""Each level's fraction of a column's privacy budget."""

CELLS = sum(_LEVEL_CELLS)
NOISE_FACTORS = 1 / np.sqrt(np.repeat(_LEVEL_FRACTIONS, _LEVEL_CELLS))
"""The relative noise of each cell. One row changes ``count_values(...) / NOISE_FACTORS`` by a norm of at most 1."""

# Thresholds, in standard deviations of the noise. One false cell far from the data would ruin the column's scale.
_ISOLATED_Z = 5.5
_PEAK_Z = 4.0
_ADJACENT_Z = 3.0
_MIN_ADJACENT_Z = 1.0
_ADJACENT_SHARE = 0.15
"""An adjacent cell with this share of the peak's rows needs only ``_MIN_ADJACENT_Z``."""
_MIN_RESOLVED_SHARE = 0.8
"""The share of the rows that two cells must hold to be subdivided, and that their subdivision must find again."""
_MAX_STEP = 2
"""Coarse cells that are further apart than this belong to separate clusters."""
_MAX_MINORITY_SHARE = 0.4
"""A distant cluster of fewer rows is left out of the scale, as with one site's grams among kilograms."""
_PLACEHOLDER_SHARE = 0.8
"""Of the majority's rows. The minority has fewer, so its own placeholder can't reach this share."""
_POINTS_PER_CELL = 8


def count_values(values: NDArray[np.floating], weights: _Floats | None = None) -> _Floats:
    """Return the number of a column's values in each of the ``CELLS``, or the sum of their weights."""
    if weights is None:
        weights = np.ones(len(values))
    with np.errstate(over="ignore"):
        bits = np.abs(values.astype(np.float32)).view(np.int32)
    magnitudes = (bits >> _COARSE_SHIFT) - _FIRST_CELL
    is_missing = magnitudes >= _MAGNITUDES  # also NaN and infinity
    is_zero = magnitudes < 0
    is_on_grid = ~is_missing & ~is_zero

    signed_cells = np.where(values < 0, _MAGNITUDES + magnitudes, magnitudes)
    levels = [
        np.array([weights[is_missing].sum(), weights[is_zero].sum()]),
        np.bincount(signed_cells[is_on_grid], weights[is_on_grid], minlength=2 * _MAGNITUDES),
    ]
    for shift, cells in _FINE_LEVELS:
        fine_cells = (bits[is_on_grid] >> shift) % cells
        levels.append(np.bincount(fine_cells, weights[is_on_grid], minlength=cells))
    return np.concatenate(levels)


@dataclass(frozen=True, slots=True)
class Distribution:
    """Representative values of a column, and the number of rows that each one stands for."""

    values: _Floats
    rows: _Floats


@dataclass(frozen=True, slots=True)
class _Cell:
    sign: int
    shift: int
    number: int
    rows: float
    is_certain: bool

    def points(self) -> _Floats:
        """Return values that are spread evenly over the cell. A cell of the finest level is a single value."""
        step = (1 << self.shift) // _POINTS_PER_CELL
        finest_shift, _ = _FINE_LEVELS[-1]
        if self.shift == finest_shift:
            step = 0
        bits = (self.number << self.shift) + step // 2 + step * np.arange(_POINTS_PER_CELL)
        magnitudes = bits.astype(np.int32).view(np.float32)
        return self.sign * magnitudes.astype(np.float64)


def estimate_distribution(counts: _Floats, sigma: float, *, is_robust: bool) -> Distribution:
    """Return what stands out from the noise in a total of ``count_values``, which may be no rows at all.

    The noise has the standard deviations ``sigma * NOISE_FACTORS``. With ``is_robust``, a distant minority is left out.
    """
    coarse, *fine_levels = np.split(counts, np.cumsum(_LEVEL_CELLS)[:-1])
    coarse_sigma, *fine_sigmas = (sigma / math.sqrt(fraction) for fraction in _LEVEL_FRACTIONS)
    by_sign = coarse[2:].reshape(2, _MAGNITUDES)
    cells = _occupied_cells(by_sign, coarse_sigma, signs=(1, -1), shift=_COARSE_SHIFT, first=_FIRST_CELL)
    zeros = 0.0
    if cells and coarse[1] > _PEAK_Z * coarse_sigma:  # zeros alone give no scale
        zeros = coarse[1]
    if is_robust:
        mode_rows = min(level.max() for level in fine_levels)  # different values can share a cell of one level
        mode_rows += fine_sigmas[0]  # the minimum of noisy counts is too low
        cells = _without_distant_minority(cells, zeros, mode_rows)

    outliers: list[_Cell] = []
    for (shift, _), fine_counts, fine_sigma in zip(_FINE_LEVELS, fine_levels, fine_sigmas, strict=True):
        subdivided = _subdivide(cells, fine_counts, fine_sigma, shift)
        if subdivided is None:
            break
        cells, outside = subdivided
        outliers += [cell for cell in outside if cell.is_certain]

    values = [np.zeros(1)]
    rows = [np.full(1, zeros)]
    for cell in cells + outliers:
        values.append(cell.points())
        rows.append(np.full(_POINTS_PER_CELL, cell.rows / _POINTS_PER_CELL))
    return Distribution(values=np.concatenate(values), rows=np.concatenate(rows))


def _occupied_cells(counts: _Floats, sigma: float, signs: tuple[int, ...], shift: int, first: int) -> list[_Cell]:
    """Return the cells of ``counts`` [signs, magnitudes] that hold rows. ``first`` is the first magnitude's number."""
    scores = counts / sigma
    cells = []
    for side, index in np.argwhere(_threshold_with_hysteresis(scores)).tolist():
        cell = _Cell(
            sign=signs[side],
            shift=shift,
            number=first + index,
            rows=float(counts[side, index]),
            is_certain=bool(scores[side, index] > _ISOLATED_Z),
        )
        cells.append(cell)
    return cells


def _threshold_with_hysteresis(scores: _Floats) -> _Mask:
    """Select the highest peak, all cells that are clearly not noise, and the weaker cells that connect to them."""
    padded = np.pad(scores, ((0, 0), (1, 1)))
    smoothed = (padded[:, :-2] + 2 * scores + padded[:, 2:]) / math.sqrt(6)
    both_signs = smoothed.cumsum(axis=0)[-1] / math.sqrt(len(scores))  # finds a column that is centred on 0
    evidence = np.maximum(smoothed, both_signs)
    is_peak = (evidence == evidence.max()) & (evidence > _PEAK_Z)

    threshold = min(max(_ADJACENT_SHARE * scores.max(), _MIN_ADJACENT_Z), _ADJACENT_Z)
    selected: _Mask = is_peak | (scores > _ISOLATED_Z)
    selected = _with_neighbours(selected) & (scores > threshold)
    while True:
        grown = selected | (_with_neighbours(selected) & (scores > _ADJACENT_Z))
        if (grown == selected).all():
            return selected
        selected = grown


def _with_neighbours(selected: _Mask) -> _Mask:
    padded = np.pad(selected, ((0, 0), (1, 1)))
    return padded[:, :-2] | selected | padded[:, 2:]


def _without_distant_minority(cells: list[_Cell], zeros: float, mode_rows: float) -> list[_Cell]:
    """Leave out a cluster of much larger magnitudes, such as one site's values in another unit.

    The cluster stays if the majority is one placeholder, such as -1. The commonest value but 0 has ``mode_rows``.
    """
    ordered = sorted(cells, key=lambda cell: cell.number)
    for index in range(1, len(ordered)):
        is_distant = ordered[index].number - ordered[index - 1].number > _MAX_STEP
        is_minority = _total_rows(ordered[index:]) < _MAX_MINORITY_SHARE * _total_rows(cells)
        majority_varies = mode_rows < _PLACEHOLDER_SHARE * (zeros + _total_rows(ordered[:index]))
        if is_distant and is_minority and majority_varies:
            return ordered[:index]
    return ordered


def _subdivide(cells: list[_Cell], counts: _Floats, sigma: float, shift: int) -> tuple[list[_Cell], list[_Cell]] | None:
    """Return the finer cells that replace the fullest two adjacent cells, and the cells outside these two.

    The result is None if the column is too wide for the next level, or if that level has too much noise.
    """
    if not cells:
        return None
    pairs = [[other for other in cells if _is_in_pair(other, lower=cell)] for cell in cells]
    pair = max(pairs, key=_total_rows)
    if _total_rows(pair) < _MIN_RESOLVED_SHARE * _total_rows(cells):
        return None

    # Centre the period on the rows, so that the tails on both sides are in their right place.
    half_period = len(counts) // 2
    upper_share = _total_rows(pair[1:]) / _total_rows(pair)
    first = pair[0].number * half_period + round((upper_share - 0.5) * half_period)
    aligned = np.roll(counts, -first)
    finer = _occupied_cells(aligned[None], sigma, signs=(pair[0].sign,), shift=shift, first=first)
    if _total_rows(finer) < _MIN_RESOLVED_SHARE * _total_rows(pair):
        return None
    return finer, [cell for cell in cells if cell not in pair]


def _is_in_pair(cell: _Cell, lower: _Cell) -> bool:
    return cell.sign == lower.sign and 0 <= cell.number - lower.number <= 1


def _total_rows(cells: list[_Cell]) -> float:
    return math.fsum(cell.rows for cell in cells)
