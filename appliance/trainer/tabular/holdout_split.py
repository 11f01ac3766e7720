"""A stable train/validation split, based on a hash of each row's content."""

import hashlib

import numpy as np
from numpy.typing import NDArray

_ODD = np.uint64(0x9E3779B97F4A7C15)
_FIRST, _SECOND = np.uint64(0xBF58476D1CE4E5B9), np.uint64(0x94D049BB133111EB)


def held_out(
    rows: NDArray[np.float32], labels: NDArray[np.unsignedinteger], share: float, seed: int
) -> NDArray[np.bool_]:
    """Return a mask of the rows that belong to the validation set.

    A row's assignment depends on its hash, so it is unaffected by adding, removing or reordering other rows. The
    differential privacy guarantee relies on this. Duplicates are numbered, and the number is hashed too; otherwise all
    copies of a frequent row would end up in the same set.

    If one of the sets would be empty, as can happen with very few rows, the row with the nearest hash is moved to it.
    """
    chance = _chances(rows, labels, seed)
    found = chance < share
    if len(found) > 1:
        found[chance.argmin()] = True
        found[chance.argmax()] = False
    return found


def _chances(rows: NDArray[np.float32], labels: NDArray[np.unsignedinteger], seed: int) -> NDArray[np.float64]:
    """Return a pseudorandom number in [0, 1] for each row."""
    key = hashlib.shake_256(f"held out {seed}".encode()).digest(8 * (rows.shape[1] + 1))
    factors = np.frombuffer(key, "<u8").astype(np.uint64) | np.uint64(1)
    numbers = np.ascontiguousarray(rows).view(np.uint32)
    # Multilinear hashing (Carter and Wegman 1979): different rows rarely collide.
    content = np.einsum("ij,j->i", numbers, factors[1:], dtype=np.uint64, casting="unsafe") + labels * factors[0]
    return _mixed(_mixed(content) + _ODD * _copies(content)) / 2.0**64


def _copies(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return, for each value, the number of equal values before it."""
    order = np.argsort(values, kind="stable")
    ranked = values[order]
    is_first = np.append(True, ranked[1:] != ranked[:-1])
    places = np.arange(len(values))
    found = np.empty(len(values), np.uint64)
    found[order] = places - np.maximum.accumulate(np.where(is_first, places, 0))
    return found


def _mixed(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Apply the SplitMix64 mixing function (Steele, Lea and Flood 2014), so that each bit depends on all input bits."""
    values = values + _ODD
    values = (values ^ (values >> np.uint64(30))) * _FIRST
    values = (values ^ (values >> np.uint64(27))) * _SECOND
    return values ^ (values >> np.uint64(31))
