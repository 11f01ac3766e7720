"""Wide integers split into 16-bit digits, each stored in a uint32 that leaves headroom for carries.

Secure aggregation in protocol 1 sums its statistics this way. Later protocols use ``wide_ring``.
"""

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import INT_BYTES, ColumnSums
from appliance.aggregation.counts import ROWS_BYTES, SUM_BYTES, Counts, check_consistency

Digits = NDArray[np.uint32]
DIGIT_BITS = 16
DIGIT_BYTES = DIGIT_BITS // 8
_COUNTER_BYTES = 8
_HISTOGRAM_BIN_BYTES = 4


def to_digits(content: bytes) -> Digits:
    """Split little-endian integers into digits. ``content`` must have an even length."""
    return np.frombuffer(content, "<u2").astype(np.uint32)


def unsigned_totals(sums: Digits, size: int) -> NDArray[np.int64]:
    """Recombine digit sums of unsigned integers of ``size`` bytes. Each total must be below 2**63."""
    digit_count = size // DIGIT_BYTES
    digits = sums.reshape(-1, digit_count).astype(np.int64)
    shifts = DIGIT_BITS * np.arange(digit_count)
    totals: NDArray[np.int64] = (digits << shifts).sum(axis=1)
    return totals


def signed_totals(sums: Digits, size: int) -> list[int]:
    """Recombine digit sums of two's complement integers of ``size`` bytes. Each total must fit in ``size`` bytes."""
    digit_count = size // DIGIT_BYTES
    totals = []
    for digits in sums.reshape(-1, digit_count).tolist():
        unsigned = 0
        for position, digit in enumerate(digits):
            unsigned += digit << (DIGIT_BITS * position)
        totals.append(_to_signed(unsigned, bits=8 * size))
    return totals


def decode_column_sums(sums: Digits, columns: int) -> ColumnSums:
    """Decode the total column sums of several sites."""
    numbers = iter(signed_totals(sums, INT_BYTES))
    column_sums = []
    for _ in range(columns):
        value_count = next(numbers)
        missing_count = next(numbers)
        value_sum = next(numbers)
        square_sum = next(numbers)
        column_sums.append((value_count, missing_count, value_sum, square_sum))
    return ColumnSums(columns=tuple(column_sums))


def decode_counts(sums: Digits, empty: Counts, sites: int) -> Counts:
    """Decode the total evaluation statistics of several sites.

    ``empty`` is an empty ``Counts`` that supplies the classes and metric names, and ``sites`` is the number of sites
    in the total. Raises RemoteError if the total is inconsistent.
    """
    counter_count = 2 + empty.answers.size + empty.levels.size  # the first two are ``cases`` and ``right``
    counter_bytes = _COUNTER_BYTES * counter_count
    histogram_bytes = _HISTOGRAM_BIN_BYTES * empty.histograms.size
    custom_bytes = SUM_BYTES * len(empty.own)
    boundaries = np.cumsum([SUM_BYTES, counter_bytes, histogram_bytes, custom_bytes]) // DIGIT_BYTES
    loss_digits, counter_digits, histogram_digits, custom_digits, defined_digits = np.split(sums, boundaries)

    counters = unsigned_totals(counter_digits, _COUNTER_BYTES)
    samples, correct = counters[:2].tolist()
    class_counters, calibration_counters = np.split(counters[2:], [empty.answers.size])
    loss = signed_totals(loss_digits, SUM_BYTES)[0]
    histograms = unsigned_totals(histogram_digits, _HISTOGRAM_BIN_BYTES)
    custom_sums = signed_totals(custom_digits, SUM_BYTES)
    defined_samples = unsigned_totals(defined_digits, ROWS_BYTES).tolist()

    counts = Counts(
        cases=samples,
        right=correct,
        loss=loss,
        answers=class_counters.reshape(empty.answers.shape),
        levels=calibration_counters.reshape(empty.levels.shape),
        histograms=histograms.reshape(empty.histograms.shape),
        own=dict(zip(empty.own, custom_sums, strict=True)),
        defined=dict(zip(empty.own, defined_samples, strict=True)),
    )
    check_consistency(counts, sites)
    return counts


def _to_signed(number: int, bits: int) -> int:
    """Interpret the lowest ``bits`` bits of a number as a two's complement integer."""
    modulus = 1 << bits
    unsigned = number % modulus
    if unsigned >= modulus // 2:
        return unsigned - modulus
    return unsigned
