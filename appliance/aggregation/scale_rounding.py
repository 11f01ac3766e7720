"""Rounding of a mean and a standard deviation to the precision that standardizing needs.

Two exact means of almost the same rows give the row in which they differ. Every operation here is exact in binary
floating point, so all machines get the same bits. The grid is part of the protocol.
"""

import math

from appliance.common.small_counts import MIN_ROWS

_MAX_STEPS = 8
"""The finest grid has this many steps from one power of two to the next."""


def round_scale(mean: float, std: float, rows: float = math.inf) -> tuple[float, float]:
    """Return the finite mean and standard deviation of ``rows`` values, rounded. A constant keeps its value.

    The deviation is rounded up, and the mean to the nearest step. That step follows from the rounded deviation, so it
    says nothing more about the exact one. Rounding again changes nothing.
    """
    if std == 0:
        return mean, 0.0

    step = grid_step(std, rows)
    rounded_std = math.ceil(std / step) * step
    rounded_mean = mean - math.remainder(mean, grid_step(rounded_std, rows))
    return rounded_mean, rounded_std


def grid_step(std: float, rows: float) -> float:
    """Return the grid's step at a standard deviation: an eighth of the power of two below it, or 0 for a constant.

    With fewer than 80 rows the step is larger, because one row moves their mean further.
    """
    if std == 0:
        return 0.0

    steps = _MAX_STEPS
    while steps > 1 and rows < steps * MIN_ROWS:
        steps //= 2
    _, exponent = math.frexp(std)
    return math.ldexp(0.5, exponent) / steps
