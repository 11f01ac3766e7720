"""Range agreement: before masking, a cohort learns its total weight and a bound on the changes in each tensor.

Both come from a small sum under pairwise masks. For each tensor, a member sends a random word for every level up to
that of its largest change, and zeros above. The highest nonzero word of the sum is the highest level of any member, and
the words below it are random, so the sum reveals neither whose level it is nor any other member's.
"""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, Words, to_integer, to_words
from appliance.common.random import RandomBytes
from appliance.protocol.secagg_messages import MAX_TOTAL_WEIGHT, CohortId, Ranges

_LEVEL_BITS = 4
"""Each level's bound is 16 times that of the level below."""
_LOWEST_EXPONENT = -152
MAX_LEVEL = 71
"""Its bound, 2 ** 132, exceeds the difference of any two float32 values."""
WEIGHT_WORDS = 2


def level_of(magnitude: float) -> int:
    """Return the lowest level whose bound exceeds ``magnitude``; 0 for an unchanged tensor."""
    if not magnitude:
        return 0
    return min(max(1, math.ceil((math.frexp(magnitude)[1] - _LOWEST_EXPONENT) / _LEVEL_BITS)), MAX_LEVEL)


def bound_of(level: int) -> float:
    """Return the bound on the changes in a tensor of this level."""
    return math.ldexp(1.0, _LEVEL_BITS * level + _LOWEST_EXPONENT)


def range_ring(tensors: int) -> WideRing:
    """Return the layout of a range vector: the weight, then ``MAX_LEVEL`` words for each tensor."""
    return WideRing(np.concatenate([[WEIGHT_WORDS], np.ones(tensors * MAX_LEVEL, np.int64)]))


def encode_weight(weight: int) -> Words:
    return to_words(weight.to_bytes(WEIGHT_WORDS * WORD_BYTES, "little"))


def range_vector(weight: int, levels: Sequence[int], random: RandomBytes) -> Words:
    """Return a member's input to range agreement."""
    noise = to_words(random(WORD_BYTES * MAX_LEVEL * len(levels))).reshape(-1, MAX_LEVEL)
    is_reached = np.arange(MAX_LEVEL) < np.array(levels, np.int64)[:, None]
    return np.concatenate([encode_weight(weight), (noise * is_reached).reshape(-1)])


def agree_on_ranges(cohort_id: CohortId, vectors: Iterable[Words], tensors: int) -> Ranges:
    """Sum the range vectors of all members, masked or not."""
    total = range_ring(tensors).add(vectors)
    is_reached = total[WEIGHT_WORDS:].reshape(tensors, MAX_LEVEL) != 0
    levels = (is_reached * np.arange(1, MAX_LEVEL + 1)).max(1).astype(np.uint8)
    return Ranges(cohort_id, min(to_integer(total[:WEIGHT_WORDS]), MAX_TOTAL_WEIGHT), levels.tobytes())
