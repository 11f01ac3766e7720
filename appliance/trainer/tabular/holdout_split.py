"""Which rows are trained on, and which are held out: for each row, its own content decides."""

import hashlib

import numpy as np
from numpy.typing import NDArray

_ODD = np.uint64(0x9E3779B97F4A7C15)
_FIRST, _SECOND = np.uint64(0xBF58476D1CE4E5B9), np.uint64(0x94D049BB133111EB)


def held_out(
    rows: NDArray[np.float32], labels: NDArray[np.unsignedinteger], share: float, seed: int
) -> NDArray[np.bool_]:
    """Return for each row whether it is held out.

    A hash of the row decides, so the result stays the same when other rows come or go, or when their order changes. The
    privacy budget relies on that. Equal rows are numbered, and the number is hashed too: otherwise all copies of a
    frequent row would be on the same side.

    If a site with very few rows has none on one side, the row with the nearest hash changes sides.
    """
    chance = _chances(rows, labels, seed)
    found = chance < share
    if len(found) > 1:
        found[chance.argmin()] = True
        found[chance.argmax()] = False
    return found


def _chances(rows: NDArray[np.float32], labels: NDArray[np.unsignedinteger], seed: int) -> NDArray[np.float64]:
    """Return a pseudorandom number from 0 to 1 for each row."""
    key = hashlib.shake_256(f"held out {seed}".encode()).digest(8 * (rows.shape[1] + 1))
    factors = np.frombuffer(key, "<u8").astype(np.uint64) | np.uint64(1)
    numbers = np.ascontiguousarray(rows).view(np.uint32)
    # Multilinear hashing (Carter and Wegman 1979): different rows hardly ever have the same sum.
    content = np.einsum("ij,j->i", numbers, factors[1:], dtype=np.uint64, casting="unsafe") + labels * factors[0]
    return _mixed(_mixed(content) + _ODD * _copies(content)) / 2.0**64


def _copies(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return for each value how many equal ones come before it."""
    order = np.argsort(values, kind="stable")
    ranked = values[order]
    is_first = np.append(True, ranked[1:] != ranked[:-1])
    places = np.arange(len(values))
    found = np.empty(len(values), np.uint64)
    found[order] = places - np.maximum.accumulate(np.where(is_first, places, 0))
    return found


def _mixed(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return hashes in which each bit depends on all bits of the value (Steele, Lea and Flood 2014, SplitMix64)."""
    values = values + _ODD
    values = (values ^ (values >> np.uint64(30))) * _FIRST
    values = (values ^ (values >> np.uint64(27))) * _SECOND
    return values ^ (values >> np.uint64(31))
