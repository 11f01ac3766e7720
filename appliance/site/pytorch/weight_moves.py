"""Tells from sampled weights whether a change of the model is training, or a return to this site's earlier weights.

Honest training also moves towards the site's earlier weights, because they suit its data. So no rule rests on the
direction alone.
"""

import math

import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float64]

MIN_COPY_VALUES = 16
"""Fewer values can resemble each other by accident."""

_MIN_COSINE = 0.5
_MIN_SIGMAS = 4.0
"""The cosine of two random vectors of n values has a standard deviation of 1 / sqrt(n)."""
_MAX_SHARE = 2.0
"""A longer move has another cause than the gap, which may be mere rounding."""
_MIN_JUMP_SHARE = 0.3
_JUMP_FACTOR = 3.0
_MIN_JUMP_COSINE = 0.9
"""Only the step that comes with a jump turns it aside."""
_LANDING_RADIUS = 0.3
_LANDING_FACTOR = 4.0
_MIN_BLEND_COSINE = 0.999
_MIN_CLOSED_SHARE = 0.15
_MIN_COPY_CORRELATION = 0.7


def is_jump(move: Vector, gap: Vector, next_length: float, earlier_length: float) -> bool:
    """Return whether a round's first move goes along ``gap``, and is too long for a step.

    Args:
        next_length: that of the second move, which a higher learning rate would lengthen too.
        earlier_length: that of the previous round's longest step, or 0. The first step from a global model is often
            the longest of its round.
    """
    usual_length = max(next_length, earlier_length)
    if length(move) < _JUMP_FACTOR * usual_length:
        return False

    is_aligned = _is_aligned(move, gap)
    if not earlier_length:
        return is_aligned and _lands(move, gap)
    # A model of a few weights has too few directions for any to be significant.
    return is_aligned or (_lands(move, gap) and length(move) >= _LANDING_FACTOR * usual_length)


def closes_gap(move: Vector, gap: Vector) -> bool:
    """Return whether a move covers a good part of the way to a copy, and so is not merely recorded in that copy."""
    return bool(gap.any()) and float(move @ gap) / float(gap @ gap) >= _MIN_CLOSED_SHARE


def is_blend(move: Vector, gap: Vector) -> bool:
    """Return whether a move goes exactly towards a copy, as the update of a moving average of that copy does."""
    return len(move) >= MIN_COPY_VALUES and cosine(move, gap) >= _MIN_BLEND_COSINE


def resembles(values: Vector, weights: Vector) -> bool:
    """Return whether values may be the weights of some steps earlier or later."""
    if len(values) < MIN_COPY_VALUES:
        return bool(np.allclose(values, weights, rtol=1e-2, atol=0.0))

    has_same_scale = length(values - weights) < length(weights)
    return has_same_scale and cosine(values - values.mean(), weights - weights.mean()) > _MIN_COPY_CORRELATION


def is_trained_copy(copy: tuple[Vector, Vector], weights: tuple[Vector, Vector]) -> bool:
    """Return whether a step has trained a copy of the weights. Each pair has the values before and after the step."""
    old_copy, new_copy = copy
    old_weights, new_weights = weights
    change = new_copy - old_copy
    is_momentum = cosine(new_weights - old_weights, new_copy) < -_MIN_COSINE  # it resembles weights that shrink
    is_record = any(cosine(change, each - old_copy) >= _MIN_JUMP_COSINE for each in weights)  # a snapshot or an average
    return bool(change.any()) and not is_momentum and not is_record


def length(vector: Vector) -> float:
    return math.sqrt(vector @ vector)


def cosine(first: Vector, second: Vector) -> float:
    lengths = length(first) * length(second)
    return float(first @ second) / lengths if lengths else 0.0


def _is_aligned(move: Vector, gap: Vector) -> bool:
    dimensions = np.count_nonzero(gap)
    if not dimensions:
        return False

    share = float(move @ gap) / float(gap @ gap)
    min_cosine = max(_MIN_JUMP_COSINE, _MIN_SIGMAS / math.sqrt(dimensions))
    return _MIN_JUMP_SHARE <= share <= _MAX_SHARE and cosine(move, gap) >= min_cosine


def _lands(move: Vector, gap: Vector) -> bool:
    return length(move - gap) < _LANDING_RADIUS * length(gap)
