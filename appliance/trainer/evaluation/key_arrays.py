"""Arrays of sample keys as multisets, and their encoding. Imports no PyTorch, so that a restore can read records."""

import numpy as np
from numpy.typing import NDArray

Keys = NDArray[np.uint64]


def count_in(keys: Keys, others: Keys) -> NDArray[np.int64]:
    """Return how often each key occurs in ``others``."""
    counts = np.zeros(len(keys), np.int64)
    if not len(keys) or not len(others):
        return counts

    distinct, copies = np.unique(others, return_counts=True)
    order = np.argsort(keys)  # a search for sorted keys stays in the CPU's cache
    sorted_keys = keys[order]
    positions = np.searchsorted(distinct, sorted_keys).clip(max=len(distinct) - 1)
    counts[order] = np.where(distinct[positions] == sorted_keys, copies[positions], 0)
    return counts


def is_in(keys: Keys, others: Keys) -> NDArray[np.bool_]:
    """Return ``np.isin``, which is far slower for many distinct keys."""
    return count_in(keys, others) > 0


def distinct_keys(keys: Keys) -> Keys:
    """Return the distinct keys in order. With counts, NumPy sorts, which is far faster than its hash table."""
    distinct, _ = np.unique(keys, return_counts=True)
    return distinct


def earlier_copies(keys: Keys) -> NDArray[np.int64]:
    """Return, for each key, the number of equal keys before it."""
    copies = np.zeros(len(keys), np.int64)
    if len(distinct_keys(keys)) == len(keys):  # that is much faster than a stable sort
        return copies

    order = np.argsort(keys, kind="stable")
    sorted_keys = keys[order]
    first_positions = np.searchsorted(sorted_keys, sorted_keys)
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
