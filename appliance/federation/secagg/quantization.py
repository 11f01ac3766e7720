"""Stochastic quantization to 8 or 16 bits, packed so that masks and shard owners still add 32-bit words.

A word holds the signed integers q_0, q_1, ... as the sum of q_j * 2^(j * bits). That is linear, so a sum of words holds
the totals, as long as each of them fits its width. Rounding is unbiased, as in QSGD (Alistarh et al. 2017).

Any word is a valid packing. Each block therefore ends with a checksum, which is linear in the integers rather than in
the words, so that it also shows an overflow. Its total follows from the other totals, and reveals nothing more.
"""

import functools
import hashlib
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.wide_ring import WORD_BYTES, Words, to_words

BLOCK_SIZE = 2**16
"""The number of values for each checksum. A tensor's last block may be shorter."""
_WORD_BITS = 8 * WORD_BYTES
_TAIL = 8.0
"""The rounding error exceeds ``noise_bound`` with a probability below exp(-_TAIL^2 / 2)."""


@dataclass(frozen=True, slots=True)
class Quantizer:
    """Packs and unpacks blocks of integers with a width of ``bits``."""

    bits: int

    def scale(self, sites: int) -> int:
        """Return the integer for a mean change equal to the bound. It leaves room for all sites to round up."""
        max_integer = int(2 ** (self.bits - 1)) - 1
        return max_integer - sites

    def words(self, count: int) -> int:
        """Return the length in words of a block of ``count`` values, including one word for its checksum."""
        value_words = (count * self.bits + _WORD_BITS - 1) // _WORD_BITS
        return value_words + 1

    def pack(self, values: NDArray[np.float64], rounding: np.random.Generator) -> Words:
        """Round a block, whose values are within the scale, and return its words. Overwrites ``values``."""
        words = np.zeros(self.words(values.size), np.uint32)
        value_words = words[:-1]
        integers = value_words.view(self._dtype)

        values += rounding.random(values.size)
        np.floor(values, out=integers[: values.size], casting="unsafe")
        words[-1] = _checksum(integers)

        # Flipping its sign bit adds 2^(bits - 1) to an integer, which makes it unsigned. Subtracting these offsets
        # from the whole word leaves the sum of q_j * 2^(j * bits).
        value_words ^= self._sign_bits
        value_words -= self._sign_bits
        return words

    def unpack(self, words: Words, count: int) -> NDArray[np.signedinteger[Any]] | None:
        """Return the ``count`` totals in a sum of blocks; None if they do not match the checksum."""
        # Undo the last two steps of ``pack``.
        value_words = words[:-1] + self._sign_bits
        value_words ^= self._sign_bits

        integers = value_words.view(self._dtype)
        if _checksum(integers) != words[-1]:
            return None
        return integers[:count]

    @property
    def _dtype(self) -> str:
        """NumPy's name for little-endian signed integers of this width."""
        width_bytes = self.bits // 8
        return f"<i{width_bytes}"

    @property
    def _sign_bits(self) -> np.uint32:
        """The word in which only the sign bit of each integer is set."""
        if self.bits == 8:
            return np.uint32(0x80808080)
        return np.uint32(0x80008000)


def _checksum(integers: NDArray[np.signedinteger[Any]]) -> np.uint32:
    """Return the dot product of the integers with fixed coefficients, modulo 2^32."""
    coefficients = _coefficients()[: integers.size]
    products = integers.astype(np.uint32) * coefficients
    return np.uint32(products.sum(dtype=np.uint32))


@functools.cache
def _coefficients() -> Words:
    """Return a fixed, pseudorandom, odd coefficient for each value of a block."""
    stream = hashlib.shake_128(b"p2pfl-node/checksum/1").digest(WORD_BYTES * BLOCK_SIZE)
    return to_words(stream) | np.uint32(1)


def noise_bound(tensors: Iterable[tuple[int, float]], sites: int, max_norm: float) -> float:
    """Return a bound on the L2 norm of the rounding error in a sum.

    Rounding x has a variance of at most min(1/4, |x|), which bounds the expected norm in two ways. The norm is convex
    and Lipschitz in the independent roundings, so Talagrand's inequality bounds its deviation.

    Args:
        tensors: the number of values and the quantization step of each quantized tensor.
        max_norm: a bound on the sum of the norms of the sites' weighted deltas.
    """
    tensors = list(tensors)
    squared_steps = math.fsum(count * step * step for count, step in tensors)
    step_norm = math.sqrt(squared_steps)
    bound_from_steps = step_norm * math.sqrt(sites) / 2
    bound_from_deltas = math.sqrt(max_norm * step_norm)
    expected_norm = min(bound_from_steps, bound_from_deltas)

    max_step = max((step for _, step in tensors), default=0.0)
    deviation = _TAIL * math.sqrt(sites) * max_step
    return expected_norm + deviation
