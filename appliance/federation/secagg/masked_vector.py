"""A masked update that is computed as the shard owners pull it, so that masking overlaps the transfer."""

from dataclasses import dataclass

import numpy as np

from appliance.aggregation.lazy_arrays import LazyArray
from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, Words
from appliance.federation.secagg.masking import Masks


class MaskedVector:
    """A ``Buffer`` of an input with its masks. Thread-safe. A read raises StateError on a disk error.

    ``vector`` must give the same words on every read, because no mask may cover two values.
    """

    def __init__(self, vector: LazyArray, header: WideRing, masks: Masks) -> None:
        self._size = WORD_BYTES * len(vector)
        self._header = masks.apply(vector[0 : header.size], header)
        self._source: tuple[LazyArray, Masks] | None = vector, masks

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice, /) -> memoryview:
        source = self._source
        if source is None:
            raise ConnectionAbortedError("the data was discarded")  # a peer was still pulling it
        vector, masks = source

        # Widen the byte range to whole words.
        start, stop, _ = part.indices(self._size)
        start_word = start // WORD_BYTES
        stop_word = (max(start, stop) + WORD_BYTES - 1) // WORD_BYTES

        header = self._header[start_word:stop_word]
        body_start = start_word + header.size
        body_masks = masks.from_word(body_start)
        words = body_masks.apply(vector[body_start:stop_word])
        if header.size:
            words = np.concatenate([header, words])

        offset = WORD_BYTES * start_word
        return words.data.cast("B")[start - offset : stop - offset]

    def discard(self) -> None:
        """Release the keys and the files at once. A cancelled task's traceback can keep this object for long."""
        self._source = None


@dataclass(frozen=True, slots=True)
class RandomVector:
    """A ``LazyArray`` of pseudorandom words."""

    size: int
    key: bytes

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice, /) -> Words:
        masks = Masks(added=[self.key], start=part.start)
        zeros = np.zeros(part.stop - part.start, np.uint32)
        return masks.apply(zeros)
