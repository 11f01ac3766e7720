"""A masked update that is computed as the shard owners pull it, so that masking overlaps the transfer."""

from dataclasses import dataclass

import numpy as np

from appliance.aggregation.lazy_arrays import LazyArray
from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, Words
from appliance.federation.secagg.masking import Masks
from appliance.system.file_buffer import FileBuffer


class MaskedVector:
    """A ``Buffer`` of an input with its masks. Thread-safe. A read raises StateError on a disk error.

    ``vector`` must give the same words on every read, because no mask may cover two values.
    """

    def __init__(self, vector: LazyArray, header: WideRing | None, masks: Masks) -> None:
        self._size = WORD_BYTES * len(vector)
        self._header = np.zeros(0, np.uint32) if header is None else masks.apply(vector[0 : header.size], header)
        self._source: tuple[LazyArray, Masks] | None = vector, masks

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice, /) -> memoryview:
        if (source := self._source) is None:
            raise ConnectionAbortedError("the data was discarded")  # a peer was still pulling it
        start, stop, _ = part.indices(self._size)
        first, last = start // WORD_BYTES, -(-max(start, stop) // WORD_BYTES)
        (vector, masks), header = source, self._header[first:last]
        words = masks.from_word(first + header.size).apply(vector[first + header.size : last])
        words = np.concatenate([header, words]) if header.size else words
        return words.data.cast("B")[start - WORD_BYTES * first : stop - WORD_BYTES * first]

    def discard(self) -> None:
        """Release the keys and the files at once. A cancelled task's traceback can keep this object for long."""
        self._source = None


MaskedInput = MaskedVector | FileBuffer
"""A member's masked update. Only that of protocol 1, which is pushed as one message, is a file."""


@dataclass(frozen=True, slots=True)
class RandomVector:
    """A ``LazyArray`` of pseudorandom words."""

    size: int
    key: bytes

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice, /) -> Words:
        return Masks([self.key], start=part.start).apply(np.zeros(part.stop - part.start, np.uint32))
