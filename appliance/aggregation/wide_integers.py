"""Whole numbers that are added digit by digit: digits of 16 bits, each in a number of 32 that has room for the sum.

So the masked vectors of many sites can be added, whatever is in them.
"""

import numpy as np
from numpy.typing import NDArray

Digits = NDArray[np.uint32]
BITS = 16


def split(content: bytes) -> Digits:
    """Return the digits of little-endian numbers, which together have an even number of bytes."""
    return np.frombuffer(content, "<u2").astype(np.uint32)


def totals(sums: Digits, size: int) -> NDArray[np.int64]:
    """Return the sums of numbers of ``size`` bytes each, which were not negative. Each must be below 2**63."""
    columns = sums.reshape(-1, size // 2).astype(np.int64)
    found: NDArray[np.int64] = (columns << (BITS * np.arange(size // 2))).sum(1)
    return found


def signed_totals(sums: Digits, size: int) -> list[int]:
    """Return the sums of numbers of ``size`` bytes each, in two's complement. The sums must fit in ``size`` bytes."""
    rows = sums.reshape(-1, size // 2).tolist()
    return [_signed(sum(digit << BITS * place for place, digit in enumerate(row)), 8 * size) for row in rows]


def _signed(number: int, bits: int) -> int:
    number %= 1 << bits
    return number - (1 << bits) if number >> (bits - 1) else number
