"""Range agreement: before masking, a cohort learns its total weight and a bound on the changes in each tensor.

Both come from a small sum under pairwise masks. For each tensor, a member sends a random word for every level up to
the level of its largest change, and zeros above. The highest nonzero word of the sum is the highest level of any
member. The words below it are random, so the sum reveals neither whose level it is nor any other member's level.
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
"""The grid for compression, which has no bits to spare. A level costs a word, so only usual changes get finer steps."""
WEIGHT_WORDS = 2


def level_of(magnitude: float, grid: Grid = EXACT_GRID) -> int:
    """Return the lowest level whose bound exceeds ``magnitude``; 0 for an unchanged tensor."""
    if magnitude == 0:
        return 0
    _, exponent = math.frexp(magnitude)
    return bisect.bisect_left(grid, exponent, lo=1, hi=len(grid) - 1)


def bound_of(level: int, grid: Grid = EXACT_GRID) -> float:
    """Return the bound on the changes in a tensor of this level."""
    return math.ldexp(1.0, grid[level])


def range_ring(tensors: int, grid: Grid = EXACT_GRID) -> WideRing:
    """Return the layout of a range vector: the weight, then for each tensor a word for each level above 0."""
    max_level = len(grid) - 1
    level_widths = np.ones(tensors * max_level, np.int64)
    widths = np.concatenate([[WEIGHT_WORDS], level_widths])
    return WideRing(widths)


def encode_weight(weight: int) -> Words:
    return to_words(weight.to_bytes(WEIGHT_WORDS * WORD_BYTES, "little"))


def range_vector(weight: int, levels: Sequence[int], random: RandomBytes, grid: Grid = EXACT_GRID) -> Words:
    """Return a member's input to range agreement."""
    max_level = len(grid) - 1
    random_bytes = random(WORD_BYTES * max_level * len(levels))
    noise = to_words(random_bytes).reshape(-1, max_level)  # a row for each tensor, a column for each level above 0

    tensor_levels = np.array(levels, np.int64).reshape(-1, 1)
    is_reached = np.arange(1, max_level + 1) <= tensor_levels
    level_words = np.where(is_reached, noise, np.uint32(0))
    return np.concatenate([encode_weight(weight), level_words.reshape(-1)])


def agree_on_ranges(cohort_id: CohortId, vectors: Iterable[Words], tensors: int, grid: Grid = EXACT_GRID) -> Ranges:
    """Return the total weight and each tensor's highest level, given all members' range vectors, masked or not."""
    total = range_ring(tensors, grid).add(vectors)
    weight = to_integer(total[:WEIGHT_WORDS])

    max_level = len(grid) - 1
    level_words = total[WEIGHT_WORDS:].reshape(tensors, max_level)
    reached_levels = np.where(level_words != 0, np.arange(1, max_level + 1), 0)
    levels = reached_levels.max(axis=1).astype(np.uint8)
    return Ranges(roster=cohort_id, weight=min(weight, MAX_TOTAL_WEIGHT), levels=levels.tobytes())
