"""Keyed sketches of a table's rows, from which the number of persons in which two sets differ follows, up to a limit.

A keyed hash gives each element a position x and a weight v. A sketch has the power sums of v * x**k modulo a prime, so
the difference of two sketches is the sketch of the elements that differ. Their number is the rank of its Hankel matrix,
as in the decoding of BCH codes (Dodis, Ostrovsky, Reyzin and Smith 2008). Every sketch has the same size.

Two elements rarely share a position, which lowers the count: for ten elements, once in 1,500 comparisons.
"""

import functools

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.differencing import rank_modulo
from appliance.common.small_counts import MIN_ROWS
from appliance.tables.cell_hashes import Hashes, splitmix64

KEY_BYTES = 32
CAPACITY = 2 * MIN_ROWS
"""The largest difference that is counted. Without an identifier, a corrected row is two elements."""
_PRIME = 65521
_POWERS = 2 * CAPACITY - 1
SKETCH_BYTES = 2 * _POWERS
_CHUNK = 2**15

Residues = NDArray[np.uint16]
"""Numbers from 1 to the prime minus 1."""


def hash_pairs(key: bytes, first: Hashes, second: Hashes) -> Residues:
    """Return a keyed hash of each pair of numbers.

    It is not a cipher, which a site's own Python may lack. Only sums of these 16 bits are stored, and none is sent.
    """
    key_words = np.frombuffer(key, "<u8")
    residues = np.empty(len(first), np.uint16)
    for start in range(0, len(first), _CHUNK):  # a chunk stays in the CPU's cache
        part = slice(start, start + _CHUNK)
        mixed = splitmix64(first[part] ^ key_words[0])
        mixed = splitmix64(mixed + key_words[1]) ^ second[part]
        mixed = splitmix64(mixed + key_words[2])
        mixed = splitmix64(mixed ^ key_words[3])
        residues[part] = mixed % np.uint64(_PRIME - 1) + np.uint64(1)
    return residues


def sketch(positions: Residues, weights: NDArray[np.integer]) -> bytes:
    """Return the sketch of some elements. The weights of equal positions add up."""
    weight_at = np.bincount(positions, weights, minlength=_PRIME).astype(np.int64) % _PRIME
    used = np.flatnonzero(weight_at)
    # The products and their sums are below 2**48, so floats are exact.
    if len(used) < _PRIME // 8:
        sums = weight_at[used].astype(np.float64) @ _power_table()[used]
    else:
        sums = weight_at.astype(np.float64) @ _power_table()
    return bytes((sums % _PRIME).astype("<u2").tobytes())


def sketch_histogram(key: bytes, values: Hashes) -> bytes:
    """Return the sketch of a multiset, in which each added or removed copy of a value is one differing element."""
    distinct, counts = np.unique(values, return_counts=True)

    # The copies of a value fill ``CAPACITY`` elements in turn, so a frequent value costs no more than that.
    lengths = np.minimum(counts, CAPACITY)
    starts = np.cumsum(lengths) - lengths
    turns = np.arange(lengths.sum()) - np.repeat(starts, lengths)
    copies = (np.repeat(counts, lengths) - turns + CAPACITY - 1) // CAPACITY

    positions = hash_pairs(key, np.repeat(distinct, lengths), turns.astype(np.uint64))
    return sketch(positions, copies)


def count_differences(first: list[bytes], second: list[bytes]) -> int:
    """Return at how many positions the sums of two lists of sketches differ, up to ``CAPACITY``."""
    difference = (_add(first) - _add(second)) % _PRIME
    if not difference.any():
        return 0

    hankel = np.lib.stride_tricks.sliding_window_view(difference, CAPACITY)
    return rank_modulo(hankel, _PRIME)


def _add(sketches: list[bytes]) -> NDArray[np.int64]:
    rows = np.frombuffer(b"".join(sketches), "<u2").reshape(-1, _POWERS)
    total: NDArray[np.int64] = rows.sum(axis=0, dtype=np.int64)
    return total


@functools.cache
def _power_table() -> NDArray[np.float64]:
    """Return the powers of each position, with a row for each."""
    positions = np.arange(_PRIME)
    table = np.empty((_PRIME, _POWERS))
    power = np.ones(_PRIME, np.int64)
    for exponent in range(_POWERS):
        table[:, exponent] = power
        power = power * positions % _PRIME
    return table
