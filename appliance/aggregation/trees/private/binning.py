"""Chooses the bins of private trees from the totals of noisy counts. Bin 0 holds the missing values.

A numeric feature is first counted between powers of four. Each counting round moves the edges to the quantiles that its
counts show. A category's code gets a bin if the study lists it, or if its count stands out from the noise.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array
from appliance.aggregation.trees.binning import bin_codes
from appliance.aggregation.trees.forest import MAX_BINS, Floats, Forest

_POWERS = np.ldexp(1.0, 2 * np.arange(-6, 17))
_FIRST_GRID = np.concatenate([-_POWERS[::-1], [0], _POWERS])
_POOLED_Z_SCORES = np.array([-3.0, 3.0])
_FLOAT32_MAX = float(np.finfo(np.float32).max)
_MIN_CELLS = 4
_MAX_CELLS = 32
_HEAVY_SHARE = 0.1
_DOMINANT_SHARE = 0.4
_DOMINANT_PARTS = 24
_POINT_WIDTH = 0.1
"""A cell with many rows that is narrower than this, relative to its value, probably holds a single value."""
_TINY = 1e-6

# Thresholds, in standard deviations of the noise.
_KNOWN_CODE_Z = 1.0
_MISSING_Z = 2.0
_DENSE_Z = 3.0
NEW_CODE_Z = 3.5
_FURTHER_CODE_Z = 4.2
"""For a feature whose usual values have bins already, so that nearly all of its hash buckets are empty."""


@dataclass(frozen=True, slots=True)
class FeatureBins:
    """One feature's used entries of ``Forest.bins`` and of ``Forest.bin_rows``."""

    entries: Floats
    rows: Floats


def cell_count(forest: Forest, feature: int) -> int:
    """Return the length of a feature's histogram."""
    if feature < forest.numeric_features:
        return len(_edges(forest, feature)) + 2
    return int(forest.code_counts[feature - forest.numeric_features])


def count_rows(forest: Forest, feature: int, values: Array, weights: Floats | None = None) -> Floats:
    """Return the histogram of a feature's values, each of which counts with its weight."""
    if feature < forest.numeric_features:
        positions = np.searchsorted(_edges(forest, feature), values)
        cells = np.where(np.isnan(values), 0, 1 + positions)
    else:
        cells = values.astype(np.int64)
    return np.bincount(cells, weights, minlength=cell_count(forest, feature)).astype(np.float64)


def choose_bins(forest: Forest, feature: int, counts: Floats, sigma: float) -> FeatureBins:
    """Return a feature's bins, given the total of ``count_rows`` and the standard deviation of its noise."""
    if feature >= forest.numeric_features:
        return _category_bins(forest, feature, counts, sigma)

    edges = _edges(forest, feature)
    missing = counts[0] if counts[0] > _MISSING_Z * sigma else 0.0
    if forest.finished_trees:  # they need the edges to stay
        return FeatureBins(entries=edges, rows=np.append(missing, counts[1:].clip(min=0)))

    cell_rows = counts[2:-1].clip(min=0)  # the two outermost cells have no width to interpolate in
    if not _has_edges(forest, feature):
        cell_rows = _without_isolated_noise(cell_rows, sigma)
    is_last = forest.counting_rounds == 1
    moved = _move_edges(edges, cell_rows, sigma, is_last=is_last)
    if not is_last and len(moved) < _DOMINANT_PARTS:
        is_dominant = cell_rows > max(_DENSE_Z * sigma, _DOMINANT_SHARE * (forest.rows - missing))
        moved = _distinct_float32(np.append(moved, _subdivisions(edges, is_dominant)))

    ranks = np.append(0, cell_rows.cumsum())
    rows = np.diff(_interpolate(moved, edges, ranks)).clip(min=0)
    if is_last:  # the outermost bins become open intervals
        return FeatureBins(entries=moved[1:-1], rows=np.append(missing, rows))
    return FeatureBins(entries=moved, rows=np.concatenate([[missing, 0], rows, [0]]))


def _has_edges(forest: Forest, feature: int) -> bool:
    return forest.finished_trees > 0 or bool(forest.bin_counts[feature] > 3)


def _edges(forest: Forest, feature: int) -> Floats:
    """Return the edges between which the next round counts a numeric feature."""
    if _has_edges(forest, feature):
        return forest.bins[feature, : forest.bin_counts[feature] - 2].astype(np.float64)

    # The column statistics locate a narrow column, such as a year, and one beyond the powers.
    _, _, mean, std = forest.pooled[:, feature].tolist()
    return _distinct_float32(np.append(_FIRST_GRID, mean + std * _POOLED_Z_SCORES))


