"""Vectors of integers of different widths, each added modulo its own power of two.

An integer is stored as little-endian 32-bit words. Carries propagate within it, so a sum reveals only each total, and
not, for example, how many of its terms were negative.
"""

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

Words = NDArray[np.uint32]
"""A vector of integers modulo 2**32: addition wraps around."""
WORD_BYTES = 4
_WORD_BITS = 32


class WideRing:
    """The layout of a vector whose integers have different widths.

    Attributes:
        size: the total number of words.
    """

    def __init__(self, widths: ArrayLike) -> None:
        """``widths`` has the number of words of each integer."""
        ends = np.cumsum(np.asarray(widths, np.int64))
        self.size = int(ends[-1])
        self._has_next_word = np.ones(self.size, np.bool_)
        self._has_next_word[ends - 1] = False

    def boundary_before(self, word: int) -> int:
        """Return the greatest index up to ``word`` at which an integer begins, or the vector ends."""
        while word > 0 and self._has_next_word[word - 1]:
            word -= 1
        return word

    def part(self, start: int, stop: int) -> "WideRing":
        """Return the layout of the words between two different boundaries of integers."""
        last_words = np.flatnonzero(~self._has_next_word[start:stop])
        return WideRing(np.diff(last_words, prepend=-1))

    def reduce(self, sums: NDArray[np.int64]) -> Words:
        """Propagate the carries of word-by-word sums or differences."""
        words = sums.copy()
        while True:
            # The carry out of an integer's last word is dropped.
            carries = np.where(self._has_next_word, words >> _WORD_BITS, 0)
            if not carries.any():
                return words.astype(np.uint32)
            words &= 2**_WORD_BITS - 1
            words[1:] += carries[:-1]

    def add(self, vectors: Iterable[Words]) -> Words:
        """Return the sum of vectors with this layout."""
        sums = np.zeros(self.size, np.int64)
        for vector in vectors:
            sums += vector
        return self.reduce(sums)


def add_words(vectors: Sequence[Words]) -> Words:
    """Return the sum of vectors in which each word is an integer of its own."""
    total = vectors[0].copy()
    for vector in vectors[1:]:
        total += vector
    return total


def to_words(content: bytes | memoryview) -> Words:
    """View little-endian integers as words."""
    return np.frombuffer(content, "<u4")


def to_integer(words: Words) -> int:
    """Return the value of one unsigned integer."""
    return int.from_bytes(words.tobytes(), "little")
