"""Converts a site's numbers to the unit that a study states, and applies the study's range of valid values."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.common.data_problems import DataError
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.toml_text import format_key
from appliance.protocol.expectations import DATE_UNIT, Expectation
from appliance.protocol.settings import Data
from appliance.tables.report_lines import GuessWarning
from appliance.tables.value_matching import normalize_value

_EXCEL_OFFSET = -25569
"""Excel's serial number of 1970-01-01, negated. It holds for dates from March 1900."""
_SAS_OFFSET = -3653
_SIGNIFICANT_DIGITS = 12
_MAX_EXACT_POWER = 22
"""float64 holds the powers of ten exactly up to this exponent."""


@dataclass(frozen=True, slots=True)
class Conversion:
    """The function ``value * scale + offset``."""

    scale: float
    offset: float

    def apply(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the converted values. They are rounded, so that 190 cm equals another site's 1.9 m, and a bound."""
        with np.errstate(all="ignore"):
            scaled = values * self.scale
            exponents = np.ceil(np.log10(np.abs(scaled) + abs(self.offset)))
            decimals = (_SIGNIFICANT_DIGITS - exponents).clip(0, _MAX_EXACT_POWER)
            factors = 10.0**decimals
            rounded: NDArray[np.float64] = np.rint((scaled + self.offset) * factors) / factors
        return rounded

    def describe(self) -> str:
        text = f"value * {self.scale:g}"
        if self.offset:
            text += f" {self.offset:+g}"
        return text


def read_conversions(data: Data) -> dict[str, dict[str, Conversion]]:
    """Return a dataset's conversions, by the normalized name of the study's column and then by the study's unit."""
    if not data.scale:
        return {}

    offsets = data.offset or {}
    conversions = {}
    for column, scales in data.scale.items():
        column_offsets = offsets.get(column, {})
        by_unit = {unit: Conversion(scale=scale, offset=column_offsets.get(unit, 0)) for unit, scale in scales.items()}
        conversions[normalize_value(column)] = by_unit
    return conversions


def choose_conversion(column: str, expectation: Expectation, by_unit: Mapping[str, Conversion]) -> Conversion | None:
    """Return the conversion to a study's unit; None if the study states no unit, or the site converts to none.

    Raises DataError if the site converts the column only to other units.
    """
    unit = expectation.unit
    if not unit or not by_unit:
        return None
    if unit in by_unit:
        return by_unit[unit]

    message = (
        f"the study expects {column} in {unit}, but node.toml converts it only to {', '.join(by_unit)}. Under this "
        f"data, set {format_key('scale', column, unit)} to the factor, or to 1 if the file has that unit"
    )
    raise DataError(escape_unprintable(message))


def find_date_error(column: str, example: float, *, is_days: bool, is_converted: bool) -> str:
    """Return why a column that the study takes as dates can't be read, to follow its name; otherwise "".

    A bare number does not show from which day it counts, so the site must declare that.
    """
    scale = format_key("scale", column, DATE_UNIT)
    offset = format_key("offset", column, DATE_UNIT)
    if is_days and is_converted:
        return f"holds dates, but node.toml converts it as numbers; remove {scale} and {offset}"
    if is_days or is_converted:
        return ""

    return (
        f"has numbers such as {example:.10g}, but the study takes it as dates. Export it like 2024-03-17, or in "
        f"node.toml, under this data, set {scale} = 1 and {offset} = {_EXCEL_OFFSET} for Excel's serial dates "
        f'({_SAS_OFFSET} for SAS or Stata, 0 for R). For dates such as 20240317, set date_format = "%Y%m%d"'
    )


def describe_undeclared_dates(column: str) -> str:
    """Return the warning that a study takes a column's dates as plain numbers.

    It is no error, because stored studies have no unit for their dates.
    """
    text = (
        f"{column} holds dates, but the study takes it as plain numbers. They are read as days since 1970, which "
        "differ from another site's serial dates, as from Excel. In the study, set "
        f'{format_key("expect", column, "unit")} = "{DATE_UNIT}"'
    )
    return GuessWarning(escape_unprintable(text))


def apply_range(values: NDArray[Any], expectation: Expectation, *, hides_few: bool) -> tuple[NDArray[Any], str]:
    """Return the values with NaN outside the range, and a warning to follow the column's name ("" for none).

    With ``hides_few``, a range that leaves only a few values leaves none. Otherwise a study could put a narrow range
    around one patient's value, and see whether the column has a value.
    """
    with np.errstate(over="ignore"):
        low, high = np.array(expectation.limits, values.dtype)  # rounded like the values
    is_outside = (values < low) | (values > high)
    outside = int(is_outside.sum())
    if not outside:
        return values, ""

    present = int(np.sum(~np.isnan(values)))
    example = values[is_outside.argmax()]
    warning = (
        f"has {outside} of {present} values outside the study's range ({expectation.describe()}), such as "
        f"{example:g}. They are read as missing"
    )
    if hides_few and 0 < present - outside < MIN_ROWS:
        is_outside[:] = True
        warning += f", and so are the others, because fewer than {MIN_ROWS} values could identify a person"
    if expectation.unit:
        warning += ". If the file has another unit, set scale in node.toml"
    return np.where(is_outside, np.nan, values), warning
