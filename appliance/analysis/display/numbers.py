"""The numbers of a result, rounded for a reader."""

import math

from appliance.analysis.result import Cell
from appliance.analysis.statistics.rounding import decimals_for, exponent

ABSENT = "-"
_MAX_DECIMALS = 7
_MAX_FIXED = 1e9
_MAX_LOG_RATIO = 700


def format_cell(cell: Cell, digits: int = 4) -> str:
    """Format any value. A float keeps its integer part, and otherwise ``digits`` significant digits."""
    if cell is None:
        return ABSENT
    if not isinstance(cell, float):
        return str(cell)
    if cell == 0:  # also a negative zero
        return "0"

    if 10 ** (digits - 1) <= abs(cell) < _MAX_FIXED:
        return f"{cell:.0f}"
    return f"{cell:.{digits}g}"


def format_percent(ratio: float, decimals: int = 1) -> str:
    """Format a proportion as a percentage without the percent sign. Only 0 and 1 become 0.0 and 100.0."""
    if 0 < ratio < 0.0005:
        return "<0.1"
    if 0.9995 <= ratio < 1:
        return ">99.9"

    percent = 100 * ratio
    return f"{percent:.{decimals}f}"


def format_p(p: float | None) -> str:
    if p is None:
        return ABSENT
    if p < 0.001:
        return "<0.001"
    if p > 0.99:
        return ">0.99"
    if p < 0.1:
        return f"{p:.3f}"
    return f"{p:.2f}"


def format_spread(mean: float, sd: float, overall_sd: float) -> list[str]:
    """Format a mean and its standard deviation, with decimals for three digits of ``overall_sd`` and two of ``sd``."""
    decimals = max(decimals_for(overall_sd, digits=3), decimals_for(sd, digits=2))
    # Trailing zeros would claim digits that rounded figures lack.
    while decimals > 0 and all(round(value, decimals - 1) == value for value in (mean, sd)):
        decimals -= 1
    return _format_alike([mean, sd], decimals)


def format_estimate(estimate: float, lower: float, upper: float, *, is_ratio: bool) -> tuple[str, str]:
    """Return the texts of an estimate and of its interval, with enough digits to tell the bounds apart.

    With ``is_ratio``, the arguments are logarithms, and the texts show the ratios.
    """
    if is_ratio:
        is_moderate = -math.log(100) < lower <= upper < math.log(1000)
        if not is_moderate:
            return _format_ratio(estimate), f"{_format_ratio(lower)} to {_format_ratio(upper)}"

        estimate = math.exp(estimate)
        lower = math.exp(lower)
        upper = math.exp(upper)

    magnitude = max(abs(estimate), abs(lower), abs(upper))
    if is_ratio:
        magnitude = max(magnitude, 1)
    decimals = max(decimals_for(magnitude, digits=4), decimals_for(upper - lower, digits=1))

    estimate_text, lower_text, upper_text = _format_alike([estimate, lower, upper], decimals)
    return estimate_text, f"{lower_text} to {upper_text}"


def _format_ratio(logarithm: float) -> str:
    if abs(logarithm) > _MAX_LOG_RATIO:
        return ">1e+300" if logarithm > 0 else "<1e-300"
    ratio = math.exp(logarithm)
    return f"{ratio:.0f}" if 100 <= ratio < 1e6 else f"{ratio:.3g}"


def _format_alike(values: list[float], decimals: int) -> list[str]:
    """Format all values with the same precision: in fixed notation, unless they are very large or very small."""
    magnitude = max(abs(value) for value in values)
    has_few_leading_zeros = decimals <= _MAX_DECIMALS or magnitude >= 0.1
    if magnitude < _MAX_FIXED and has_few_leading_zeros:
        precision = min(max(decimals, 0), 12)
        return [f"{value:.{precision}f}" for value in values]

    mantissa_decimals = decimals + exponent(magnitude)
    precision = min(max(mantissa_decimals, 2), 9)
    return [f"{value:.{precision}e}" for value in values]
