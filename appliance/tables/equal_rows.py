"""Finds equal rows, and decides whether different people could have them by chance."""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from appliance.tables.cell_hashes import Hashes, splitmix64
from appliance.tables.column_types import is_number, readable_text

Codes = NDArray[np.int32]
"""Each row's index into the distinct cells of one column."""

_FEW_ROWS = 100
_FEW_COLUMNS = 3
_MIN_REPEATED_ROWS = 50
_MANY_COPIES = 10
_PEAK_FACTOR = 6
_MIN_EXPECTED_MATCHES = 0.001
"""A row may repeat by chance if independent columns would give it this many equal rows. Real columns are correlated,
so the bound is far below 1."""


def encode_cells(column: pa.ChunkedArray) -> Codes:
    """Return a column's codes."""
    if not is_number(column.type) or column.type == pa.float16():
        column = readable_text(column).cast(pa.large_string())
    encoded = column.combine_chunks().dictionary_encode(null_encoding="encode")
    return np.asarray(encoded.indices)


def combine_codes(columns: Sequence[Codes]) -> Hashes:
    """Return a hash of each row's codes in one or more columns."""
    hashes = np.zeros(len(columns[0]), np.uint64)
    for codes in columns:
        hashes = splitmix64(hashes + codes.astype(np.uint64))
    return hashes


def count_distinct(values: NDArray[np.integer]) -> int:
    """Return the number of different values. Sorting is much faster than the hash table of ``np.unique``."""
    if not len(values):
        return 0
    return 1 + int(np.count_nonzero(np.diff(np.sort(values))))


def are_equal_by_chance(columns: Sequence[Codes]) -> bool:
    """Return whether the columns have so few values that most equal rows are probably different people."""
    num_rows = len(columns[0])
    _, first_rows, counts = np.unique(combine_codes(columns), return_index=True, return_counts=True)
    if _are_repeated_systematically(counts):
        return False

    has_many_copies = num_rows >= _MANY_COPIES * len(counts)
    has_few_columns = len(columns) <= _FEW_COLUMNS
    if len(counts) <= _FEW_ROWS and (has_many_copies or has_few_columns):
        return True

    is_repeated = counts > 1
    first_rows = first_rows[is_repeated]
    counts = counts[is_repeated]
    expected_matches = np.full(len(counts), float(num_rows))
    for codes in columns:
        # Without the row's own copies, so that an identifier has the frequency 0.
        other_rows = np.bincount(codes)[codes[first_rows]] - counts
        expected_matches *= other_rows / num_rows

    is_plausible = expected_matches >= _MIN_EXPECTED_MATCHES
    return bool(2 * counts[is_plausible].sum() >= counts.sum())


def _are_repeated_systematically(counts: NDArray[np.int64]) -> bool:
    """Return whether chance can't explain how often the distinct rows occur, as when most occur exactly twice."""
    if len(counts) < _MIN_REPEATED_ROWS:
        return False
    if 1 < np.gcd.reduce(counts) < _MANY_COPIES:
        return True

    # If f[k] rows occur k times by chance, f is a Poisson mixture, so f[k]^2 <= 1.5 f[k - 1] f[k + 1] for k >= 2.
    frequencies = np.append(np.bincount(counts), 0)
    peaks = frequencies[2:-1]
    padded = frequencies + 2  # allows for sampling error
    is_peak = peaks**2 > _PEAK_FACTOR * padded[1:-2] * padded[3:]
    return len(counts) > _FEW_ROWS and bool((peaks[is_peak] >= _MIN_REPEATED_ROWS).any())
