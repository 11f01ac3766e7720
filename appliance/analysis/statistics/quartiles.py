"""Quartiles from counts alone: a search among the numbers with ten significant digits, which needs no bounds."""

import functools

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums

_BRANCHES, _PASSES = 64, 7
_ZERO = _BRANCHES**_PASSES // 2
"""The index of 0 in the ordered numbers, which reach from about -1e124 to 1e124."""
_FIRST_MANTISSA, _PER_DECADE, _LOWEST_EXPONENT = 10**9, 9 * 10**9, -129


def quartiles(values: NDArray[np.float64], count: int) -> Sums[list[float]]:
    """Interpolate between the two nearest ranks, like R and NumPy. ``count`` is the total number of values."""
    values = np.sort(values)
    positions = [divmod((count - 1) * quarter, 4) for quarter in (1, 2, 3)]
    starts = {rank: 0 for below, rest in positions for rank in (below, below + bool(rest))}
    for width in (_BRANCHES**power for power in reversed(range(_PASSES))):
        ranges = sorted(set(starts.values()))
        (totals,) = yield [np.searchsorted(values, [_limits(start, width) for start in ranges], "right")]
        for rank, start in starts.items():
            starts[rank] += width * int((totals[ranges.index(start)] <= rank).sum())
    found = {rank: _number(index) for rank, index in starts.items()}
    return [found[below] + (found[below + bool(rest)] - found[below]) * rest / 4 for below, rest in positions]


@functools.lru_cache(maxsize=1024)
def _limits(start: int, width: int) -> list[float]:
    """Return the limits between the branches. They lie between two numbers, so each value is rounded to the nearest."""
    return [
        (_number(index - 1) + _number(index)) / 2 for index in range(start + width, start + _BRANCHES * width, width)
    ]


def _number(index: int) -> float:
    if index == _ZERO:
        return 0.0
    decade, offset = divmod(abs(index - _ZERO) - 1, _PER_DECADE)
    return float(f"{'-' if index < _ZERO else ''}{_FIRST_MANTISSA + offset}e{_LOWEST_EXPONENT + decade}")
