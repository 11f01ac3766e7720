"""Converts a column to numbers so that each value depends only on its cell and on node.toml."""

import re
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_types import decoded, is_number, is_text, matches
from appliance.tables.date_parsing import has_format, is_numeric_format, looks_like_date, parse_day
from appliance.tables.number_parsing import TRAILING_PLUS, NotANumberError, number_readings
from appliance.tables.numeric_column import THOUSANDS, NumericColumn, require_text
from appliance.tables.total_rows import Mask
from appliance.tables.value_matching import MISSING_MARKERS, code_value

_SETTING = "in node.toml, under this data"
_DAYS, _ANY_UNIT = "days", "any"


class _Cell(NamedTuple):
    """A cell's number, as text because a detour through float64 may round differently, or the reason for none."""

    number: str | None = None
    unit: str = _ANY_UNIT
    problem: str = ""
    needs_format: bool = False


class PrivateColumn(NumericColumn):
    """A numeric column in which an invalid cell is missing. The constructor raises UnsupportedTypeError.

    Attributes:
        problems: masks of invalid rows, each with its first cell, whose problem is to follow the column's name.
    """

    def __init__(self, name: str, column: pa.ChunkedArray, mapping: ColumnMapping, default: str, typed: Mask) -> None:
        """``default`` is the file format's decimal mark, if any. ``typed`` marks text made from a number or a date."""
        column = decoded(column)
        has_text = is_text(column.type)
        super().__init__(name, pa.chunked_array([], pa.null()) if has_text else column, ColumnMapping())
        self._mapping, self._default = mapping, default
        self._codes = mapping.value_map(name)
        self._number_codes = {
            float(number): value
            for code, value in self._codes.items()
            if isinstance(number := code_value(code), Decimal)
        }
        self._numeric_format = mapping.date_format if is_numeric_format(mapping.date_format) else ""
        self.problems: list[tuple[Mask, _Cell]] = []
        if has_text or (is_number(column.type) and (self._codes or self._numeric_format)):
            self._read_cells(require_text(column).fill_null(""), typed | (not has_text))
        elif self._codes and not pa.types.is_null(column.type):
            self._unmapped(column)
            stored = self._convert(pa.float64()).cast(pa.string())
            self._codes, self._number_codes, self._numeric_format = {}, {}, ""
            self._read_cells(pc.coalesce(self._mapped, stored, ""), np.ones(len(column), bool))
            self._mapped, self.problems = None, self.problems[:1]

    def _read_cells(self, text: pa.ChunkedArray, typed: Mask) -> None:
        is_plain = self._find_plain(text)
        cells, indices = [_Cell(unit="")], np.zeros(len(text), np.int32)
        for is_typed in (False, True):
            rows = ~is_plain & (typed == is_typed)
            encoded = pc.dictionary_encode(text.filter(rows).combine_chunks())
            indices[rows] = len(cells) + encoded.indices.to_numpy()
            cells += [self._read_cell(cell, is_typed=is_typed) for cell in encoded.dictionary.to_pylist()]
        plain = pc.replace_substring(text, ",", ".") if self._mapping.decimal == "," else text
        self._values = pc.if_else(is_plain, plain, pa.array([cell.number for cell in cells], pa.string()).take(indices))
        invalid = np.array([bool(cell.problem) for cell in cells])[indices]
        self.problems = [(invalid, cells[indices[invalid.argmax()]])]
        units, codes = np.unique([cell.unit for cell in cells], return_inverse=True)
        if {*units} - {"", _ANY_UNIT}:
            self.problems.append(self._compare_units(text, units, codes[indices]))
        if _Cell() in cells and "-" not in self._codes and not self.is_days and matches(text, r"^\s*-$").any():
            self.warnings.append(f"has dashes, which are read as missing; {self._dash_remedy}")
        if self._default and not self._mapping.decimal:
            is_marked = matches(text, r"\d\.\d") & ~invalid & ~np.isin(units, (_DAYS, _ANY_UNIT))[codes][indices]
            self._warn_of_thousands(pc.utf8_trim_whitespace(text.filter(is_marked)))

    def _warn_of_thousands(self, marked: pa.ChunkedArray) -> None:
        """Warn if the point could separate thousands in most of the numbers that have one."""
        ambiguous = marked.filter(matches(marked, rf"^\D*{THOUSANDS.pattern}\D*$")) if len(marked) else marked
        if 2 * len(ambiguous) > len(marked):
            self.warnings.append(
                f"has {ambiguous[0].as_py()}, which is read with a decimal point. To confirm it, {_SETTING}, set "
                'decimal = "."; if the point separates thousands, set decimal = ","'
            )

    def _find_plain(self, text: pa.ChunkedArray) -> Mask:
        """Return the cells that PyArrow converts as ``_read_cell`` would, and much faster."""
        if self._codes or self._numeric_format:
            return np.zeros(len(text), bool)
        mark = self._mapping.decimal or self._default
        is_plain = matches(text, rf"^-?\d+([{mark or '.'}]\d+)?([eE][+-]?\d\d?)?$")
        return is_plain if mark else is_plain & ~matches(text, f"^{THOUSANDS.pattern}$")

    def _read_cell(self, cell: str, *, is_typed: bool) -> _Cell:
        text, mapped = cell.strip(), None
        if self._codes and (text in self._codes or not THOUSANDS.fullmatch(text)):  # 9.000 need not be the code 9
            (mapped,) = self._mapping.translate(self._name, [cell])
        if mapped is None:
            if text == "-" and cell.endswith(" "):
                return _Cell(problem=f"has a dash, which may be zero or missing; {self._dash_remedy}")
            formats = (".", self._numeric_format) if is_typed else (self._mapping.decimal, self._mapping.date_format)
            result = self._parse(text, *formats)
            if result.number is None or result.unit in {"%", _DAYS} or float(result.number) not in self._number_codes:
                return result
            mapped = self._number_codes[float(result.number)]
        mark = "," if mapped.rfind(",") > mapped.rfind(".") else "."
        date_format = self._mapping.date_format if looks_like_date(mapped) else ""
        return self._parse(mapped.strip(), mark, date_format)._replace(unit=_ANY_UNIT)

    def _parse(self, text: str, decimal: str, date_format: str) -> _Cell:
        if text in MISSING_MARKERS:
            return _Cell()
        is_date = bool(date_format) and has_format(text, date_format)
        is_grade = not self._mapping.is_legacy and re.search(TRAILING_PLUS, text)
        readings, unit = ({}, "") if is_date or is_grade else number_readings(text)
        if readings:
            return self._choose_reading(text, readings, unit, decimal)
        if not (is_date or looks_like_date(text)):
            remedy = f"if that is a code, {_SETTING}, set {self._as_missing(text)}"
            return _Cell(problem=f"is not a number: {text[:40]!r}; {remedy}")
        try:
            days = parse_day(text, date_format)
        except NotANumberError as error:
            return _Cell(problem=str(error), needs_format=error.needs_format)
        if is_date and "%y" in date_format and not self.warnings:
            self._warn_of_two_digit_years()
        return _Cell() if days is None else _Cell(repr(days), _DAYS)

    def _choose_reading(self, text: str, readings: dict[str, str], unit: str, decimal: str) -> _Cell:
        mark = decimal or self._default
        if not decimal and len({*readings.values()}) > 1 and not (mark and mark in text and unit in {"", "%"}):
            choices = ", or ".join(f'decimal = "{each}" for {float(number):g}' for each, number in readings.items())
            problem = f"has {text[:40]!r}, which needs a declared decimal mark; {_SETTING}, set {choices}"
            return _Cell(problem=problem, needs_format=True)
        other = next(iter(readings))
        if mark and mark not in readings:
            remedy = f'correct the value, or {_SETTING}, set decimal = "{other}"'
            return _Cell(problem=f'has {text[:40]!r}, but the decimal mark is "{mark}"; {remedy}', needs_format=True)
        return _Cell(readings[mark or other], unit)

    def _compare_units(self, text: pa.ChunkedArray, units: NDArray[Any], codes: NDArray[np.intp]) -> tuple[Mask, _Cell]:
        """Return the rows that conflict with the unit that fits most rows. This changes no value."""
        is_zero = pc.equal(self._convert(pa.float64()), 0).fill_null(False).to_numpy()
        has_unit, is_bare = (units != _ANY_UNIT)[codes], (units == "")[codes]
        conflicts = {
            unit: has_unit & (codes != code) & ~(is_bare & (is_zero if unit == "%" else unit != _DAYS))
            for code, unit in enumerate(units)
            if unit != _ANY_UNIT
        }
        unit = min(conflicts, key=lambda each: conflicts[each].sum())
        self.is_days, rows = unit == _DAYS, conflicts[unit]
        value = text[int(rows.argmax())].as_py().strip()[:40]
        if self.is_days:
            problem = f"has {value!r} among dates; correct it, or {_SETTING}, set {self._as_missing(value)}"
        elif self._numeric_format and has_format(value, self._numeric_format):
            problem = f"has {value!r}, which date_format makes a date; write dates as 2024-03-17, and remove that key"
        else:
            problem = f"has {value!r} among values in another unit; write all values in one unit"
        return rows, _Cell(problem=problem)

    def _as_missing(self, code: str) -> str:
        return escape_unprintable(f'values."{self._name}" = {{ "{code[:40]}" = "" }}')

    @property
    def _dash_remedy(self) -> str:
        return f'{_SETTING}, set {self._as_missing("-")} or {{ "-" = 0 }}'
