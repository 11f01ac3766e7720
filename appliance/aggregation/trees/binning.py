"""Chooses each feature's bins from noisy counts on a grid, which follows from the pooled column statistics.

A placeholder, such as 0 among latitudes, widens the grid until a few cells hold all real values. So the first round
only finds such dense cells, and the second counts again with these subdivided.

A cell is an interval of the fine grid, in which the sites count their rows. A bin is a run of cells, and trees split
only between bins. A code is the integer that stands for a categorical value. Bin 0 and cell 0 hold the missing values.
"""

import numpy as np

from appliance.aggregation.serialization import Array
from appliance.aggregation.trees.forest import DENSE_CELLS, MAX_BINS, Floats, Forest, Integers
from appliance.common.small_counts import MIN_BIN_ROWS

# The grid's number of steps on each side of a mean. Every cell gets noise, so a small table has few steps.
_MIN_STEPS = 32
_MAX_STEPS = 256
_ROWS_PER_STEP = 16

_OCTAVES = 32
_SUBDIVISIONS = 256
"""The number of cells that replace all dense cells of a feature."""
_MIN_DENSE_ROWS = 3 * MIN_BIN_ROWS
_MIN_DENSE_SHARE = 0.02
_DRIFT = 0.3
"""Subtracted from each count, as in Page's CUSUM, so that the noise of empty cells does not add up to a bin."""
_FLOAT32_MAX = float(np.finfo(np.float32).max)
_SQUARINGS = 24
_MAX_EXPONENT = 88.0
_MAX_EDGES = MAX_BINS - 2
"""The bin of the missing values and the last bin have no upper edge."""


