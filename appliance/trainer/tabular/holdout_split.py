"""Train/validation splits: by a hash of each row's content, by group, or by time."""

import hashlib
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.tables.cell_hashes import GOLDEN_GAMMA, Hashes, splitmix64, text_hash
from appliance.trainer.evaluation.key_arrays import earlier_copies
from appliance.trainer.tabular.blake2b import blake2b_64


def validation_mask(
    rows: NDArray[np.float32],
    labels: NDArray[np.unsignedinteger],
    fraction: float,
    seed: int,
    *,
    fill_empty: bool = True,
) -> NDArray[np.bool_]:
    """Return a mask of the rows that belong to the validation set.

    A row's assignment depends on its hash, so it is unaffected by adding, removing or reordering other rows. The
    differential privacy guarantee relies on this. Duplicates are numbered, and the number is hashed too; otherwise all
    copies of a frequent row would end up in the same set.

    If one of the sets would be empty, as can happen with very few rows, ``fill_empty`` moves the row with the nearest
    hash to it. That depends on the other rows.
    """
    scores = _row_scores(rows, labels, seed)
    mask = scores < fraction
    if fill_empty and len(mask) > 1:
        mask[scores.argmin()] = True
        mask[scores.argmax()] = False
    return mask


def hash_mask(hashes: Hashes, copy_numbers: NDArray[np.int64], fraction: float, seed: int) -> NDArray[np.bool_]:
    """Return a mask of the validation rows, in which a row's side depends only on its hash and its copy number."""
    salt = np.uint64(text_hash(f"held out {seed}"))
    return _numbered_scores(hashes ^ salt, copy_numbers) < fraction


def group_mask(names: Sequence[str], groups: NDArray[np.int64], fraction: float, seed: int) -> NDArray[np.bool_]:
    """Return a mask of the validation rows, in which all rows of a group are on the same side.

    A group's side depends only on its name, so it is the same at every site and in every study with this fraction.

    Args:
        groups: each row's index into ``names``.
    """
    prefix = f"held out {seed} ".encode()
    digests = blake2b_64(prefix + name.encode() for name in names)
    scores = digests / 2.0**64
    is_validation_group = scores < fraction
    return is_validation_group[groups]


def first_times(times: NDArray[np.float64], groups: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return, for each row, the earliest time of its group."""
    earliest: NDArray[np.float64] = np.full(groups.max() + 1, np.inf)
    np.minimum.at(earliest, groups, times)
    return earliest[groups]


def latest_start(times: NDArray[np.float64], fraction: float) -> float:
    """Return the start of the validation period whose fraction of the rows is nearest to ``fraction``.

    The earliest time is left for training, unless all rows have the same time.
    """
    distinct, counts = np.unique(times, return_counts=True)
    if len(distinct) <= 1:
        return float(distinct[0])

    starts = distinct[1:]
    rows_before = counts.cumsum()[:-1]
    fractions = (len(times) - rows_before) / len(times)
    nearest = np.abs(fractions - fraction).argmin()
    return float(starts[nearest])


def _row_scores(rows: NDArray[np.float32], labels: NDArray[np.unsignedinteger], seed: int) -> NDArray[np.float64]:
    """Return a pseudorandom number in [0, 1] for each row."""
    # One odd 64-bit factor for the label, and one for each feature.
    num_factors = 1 + rows.shape[1]
    key = hashlib.shake_256(f"held out {seed}".encode()).digest(8 * num_factors)
    factors = np.frombuffer(key, "<u8").astype(np.uint64) | np.uint64(1)

    # Multilinear hashing (Carter and Wegman 1979): different rows rarely collide.
    words = np.ascontiguousarray(rows).view(np.uint32)
    hashes = np.einsum("ij,j->i", words, factors[1:], dtype=np.uint64, casting="unsafe")
    hashes = hashes + labels * factors[0]

    return _numbered_scores(hashes, earlier_copies(hashes))


def _numbered_scores(hashes: Hashes, copy_numbers: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return a pseudorandom number in [0, 1] for each pair of a hash and a copy number."""
    numbered_hashes = splitmix64(hashes) + GOLDEN_GAMMA * copy_numbers.astype(np.uint64)
    return splitmix64(numbered_hashes) / 2.0**64
