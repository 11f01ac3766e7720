"""Arrays of sample keys as multisets, and their encoding. Imports no PyTorch, so that a restore can read records."""

import numpy as np
from numpy.typing import NDArray

Keys = NDArray[np.uint64]


def count_in(keys: Keys, others: Keys) -> NDArray[np.int64]:
    """Return how often each key occurs in ``others``."""
    others = np.sort(others)
    return np.searchsorted(others, keys, "right") - np.searchsorted(others, keys, "left")


def earlier_copies(keys: Keys) -> NDArray[np.int64]:
    """Return, for each key, the number of equal keys before it."""
    order = np.argsort(keys, kind="stable")
    sorted_keys = keys[order]
    first_positions = np.searchsorted(sorted_keys, sorted_keys)

    copies = np.empty(len(keys), np.int64)
    copies[order] = np.arange(len(keys)) - first_positions
    return copies


def merge(keys: Keys, others: Keys) -> Keys:
    """Return the union of two multisets: each key occurs as often as in the set that has more copies of it."""
    return np.concatenate([keys, others[is_beyond(others, keys)]])


def is_beyond(keys: Keys, others: Keys) -> NDArray[np.bool_]:
    """Return a mask of the difference of two multisets: the keys for which ``others`` has no copy left."""
    if not len(others):
        return np.ones(len(keys), np.bool_)
    return earlier_copies(keys) >= count_in(keys, others)


def count_missing(keys: Keys, others: Keys) -> int:
    """Return the size of the difference of two multisets."""
    distinct, counts = np.unique(keys, return_counts=True)
    return int(np.maximum(counts - count_in(distinct, others), 0).sum())


def encode_keys(keys: Keys) -> bytes:
    return keys.astype("<u8").tobytes()


def decode_keys(content: bytes) -> Keys:
    return np.frombuffer(content, "<u8")
