"""Chooses each feature's bins from noisy counts on a grid, which follows from the pooled column statistics.

A placeholder, such as 0 among latitudes, widens the grid until a few cells hold all real values. So the first round
only finds such dense cells, and the second counts again with these subdivided.

Bin 0 and cell 0 hold the missing values.
"""

import numpy as np

from appliance.aggregation.serialization import Array
from appliance.aggregation.trees.forest import DENSE_CELLS, MAX_BINS, Floats, Forest, Integers

MIN_BIN_ROWS = 10
_MIN_STEPS, _MAX_STEPS, _ROWS_PER_STEP = 32, 256, 16
"""The grid's steps on each side of a mean. Every cell gets noise, so a small table has few."""
_OCTAVES = 32
_SUBDIVISIONS = 256
"""The number of cells that replace all dense cells of a feature."""
_MIN_DENSE_ROWS, _MIN_DENSE_SHARE = 3 * MIN_BIN_ROWS, 0.02
_DRIFT = 0.3
"""Subtracted from each count, as in Page's CUSUM, so that the noise of empty cells does not add up to a bin."""
_FLOAT32_MAX = float(np.finfo(np.float32).max)
_SQUARINGS, _MAX_EXPONENT = 24, 88.0


def _coarse_grids(forest: Forest) -> Array:
    """Return the sorted cell edges [numeric features, edges].

    They cover 12 standard deviations of the values, 12 of their logarithms, and powers of two down to tiny values.
    """
    numbers, pooled = forest.numbers, forest.pooled.astype(np.float64)
    count = min(max(int(pooled[0].max(initial=0)) // _ROWS_PER_STEP, _MIN_STEPS), _MAX_STEPS)
    unit = np.arange(-count, count + 1) / count
    steps = pooled[2, :, None] + pooled[3, :, None] * (3 * unit + 9 * unit * unit * unit)
    plain, logarithms = steps[:numbers], steps[numbers : 2 * numbers]
    halved = np.ldexp(pooled[3, :numbers, None], -np.arange(_OCTAVES))
    edges = np.hstack([plain, np.sign(logarithms) * (_exp(np.abs(logarithms)) - 1), halved, -halved])
    return np.sort(edges.clip(-_FLOAT32_MAX, _FLOAT32_MAX).astype(np.float32) + np.float32(0))  # without -0.0


def _grids(forest: Forest) -> list[Array]:
    """Return each numeric feature's sorted cell edges, with its dense cells subdivided."""
    grids = []
    for edges, cells in zip(_coarse_grids(forest).astype(np.float64), forest.dense_cells, strict=True):
        dense = cells[(cells > 0) & (cells < len(edges)), None]
        parts = _SUBDIVISIONS // max(1, len(dense))
        added = edges[dense - 1] + (edges[dense] - edges[dense - 1]) * (np.arange(1, parts) / parts)
        grids.append(np.sort(np.append(edges, added).astype(np.float32) + np.float32(0)))
    return grids


def _exp(x: Floats) -> Floats:
    """Approximate the exponential function, with the same bits on every machine."""
    result: Floats = 1 + x.clip(max=_MAX_EXPONENT) / 2**_SQUARINGS
    for _ in range(_SQUARINGS):
        result = result * result
    return result


def log(x: Floats) -> Floats:
    """Approximate the natural logarithm, with the same bits on every machine."""
    for _ in range(_SQUARINGS):
        x = np.sqrt(x)
    return (x - 1) * float(2**_SQUARINGS)


def cell_counts(forest: Forest) -> dict[int, int]:
    """Return the features that the next round counts, each with its number of cells. A category has one for each code.

    Categories are counted again when the sites have more rows than before, so that a late site's values get bins.
    """
    categories = dict(enumerate(forest.code_counts.tolist(), forest.numbers))
    if forest.has_bins:
        return categories if forest.rows > forest.binned_rows else {}
    return {feature: len(edges) + 2 for feature, edges in enumerate(_grids(forest))} | categories


def count_rows(forest: Forest, rows: Array) -> Integers:
    """Return the number of rows in each cell, feature after feature."""
    edges, counts = _grids(forest), []
    for feature, cells in cell_counts(forest).items():
        values = rows[:, feature]
        if feature < forest.numbers:
            values = np.where(np.isnan(values), 0, 1 + np.searchsorted(edges[feature], values))
        counts.append(np.bincount(values.astype(np.int64), minlength=cells))
    return np.concatenate(counts)


def _by_feature(forest: Forest, counts: Floats) -> dict[int, Floats]:
    sizes = cell_counts(forest)
    return dict(zip(sizes, np.split(counts, np.cumsum([*sizes.values()])[:-1]), strict=True))


def find_dense_cells(forest: Forest, counts: Floats) -> Integers:
    """Return ``Forest.dense_cells``, given the first round's sum of ``count_rows``."""
    dense, by_feature = np.zeros_like(forest.dense_cells), _by_feature(forest, counts)
    for feature in range(forest.numbers):
        cells = by_feature[feature][1:]
        is_dense = cells >= max(_MIN_DENSE_ROWS, cells.cumsum()[-1] * _MIN_DENSE_SHARE)
        chosen = np.sort(np.argsort(-cells, kind="stable")[: min(DENSE_CELLS, is_dense.sum())])
        dense[feature, : len(chosen)] = chosen
    return dense


def choose_bins(forest: Forest, counts: Floats) -> tuple[Integers, Array]:
    """Return ``Forest.bin_counts`` and ``Forest.bins``, given the sum of ``count_rows``. Existing bins stay."""
    edges, bin_counts, bins = _grids(forest), forest.bin_counts.clip(2), forest.bins.copy()
    for feature, cells in _by_feature(forest, counts).items():
        if feature < forest.numbers:
            chosen = np.unique(edges[feature][_quantile_cells(cells[1:].tolist())])
        else:
            codes = np.flatnonzero((bin_codes(forest, feature) == 1) & (cells >= MIN_BIN_ROWS))
            chosen = np.sort(codes[np.argsort(-cells[codes], kind="stable")[: MAX_BINS - bin_counts[feature]]])
        bins[feature, bin_counts[feature] - 2 :][: len(chosen)] = chosen
        bin_counts[feature] += len(chosen)
    return bin_counts, bins


def _quantile_cells(counts: list[float]) -> list[int]:
    """Return the last cell of each bin but the last, for the smallest bin size that needs no more than ``MAX_BINS``."""
    size = float(MIN_BIN_ROWS)
    while True:
        ends, held = [], 0.0
        for cell, count in enumerate(counts):
            if count >= size and held >= MIN_BIN_ROWS:  # a frequent value gets a bin of its own
                ends.append(cell - 1)
            held = max(0.0, held + count - _DRIFT)
            if held >= size:
                ends.append(cell)
                held = 0.0
        ends = ends if held >= MIN_BIN_ROWS else ends[:-1]
        if len(ends) <= MAX_BINS - 2:
            return ends
        size *= 1.02 * len(ends) / (MAX_BINS - 2)


def bin_codes(forest: Forest, feature: int) -> Integers:
    """Return the bin of each code of a categorical feature. Rare codes share bin 1."""
    count = max(2, forest.bin_counts[feature])
    bins = np.arange(forest.code_counts[feature - forest.numbers]).clip(max=1)
    bins[forest.bins[feature, : count - 2].astype(np.int64)] = np.arange(2, count)
    return bins