def _coarse_grids(forest: Forest) -> Array:
    """Return the sorted cell edges [numeric features, edges].

    They cover 12 standard deviations of the values, 12 of their logarithms, and powers of two down to tiny values.
    """
    numbers = forest.numeric_features
    value_counts, _, means, stds = forest.pooled.astype(np.float64)
    rows = int(value_counts.max(initial=0))
    step_count = min(max(rows // _ROWS_PER_STEP, _MIN_STEPS), _MAX_STEPS)

    unit = np.arange(-step_count, step_count + 1) / step_count
    z_scores = 3 * unit + 9 * unit * unit * unit  # from -12 to 12, and densest at 0
    steps = means[:, None] + stds[:, None] * z_scores

    # The statistics of the numeric features are followed by the statistics of their signed logarithms.
    plain = steps[:numbers]
    logarithms = steps[numbers : 2 * numbers]
    magnitudes = _exp(np.abs(logarithms)) - 1
    exponential = np.sign(logarithms) * magnitudes
    halved = np.ldexp(stds[:numbers, None], -np.arange(_OCTAVES))

    edges = np.hstack([plain, exponential, halved, -halved])
    return _sort_edges(edges.clip(-_FLOAT32_MAX, _FLOAT32_MAX))


def _grids(forest: Forest) -> list[Array]:
    """Return each numeric feature's sorted cell edges, with its dense cells subdivided."""
    coarse_grids = _coarse_grids(forest).astype(np.float64)
    grids = []
    for edges, cells in zip(coarse_grids, forest.dense_cells, strict=True):
        has_two_edges = (cells > 0) & (cells < len(edges))
        dense = cells[has_two_edges, None]
        lower = edges[dense - 1]
        upper = edges[dense]

        parts = _SUBDIVISIONS // max(1, len(dense))
        fractions = np.arange(1, parts) / parts
        added_edges = lower + (upper - lower) * fractions
        all_edges = np.append(edges, added_edges)
        grids.append(_sort_edges(all_edges))
    return grids


def _sort_edges(edges: Floats) -> Array:
    """Return the edges as float32, sorted along the last axis."""
    return np.sort(edges.astype(np.float32) + np.float32(0))  # adding 0 turns -0.0 into 0.0


def _exp(x: Floats) -> Floats:
    """Approximate the exponential function, with the same bits on every machine."""
    # exp(x) is the limit of (1 + x / n) ** n. Here n is 2 ** _SQUARINGS.
    result: Floats = 1 + x.clip(max=_MAX_EXPONENT) / 2**_SQUARINGS
    for _ in range(_SQUARINGS):
        result = result * result
    return result


def log(x: Floats) -> Floats:
    """Approximate the natural logarithm, with the same bits on every machine."""
    # log(x) is the limit of n * (x ** (1 / n) - 1). Here n is 2 ** _SQUARINGS.
    for _ in range(_SQUARINGS):
        x = np.sqrt(x)
    return (x - 1) * float(2**_SQUARINGS)


def cell_counts(forest: Forest) -> dict[int, int]:
    """Return the size of each histogram of row counts that the next round needs, by feature index.

    Until the model has bins, every feature needs a histogram. A categorical feature has one cell for each of its
    values. Its histogram is needed again if the number of rows grows, because a late site may bring new values.
    """
    first_categorical_feature = forest.numeric_features
    categorical = dict(enumerate(forest.code_counts.tolist(), start=first_categorical_feature))
    if not forest.has_bins:
        # N edges make N + 1 cells, and the missing values have one more.
        numeric = {feature: len(edges) + 2 for feature, edges in enumerate(_grids(forest))}
        return numeric | categorical
    if forest.rows > forest.binned_rows:
        return categorical
    return {}


def count_rows(forest: Forest, rows: Array) -> Integers:
    """Return the number of rows in each cell, feature after feature."""
    edges = _grids(forest)
    counts = []
    for feature, cell_count in cell_counts(forest).items():
        values = rows[:, feature]
        if feature < forest.numeric_features:
            counts.append(_count_numbers(values, edges[feature]))
        else:
            counts.append(np.bincount(values.astype(np.int64), minlength=cell_count))
    return np.concatenate(counts)


def _count_numbers(values: Array, edges: Array) -> Integers:
    """Return the number of missing values, and then the number of values in each cell, with its upper edge."""
    # Sorting the values is several times faster than searching for each value's cell.
    ordered = np.sort(values)
    present = np.searchsorted(ordered, np.float32("nan"))  # missing values sort last
    cell_ends = np.searchsorted(ordered, edges, side="right")
    cell_rows = np.diff(cell_ends, prepend=0, append=present)
    return np.append(len(values) - present, cell_rows)


def find_cells(forest: Forest, values: Array) -> list[Integers]:
    """Return, for each numeric feature, the cell in which ``count_rows`` counts each of the values."""
    return [1 + np.searchsorted(edges, values) for edges in _grids(forest)]


def split_by_feature(forest: Forest, counts: Floats) -> dict[int, Floats]:
    """Split a sum of ``count_rows`` into the counts of each feature's cells."""
    sizes = cell_counts(forest)
    ends = np.cumsum(list(sizes.values()))
    parts = np.split(counts, ends[:-1])
    return dict(zip(sizes, parts, strict=True))


def find_dense_cells(forest: Forest, counts: Floats) -> Integers:
    """Return ``Forest.dense_cells``, given the first round's sum of ``count_rows``."""
    dense = np.zeros_like(forest.dense_cells)
    by_feature = split_by_feature(forest, counts)
    for feature in range(forest.numeric_features):
        cell_rows = by_feature[feature][1:]  # without the missing values
        total_rows = cell_rows.cumsum()[-1]  # a sequential sum has the same bits on every node
        is_dense = cell_rows >= max(_MIN_DENSE_ROWS, total_rows * _MIN_DENSE_SHARE)

        count = min(DENSE_CELLS, is_dense.sum())
        fullest_first = np.argsort(-cell_rows, kind="stable")
        dense[feature, :count] = np.sort(fullest_first[:count])
    return dense


def choose_bins(forest: Forest, counts: Floats) -> tuple[Integers, Array]:
    """Return ``Forest.bin_counts`` and ``Forest.bins``, given the sum of ``count_rows``. Existing bins stay."""
    edges = _grids(forest)
    bin_counts = forest.bin_counts.clip(min=2)
    bins = forest.bins.copy()

    for feature, cell_rows in split_by_feature(forest, counts).items():
        chosen: Array | Integers  # edges or codes
        if feature < forest.numeric_features:
            last_cells = _quantile_cells(cell_rows[1:].tolist())
            chosen = np.unique(edges[feature][last_cells])
        else:
            chosen = _frequent_codes(forest, feature, cell_rows, limit=MAX_BINS - bin_counts[feature])

        # ``bins`` has no entry for the bin of missing values, nor for the last numeric bin or the bin of rare codes.
        start = bin_counts[feature] - 2
        bins[feature, start : start + len(chosen)] = chosen
        bin_counts[feature] += len(chosen)
    return bin_counts, bins


def _frequent_codes(forest: Forest, feature: int, code_rows: Floats, limit: int) -> Integers:
    """Return, sorted, the at most ``limit`` most frequent codes that have enough rows but no bin of their own."""
    is_in_shared_bin = bin_codes(forest, feature) == 1
    candidates = np.flatnonzero(is_in_shared_bin & (code_rows >= MIN_BIN_ROWS))
    ranking = np.argsort(-code_rows[candidates], kind="stable")
    return np.sort(candidates[ranking[:limit]])


def _quantile_cells(counts: list[float]) -> list[int]:
    """Return ``_bin_ends`` for the smallest bin size that needs no more than ``MAX_BINS`` bins."""
    size = float(MIN_BIN_ROWS)
    while True:
        ends = _bin_ends(counts, size)
        if len(ends) <= _MAX_EDGES:
            return ends
        size *= 1.02 * len(ends) / _MAX_EDGES


def _bin_ends(counts: list[float], size: float) -> list[int]:
    """Merge adjacent cells into bins of about ``size`` rows, and return the cells after which a new bin starts."""
    ends = []
    bin_rows = 0.0
    for cell, count in enumerate(counts):
        if count >= size and bin_rows >= MIN_BIN_ROWS:  # a frequent value gets a bin of its own
            ends.append(cell - 1)
        bin_rows = max(0.0, bin_rows + count - _DRIFT)
        if bin_rows >= size:
            ends.append(cell)
            bin_rows = 0.0

    if bin_rows >= MIN_BIN_ROWS:
        return ends
    return ends[:-1]  # the remaining rows join the previous bin


def bin_codes(forest: Forest, feature: int) -> Integers:
    """Return the bin of each code of a categorical feature. Code 0 is in bin 0, and rare codes share bin 1."""
    code_count = forest.code_counts[feature - forest.numeric_features]
    bins = np.arange(code_count).clip(max=1)

    bin_count = max(2, forest.bin_counts[feature])
    frequent_codes = forest.bins[feature, : bin_count - 2].astype(np.int64)
    bins[frequent_codes] = np.arange(2, bin_count)
    return bins
