"""The numbers of a result, rounded for a reader."""

import math

from appliance.analysis.result import Cell

ABSENT = "-"
_MAX_DECIMALS = 7
_MAX_FIXED = 1e9
_MAX_LOG_RATIO = 700


def format_cell(cell: Cell, digits: int = 4) -> str:
    """Format any value. A float keeps its integer part, and otherwise ``digits`` significant digits."""
    if not isinstance(cell, float):
        return ABSENT if cell is None else str(cell)
    if 10 ** (digits - 1) <= abs(cell) < _MAX_FIXED:
        return f"{cell:.0f}"
    return f"{cell or 0:.{digits}g}"


def format_percent(ratio: float) -> str:
    """Format a proportion as a percentage without its sign. Only 0 and 1 become 0.0 and 100.0."""
    return "<0.1" if 0 < ratio < 0.0005 else ">99.9" if 0.9995 <= ratio < 1 else f"{100 * ratio:.1f}"


def format_p(p: float | None) -> str:
    if p is None:
        return ABSENT
    return "<0.001" if p < 0.001 else ">0.99" if p > 0.99 else f"{p:.{3 if p < 0.1 else 2}f}"


def format_spread(mean: float, sd: float, overall_sd: float) -> list[str]:
    """Format a mean and its standard deviation with the decimals that give ``overall_sd`` three digits."""
    return _format_alike([mean, sd], max(2 - _exponent(overall_sd), 1 - _exponent(sd)))


def format_estimate(estimate: float, lower: float, upper: float, *, is_ratio: bool) -> tuple[str, str]:
    """Format an estimate and its interval, with enough digits to tell the bounds apart.

    ``is_ratio``: the values are logarithms, and the ratios are shown.
    """
    values = [estimate, lower, upper]
    if is_ratio and not -math.log(100) < lower <= upper < math.log(1000):
        texts = [_format_ratio(value) for value in values]
    else:
        values = [math.exp(value) for value in values] if is_ratio else values
        size = max(*map(abs, values), is_ratio)
        texts = _format_alike(values, max(3 - _exponent(size), -_exponent(values[2] - values[1])))
    return texts[0], f"{texts[1]} to {texts[2]}"


def _format_ratio(logarithm: float) -> str:
    if abs(logarithm) > _MAX_LOG_RATIO:
        return ">1e+300" if logarithm > 0 else "<1e-300"
    ratio = math.exp(logarithm)
    return f"{ratio:.0f}" if 100 <= ratio < 1e6 else f"{ratio:.3g}"


def _format_alike(values: list[float], decimals: int) -> list[str]:
    size = max(map(abs, values))
    if size < _MAX_FIXED and (decimals <= _MAX_DECIMALS or size >= 0.1):
        return [f"{value:.{min(max(decimals, 0), 12)}f}" for value in values]
    return [f"{value:.{min(max(decimals + _exponent(size), 2), 9)}e}" for value in values]


def _exponent(value: float) -> int:
    return math.floor(math.log10(abs(value))) if value else 0
