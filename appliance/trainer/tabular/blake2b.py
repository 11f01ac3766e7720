"""BLAKE2b (RFC 7693) with a digest of eight bytes, vectorized over many messages.

In FIPS mode, RHEL's Python offers only the digest of 64 bytes, and a shorter digest is not a prefix of that one.
This hash assigns groups to the validation set. It protects nothing.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

_Words = NDArray[np.uint64]

_BATCH_SIZE = 2048
"""The number of messages that are hashed together. Their working vectors fit into the processor's cache."""
_BLOCK_BYTES = 128
_ROUNDS = 12
_PARAMETERS = 0x01010008
"""The first word of the parameter block: sequential mode, no key, and a digest of eight bytes."""
_IV = np.array(
    [
        [0x6A09E667F3BCC908],
        [0xBB67AE8584CAA73B],
        [0x3C6EF372FE94F82B],
        [0xA54FF53A5F1D36F1],
        [0x510E527FADE682D1],
        [0x9B05688C2B3E6C1F],
        [0x1F83D9ABFB41BD6B],
        [0x5BE0CD19137E2179],
    ],
    np.uint64,
)
_SIGMA = np.array(
    [
        [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
        [14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3],
        [11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4],
        [7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8],
        [9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13],
        [2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9],
        [12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11],
        [13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10],
        [6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5],
        [10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0],
    ]
)
_DIAGONALS = np.array([0, 1, 2, 3, 5, 6, 7, 4, 10, 11, 8, 9, 15, 12, 13, 14])
"""The permutation that turns the diagonals of the working vector, seen as a 4 x 4 matrix, into columns."""


def blake2b_64(messages: Iterable[bytes]) -> NDArray[np.uint64]:
    """Return each message's digest as a little-endian integer."""
    digests = [_hash_batch(batch) for batch in _batches(messages)]
    if not digests:
        return np.empty(0, np.uint64)
    return np.concatenate(digests)


def _batches(messages: Iterable[bytes]) -> Iterator[list[bytes]]:
    remaining = iter(messages)
    while batch := list(itertools.islice(remaining, _BATCH_SIZE)):
        yield batch


def _hash_batch(messages: Sequence[bytes]) -> _Words:
    sizes = np.fromiter(map(len, messages), np.uint64)
    state = np.tile(_IV, len(messages))
    state[0] ^= _PARAMETERS

    # A message drops out after its last block, so that a long message adds no work for the others.
    unfinished = np.arange(len(messages))
    start = 0
    while len(unfinished):
        end = start + _BLOCK_BYTES
        blocks = [messages[index][start:end] for index in unfinished.tolist()]
        offsets = np.minimum(sizes[unfinished], end)
        is_final = sizes[unfinished] <= end
        state[:, unfinished] = _compress(state[:, unfinished], _to_words(blocks), offsets, is_final)

        unfinished = unfinished[~is_final]
        start = end

    return np.copy(state[0])  # a view would keep the whole state in memory


def _to_words(blocks: Sequence[bytes]) -> _Words:
    """Return a column of 16 words for each block, padded with zeros."""
    padded = np.array(blocks, f"S{_BLOCK_BYTES}")
    words = padded.view("<u8").reshape(len(blocks), -1)
    return np.ascontiguousarray(words.T)


def _compress(state: _Words, words: _Words, offsets: _Words, is_final: NDArray[np.bool_]) -> _Words:
    """Return the result of the compression function F. The last axis of each array runs over the messages."""
    vector = np.empty_like(words)
    vector[:8] = state
    vector[8:] = _IV
    vector[12] ^= offsets
    vector[14, is_final] = ~vector[14, is_final]

    for number in range(_ROUNDS):
        schedule = _SIGMA[number % len(_SIGMA)]
        _mix(vector, words[schedule[0:8:2]], words[schedule[1:8:2]])

        diagonals = vector[_DIAGONALS]
        _mix(diagonals, words[schedule[8:16:2]], words[schedule[9:16:2]])
        vector[_DIAGONALS] = diagonals

    return state ^ vector[:8] ^ vector[8:]


def _mix(vector: _Words, x: _Words, y: _Words) -> None:
    """Apply the mixing function G in place to the four columns of the working vector, seen as a 4 x 4 matrix."""
    a, b, c, d = vector.reshape(4, 4, -1)
    for words, d_bits, b_bits in ((x, 32, 24), (y, 16, 63)):
        a += b
        a += words
        d ^= a
        _rotate_right(d, d_bits)

        c += d
        b ^= c
        _rotate_right(b, b_bits)


def _rotate_right(words: _Words, bits: int) -> None:
    wrapped = words << (64 - bits)
    words >>= bits
    words |= wrapped
