"""Rounding, and the notes that tell a reader what is rounded or withheld."""

import math

from msgspec.structs import replace

from appliance.analysis.result import ResultTable


def decimals_for(value: float, digits: int) -> int:
    """Return the number of decimals that show ``digits`` significant digits of a value; negative for a large value."""
    return digits - 1 - exponent(value)


def exponent(value: float) -> int:
    """Return the exponent of a value in scientific notation; 0 for the value 0."""
    if not value:
        return 0

    logarithm = math.log10(abs(value))
    return math.floor(logarithm)


def round_to(value: float, decimals: int) -> float:
    rounded = round(float(value), decimals)
    return rounded + 0.0  # turns a negative zero into 0.0


def with_note(table: ResultTable, sentence: str) -> ResultTable:
    """Return a table whose note ends with a further sentence."""
    earlier = table.details.get("note") or ""
    note = f"{earlier} {sentence}".strip()
    return replace(table, details=table.details | {"note": note})
