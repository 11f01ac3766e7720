"""Range agreement: before masking, a cohort learns its total weight and a bound on the changes in each tensor.

Both come from a small sum under pairwise masks. For each tensor, a member sends a random word for every level up to
that of its largest change, and zeros above. The highest nonzero word of the sum is the highest level of any member, and
the words below it are random, so the sum reveals neither whose level it is nor any other member's.
"""

import bisect
import math
from collections.abc import Iterable, Sequence

import numpy as np

from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, Words, to_integer, to_words
from appliance.common.random import RandomBytes
from appliance.protocol.secagg_messages import MAX_TOTAL_WEIGHT, CohortId, Ranges

Grid = tuple[int, ...]
"""The exponent of each level's bound. The last bound, 2 ** 132, exceeds the difference of any two float32 values."""
EXACT_GRID: Grid = tuple(range(-152, 133, 4))
FINE_GRID: Grid = tuple(sorted({*EXACT_GRID, *range(-28, 5)}))
"""For compression, which has no bits to spare. Each level costs a word, so only the usual changes have finer steps."""
WEIGHT_WORDS = 2


def level_of(magnitude: float, grid: Grid = EXACT_GRID) -> int:
    """Return the lowest level whose bound exceeds ``magnitude``; 0 for an unchanged tensor."""
    return bisect.bisect_left(grid, math.frexp(magnitude)[1], 1, len(grid) - 1) if magnitude else 0


def bound_of(level: int, grid: Grid = EXACT_GRID) -> float:
    """Return the bound on the changes in a tensor of this level."""
    return math.ldexp(1.0, grid[level])


def range_ring(tensors: int, grid: Grid = EXACT_GRID) -> WideRing:
    """Return the layout of a range vector: the weight, then for each tensor a word for each level above 0."""
    return WideRing(np.concatenate([[WEIGHT_WORDS], np.ones(tensors * (len(grid) - 1), np.int64)]))


def encode_weight(weight: int) -> Words:
    return to_words(weight.to_bytes(WEIGHT_WORDS * WORD_BYTES, "little"))


def range_vector(weight: int, levels: Sequence[int], random: RandomBytes, grid: Grid = EXACT_GRID) -> Words:
    """Return a member's input to range agreement."""
    max_level = len(grid) - 1
    noise = to_words(random(WORD_BYTES * max_level * len(levels))).reshape(-1, max_level)
    is_reached = np.arange(max_level) < np.array(levels, np.int64)[:, None]
    return np.concatenate([encode_weight(weight), (noise * is_reached).reshape(-1)])


def agree_on_ranges(cohort_id: CohortId, vectors: Iterable[Words], tensors: int, grid: Grid = EXACT_GRID) -> Ranges:
    """Sum the range vectors of all members, masked or not."""
    total = range_ring(tensors, grid).add(vectors)
    is_reached = total[WEIGHT_WORDS:].reshape(tensors, len(grid) - 1) != 0
    levels = (is_reached * np.arange(1, len(grid))).max(1).astype(np.uint8)
    return Ranges(cohort_id, min(to_integer(total[:WEIGHT_WORDS]), MAX_TOTAL_WEIGHT), levels.tobytes())
