"""Quartiles from counts alone: a search among the numbers with ten significant digits, which needs no bounds."""

import functools

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums

_BRANCHES = 64
_PASSES = 7
_ZERO = _BRANCHES**_PASSES // 2
"""The index of 0 in the ordered numbers, which reach from about -1e124 to 1e124."""
_FIRST_MANTISSA = 10**9
_PER_DECADE = 9 * 10**9
_LOWEST_EXPONENT = -129


def quartiles(values: NDArray[np.float64], count: int) -> Sums[list[float]]:
    """Return the three quartiles of all sites' values, whose total number is ``count``.

    Each quartile is interpolated between the two nearest ranks, as in R and NumPy.
    """
    neighbours = []
    ranks = []
    for quartile in (1, 2, 3):
        rank_below, quarters = divmod((count - 1) * quartile, 4)
        rank_above = rank_below + 1 if quarters else rank_below
        neighbours.append((rank_below, rank_above, quarters))
        ranks += [rank_below, rank_above]

    values = np.sort(values)
    value_at = yield from _find_ranks(values, ranks)

    results = []
    for rank_below, rank_above, quarters in neighbours:
        gap = value_at[rank_above] - value_at[rank_below]
        results.append(value_at[rank_below] + gap * quarters / 4)
    return results


def _find_ranks(sorted_values: NDArray[np.float64], ranks: list[int]) -> Sums[dict[int, float]]:
    """Return the value at each rank (from 0) among all sites' values.

    Each sum splits the range of indices that holds a rank into branches, and keeps the branch that holds the rank.
    """
    starts = dict.fromkeys(ranks, 0)
    for power in reversed(range(_PASSES)):
        width = _BRANCHES**power
        distinct_starts = sorted(set(starts.values()))
        limits = [_limits(start, width) for start in distinct_starts]
        (totals,) = yield [np.searchsorted(sorted_values, limits, side="right")]

        for rank, start in starts.items():
            counts_up_to_limits = totals[distinct_starts.index(start)]
            branch = int(np.count_nonzero(counts_up_to_limits <= rank))
            starts[rank] = start + width * branch

    return {rank: _number(index) for rank, index in starts.items()}


@functools.lru_cache(maxsize=1024)
def _limits(start: int, width: int) -> list[float]:
    """Return the limits between the branches. They lie between two numbers, so each value is rounded to the nearest."""
    branch_starts = range(start + width, start + _BRANCHES * width, width)
    return [(_number(index - 1) + _number(index)) / 2 for index in branch_starts]


def _number(index: int) -> float:
    """Return the number at an index in the ascending order of all numbers with ten significant digits."""
    if index == _ZERO:
        return 0.0

    decade, offset = divmod(abs(index - _ZERO) - 1, _PER_DECADE)
    sign = "-" if index < _ZERO else ""
    mantissa = _FIRST_MANTISSA + offset
    exponent = _LOWEST_EXPONENT + decade
    return float(f"{sign}{mantissa}e{exponent}")
