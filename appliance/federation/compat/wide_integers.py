"""Wide integers split into 16-bit digits, each stored in a uint32 that leaves headroom for carries.

Secure aggregation in protocol 1 sums its statistics this way. Later protocols use ``wide_ring``.
"""

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import INT_BYTES, ColumnSums
from appliance.aggregation.counts import ROWS_BYTES, SUM_BYTES, Counts, check_consistency

Digits = NDArray[np.uint32]
DIGIT_BITS = 16


def to_digits(content: bytes) -> Digits:
    """Split little-endian integers into digits. ``content`` must have an even length."""
    return np.frombuffer(content, "<u2").astype(np.uint32)


def unsigned_totals(sums: Digits, size: int) -> NDArray[np.int64]:
    """Recombine digit sums of unsigned integers of ``size`` bytes. Each total must be below 2**63."""
    columns = sums.reshape(-1, size // 2).astype(np.int64)
    result: NDArray[np.int64] = (columns << (DIGIT_BITS * np.arange(size // 2))).sum(1)
    return result


def signed_totals(sums: Digits, size: int) -> list[int]:
    """Recombine digit sums of two's complement integers of ``size`` bytes. Each total must fit in ``size`` bytes."""
    rows = sums.reshape(-1, size // 2).tolist()
    return [
        _to_signed(sum(digit << DIGIT_BITS * position for position, digit in enumerate(row)), 8 * size) for row in rows
    ]


def decode_column_sums(sums: Digits, columns: int) -> ColumnSums:
    """Decode the total column sums of several sites."""
    numbers = iter(signed_totals(sums, INT_BYTES))
    return ColumnSums(tuple((next(numbers), next(numbers), next(numbers), next(numbers)) for _ in range(columns)))


def decode_counts(sums: Digits, none: Counts, sites: int) -> Counts:
    """Decode the total evaluation statistics of several sites.

    ``none`` is an empty ``Counts`` that supplies the classes and metric names, and ``sites`` is the number of sites
    in the total. Raises RemoteError if the total is inconsistent.
    """
    counter_count = 2 + none.answers.size + none.levels.size
    lengths = SUM_BYTES, 8 * counter_count, 4 * none.histograms.size, SUM_BYTES * len(none.own)
    loss, numbers, histograms, own, defined = np.split(sums, np.cumsum(lengths) // 2)
    cases, right, *rest = unsigned_totals(numbers, 8).tolist()
    answers, levels = np.split(np.array(rest, np.int64), [none.answers.size])
    counts = Counts(
        cases,
        right,
        signed_totals(loss, SUM_BYTES)[0],
        answers.reshape(none.answers.shape),
        levels.reshape(none.levels.shape),
        unsigned_totals(histograms, 4).reshape(none.histograms.shape),
        own=dict(zip(none.own, signed_totals(own, SUM_BYTES), strict=True)),
        defined=dict(zip(none.own, unsigned_totals(defined, ROWS_BYTES).tolist(), strict=True)),
    )
    check_consistency(counts, sites)
    return counts


def _to_signed(number: int, bits: int) -> int:
    number %= 1 << bits
    return number - (1 << bits) if number >> (bits - 1) else number
