"""Two words for each value of a buffer that the base model withholds (``withheld_buffers``).

Such a buffer is summed as a whole, instead of its change. With one word, a mask's 1 could become 0.99999994, and a
small standard deviation beside a large one could become 0.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.wide_ring import Words

_SCALE = 2**50
_LOW_BITS = 20
"""The sum of the low words leaves room for the carries of 4096 sites. The high words are as large as single ones."""


class WidePacking:
    """Has the methods of ``Quantizer``."""

    def scale(self, _sites: int) -> int:
        return _SCALE

    def words(self, count: int) -> int:
        return 2 * count

    def pack(self, values: NDArray[np.float64], _rounding: np.random.Generator) -> Words:
        integers = np.rint(values).astype(np.int64)
        high = integers >> _LOW_BITS
        low = integers - (high << _LOW_BITS)
        return np.concatenate([high, low]).astype(np.uint32)

    def unpack(self, words: Words, count: int) -> NDArray[np.signedinteger[Any]]:
        high = words[:count].view(np.int32).astype(np.int64)
        return (high << _LOW_BITS) + words[count:]
