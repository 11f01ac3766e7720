"""Wide integers split into 16-bit digits, each stored in a uint32 that leaves headroom for carries.

Secure aggregation in protocol 1 sums its statistics this way. Later protocols use ``wide_ring``.
"""

import numpy as np
from numpy.typing import NDArray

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


def _to_signed(number: int, bits: int) -> int:
    number %= 1 << bits
    return number - (1 << bits) if number >> (bits - 1) else number