def _without_isolated_noise(cell_rows: Floats, sigma: float) -> Floats:
    """Keep the dense cells and their neighbours. Most cells of the first grid are empty."""
    is_dense = np.pad(cell_rows >= min(_DENSE_Z * sigma, cell_rows.max()), 1)
    is_kept = is_dense[:-2] | is_dense[1:-1] | is_dense[2:]
    return np.where(is_kept, cell_rows, 0.0)


def _move_edges(edges: Floats, cell_rows: Floats, sigma: float, *, is_last: bool) -> Floats:
    """Return at least two edges: the quantiles of the rows, and the edges of each cell with many rows."""
    is_heavy = cell_rows > max(_DENSE_Z * sigma, _HEAVY_SHARE * math.fsum(cell_rows))
    is_point = edges[1:] == 0
    if is_last:
        is_point |= np.diff(edges) < _POINT_WIDTH * np.abs(edges[1:])
    divisible_rows = np.where(is_heavy & is_point, 0.0, cell_rows)
    ranks = np.append(0, divisible_rows.cumsum())

    cells = _MAX_CELLS
    if not is_last:  # the next round's counts must stand out from the noise
        cells = int(min(max(ranks[-1] / (_DENSE_Z * sigma), _MIN_CELLS), _MAX_CELLS))
    tails = np.array([_TINY, 0.25 / cells])
    shares = np.concatenate([tails, np.arange(1, cells) / cells, 1 - tails])
    quantiles = _interpolate(shares * ranks[-1], ranks, edges)

    heavy = np.flatnonzero(is_heavy)
    moved = _distinct_float32(np.concatenate([quantiles, edges[heavy], edges[heavy + 1]]))
    return moved if len(moved) > 1 else edges


def _subdivisions(edges: Floats, is_dominant: NDArray[np.bool_]) -> Floats:
    """Divide the dominant cells evenly. With few rows, the quantiles alone close in on a narrow column too slowly."""
    cells = np.flatnonzero(is_dominant & (edges[1:] != 0))[:, None]
    parts = max(1, _DOMINANT_PARTS // max(1, len(cells)))
    fractions = np.arange(1, parts) / parts
    added: Floats = edges[cells] + (edges[cells + 1] - edges[cells]) * fractions
    return added.ravel()


def _interpolate(points: Floats, xs: Floats, ys: Floats) -> Floats:
    """Like ``np.interp``, whose bits depend on whether the compiler fuses a multiplication with an addition."""
    upper = np.searchsorted(xs, points).clip(1, len(xs) - 1)
    lower = upper - 1
    widths = xs[upper] - xs[lower]
    fractions = (points - xs[lower]) / np.where(widths > 0, widths, 1)
    result: Floats = ys[lower] + (ys[upper] - ys[lower]) * fractions.clip(0, 1)
    return result


def _distinct_float32(edges: Floats) -> Floats:
    rounded = edges.clip(-_FLOAT32_MAX, _FLOAT32_MAX).astype(np.float32)
    return np.unique(rounded + np.float32(0)).astype(np.float64)  # adding 0 turns -0.0 into 0.0


def _category_bins(forest: Forest, feature: int, counts: Floats, sigma: float) -> FeatureBins:
    """Keep the existing bins, and add one for each frequent code. A bin whose count may be noise has no rows."""
    bin_count = forest.bin_counts[feature]
    is_in_shared_bin = bin_codes(forest, feature) == 1
    threshold = _FURTHER_CODE_Z if bin_count > 2 else NEW_CODE_Z
    candidates = np.flatnonzero(is_in_shared_bin & (counts > threshold * sigma))
    ranking = np.argsort(-counts[candidates], kind="stable")
    added = np.sort(candidates[ranking[: MAX_BINS - bin_count]])
    codes = np.append(forest.bins[feature, : bin_count - 2].astype(np.int64), added)

    code_rows = np.where(counts > _KNOWN_CODE_Z * sigma, counts, 0.0)
    # The shared bin's rows are unknown, because the noise of all its codes would add up.
    rows = np.concatenate([[code_rows[0], sigma], code_rows[codes]])
    return FeatureBins(entries=codes.astype(np.float64), rows=rows)
