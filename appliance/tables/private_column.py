"""Converts a column to numbers so that each value depends only on its cell and on node.toml."""

import re
from decimal import Decimal
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.common.toml_text import format_setting
from appliance.tables.column_mapping import ColumnMapping, censored_value_hint
from appliance.tables.column_types import decode_dictionary, is_number, is_text, matches
from appliance.tables.date_parsing import has_format, is_numeric_format, looks_like_date, looks_like_duration, parse_day
from appliance.tables.number_parsing import TRAILING_PLUS, NotANumberError, number_readings
from appliance.tables.numeric_column import THOUSANDS, NumericColumn, require_text
from appliance.tables.total_rows import Mask
from appliance.tables.value_matching import MISSING_MARKERS, code_value

_SETTING = "in node.toml, under this data"
_DAYS = "days"
_ANY_UNIT = "any"
_UNPADDED_DASH = r"^\s*-$"


class _Cell(NamedTuple):
    """The result of reading one cell. The defaults describe a missing value.

    Attributes:
        number: the number as text, because a detour through float64 may round differently; None if there is none.
        unit: a currency, %, ``_DAYS``, "" for a bare number, or ``_ANY_UNIT`` if the cell conflicts with no unit.
        problem: why the cell is invalid, as text to follow the column's name; empty if it is valid.
        needs_format: see ``InvalidValueError``.
    """

    number: str | None = None
    unit: str = _ANY_UNIT
    problem: str = ""
    needs_format: bool = False


class PrivateColumn(NumericColumn):
    """A numeric column in which an invalid cell is missing. The constructor raises UnsupportedTypeError.

    Attributes:
        problems: pairs of a mask of invalid rows and the cell that describes the first of these rows.
    """

    def __init__(self, name: str, column: pa.ChunkedArray, mapping: ColumnMapping, default: str, typed: Mask) -> None:
        """``default`` is the file format's decimal mark, if any. ``typed`` marks text made from a number or a date."""
        column = decode_dictionary(column)
        has_text = is_text(column.type)
        # The base class would infer the format of text from all rows, so it gets neither text nor the mapping.
        typed_column = pa.chunked_array([], pa.null()) if has_text else column
        super().__init__(name, typed_column, ColumnMapping())

        self._mapping = mapping
        self._default_decimal = default
        self._numeric_format = mapping.date_format if is_numeric_format(mapping.date_format) else ""
        self.problems: list[tuple[Mask, _Cell]] = []

        self._codes = mapping.value_map(name)
        self._number_codes: dict[float, str] = {}
        for code, value in self._codes.items():
            number = code_value(code)
            if isinstance(number, Decimal):
                self._number_codes[float(number)] = value

        settings_affect_numbers = bool(self._codes or self._numeric_format)
        if has_text:
            self._read_cells(require_text(column).fill_null(""), typed)
        elif is_number(column.type) and settings_affect_numbers:
            self._read_cells(require_text(column).fill_null(""), typed=np.ones_like(typed))
        elif self._codes and not pa.types.is_null(column.type):
            self._read_with_codes(column)

    def _read_with_codes(self, column: pa.ChunkedArray) -> None:
        """Read a column of dates, durations or booleans, of which node.toml maps some to other values."""
        self._set_aside_mapped(column)
        stored = self._convert(pa.float64()).cast(pa.string())
        text = pc.coalesce(self._mapped_cells, stored, "")

        # The text has the mapped values, so no setting must apply to it again.
        self._mapped_cells = None
        self._codes = {}
        self._number_codes = {}
        self._numeric_format = ""
        self._read_cells(text, typed=np.ones(len(column), bool))

        # Keep only the invalid cells. A conflict of units would be false, because dates are bare numbers in the text.
        del self.problems[1:]

    def _read_cells(self, text: pa.ChunkedArray, typed: Mask) -> None:
        """Set the values, ``problems`` and ``warnings`` from the text of each cell."""
        is_plain = self._find_plain(text)
        cells, indices = self._read_distinct_cells(text, typed, is_plain)
        plain = text
        if self._mapping.decimal == ",":
            plain = pc.replace_substring(text, ",", ".")
        numbers = pa.array([cell.number for cell in cells], pa.string())
        self._values = pc.if_else(is_plain, plain, numbers.take(indices))

        has_problem = np.array([bool(cell.problem) for cell in cells])
        is_invalid = has_problem[indices]
        first_invalid = cells[indices[is_invalid.argmax()]]
        self.problems = [(is_invalid, first_invalid)]

        units, unit_codes = np.unique([cell.unit for cell in cells], return_inverse=True)
        explicit_units = set(units) - {"", _ANY_UNIT}
        if explicit_units:
            self.problems.append(self._compare_units(text, units, unit_codes[indices]))

        has_missing = _Cell() in cells
        dash_may_be_zero = "-" not in self._codes and not self.is_days
        if has_missing and dash_may_be_zero and matches(text, _UNPADDED_DASH).any():
            self.warnings.append(f"has dashes, which are read as missing; {self._dash_remedy}")

        if self._default_decimal and not self._mapping.decimal:
            is_number_unit = ~np.isin(units, (_DAYS, _ANY_UNIT))
            is_number_cell = is_number_unit[unit_codes]
            is_marked = matches(text, r"\d\.\d") & ~is_invalid & is_number_cell[indices]
            marked = pc.utf8_trim_whitespace(text.filter(is_marked))
            self._warn_of_thousands(marked)

    def _read_distinct_cells(
        self, text: pa.ChunkedArray, typed: Mask, is_plain: Mask
    ) -> tuple[list[_Cell], NDArray[np.int32]]:
        """Return the distinct cells, and each row's index into them. Cell 0 stands for all plain rows."""
        cells = [_Cell(unit="")]
        indices = np.zeros(len(text), np.int32)
        for is_typed in (False, True):
            selected = typed if is_typed else ~typed
            rows = selected & ~is_plain
            encoded = pc.dictionary_encode(text.filter(rows).combine_chunks())
            indices[rows] = len(cells) + encoded.indices.to_numpy()
            cells += [self._read_cell(cell, is_typed=is_typed) for cell in encoded.dictionary.to_pylist()]
        return cells, indices

    def _warn_of_thousands(self, marked: pa.ChunkedArray) -> None:
        """Warn if the point could separate thousands in all of ``marked``, the numbers that have a point."""
        if not len(marked):
            return

        is_ambiguous = matches(marked, rf"^\D*{THOUSANDS.pattern}\D*$")
        if is_ambiguous.all():
            self.warnings.append(
                f"has {marked[0].as_py()}, which is read with a decimal point. To confirm it, {_SETTING}, set "
                'decimal = "."; if the point separates thousands, set decimal = ","'
            )

    def _find_plain(self, text: pa.ChunkedArray) -> Mask:
        """Return a mask of the cells that PyArrow converts as ``_read_cell`` would, and much faster."""
        if self._codes or self._numeric_format:
            return np.zeros(len(text), bool)

        known_mark = self._mapping.decimal or self._default_decimal
        mark = known_mark or "."
        is_plain = matches(text, rf"^-?\d+([{mark}]\d+)?([eE][+-]?\d\d?)?$")
        if known_mark:
            return is_plain
        return is_plain & ~matches(text, f"^{THOUSANDS.pattern}$")

    def _read_cell(self, cell: str, *, is_typed: bool) -> _Cell:
        """Read one cell. A code in node.toml applies if it matches the cell's text, or else the cell's number."""
        text = cell.strip()
        if self._codes:
            may_be_code = text in self._codes or not THOUSANDS.fullmatch(text)  # 9.000 may mean 9000, not the code 9
            if may_be_code:
                (mapped,) = self._mapping.translate(self._name, [cell])
                if mapped is not None:
                    return self._read_mapped_value(mapped)

        if text == "-" and cell.endswith(" "):
            return _Cell(problem=f"has a dash, which may be zero or missing; {self._dash_remedy}")

        if is_typed:
            parsed = self._parse(text, decimal=".", date_format=self._numeric_format)
        else:
            parsed = self._parse(text, self._mapping.decimal, self._mapping.date_format)
        if parsed.number is None or parsed.unit in {"%", _DAYS}:
            return parsed

        number = float(parsed.number)
        if number in self._number_codes:
            return self._read_mapped_value(self._number_codes[number])
        return parsed

    def _read_mapped_value(self, value: str) -> _Cell:
        """Read a value from node.toml. Its last point or comma is the decimal mark."""
        mark = "," if value.rfind(",") > value.rfind(".") else "."
        date_format = self._mapping.date_format if looks_like_date(value) else ""
        parsed = self._parse(value.strip(), mark, date_format)
        return parsed._replace(unit=_ANY_UNIT)

    def _parse(self, text: str, decimal: str, date_format: str) -> _Cell:
        """Parse a number, a date or a duration. ``decimal`` and ``date_format`` are empty if they are not declared."""
        if text in MISSING_MARKERS:
            return _Cell()

        is_date = bool(date_format) and has_format(text, date_format)
        is_grade = re.search(TRAILING_PLUS, text)
        if not is_date and not is_grade:
            readings, unit = number_readings(text)
            if readings:
                return self._choose_reading(text, readings, unit, decimal)

        if hint := censored_value_hint(self._name, text):
            return _Cell(problem=f"is not a number: {text[:40]!r}. {hint}")
        if not (is_date or looks_like_date(text)):
            remedy = f"if that is a code, {_SETTING}, set {self._missing_value_setting(text)}"
            return _Cell(problem=f"is not a number: {text[:40]!r}; {remedy}")

        try:
            days = parse_day(text, date_format)
        except NotANumberError as error:
            return _Cell(problem=str(error), needs_format=error.needs_format)

        if is_date and "%y" in date_format and not self.warnings:
            self._warn_of_two_digit_years()
        if days is None:
            return _Cell()
        return _Cell(number=repr(days), unit=_DAYS)

    def _choose_reading(self, text: str, readings: dict[str, str], unit: str, decimal: str) -> _Cell:
        """Choose among a number's readings by the declared decimal mark, or else by the file format's default."""
        is_ambiguous = not decimal and len(set(readings.values())) > 1
        default_applies = self._default_decimal != "" and self._default_decimal in text and unit in {"", "%"}
        if is_ambiguous and not default_applies:
            choices = ", or ".join(
                f"{format_setting('decimal', mark)} for {float(number):g}" for mark, number in readings.items()
            )
            problem = f"has {text[:40]!r}, which needs a declared decimal mark; {_SETTING}, set {choices}"
            return _Cell(problem=problem, needs_format=True)

        fitting_mark = next(iter(readings))
        mark = decimal or self._default_decimal or fitting_mark
        if mark not in readings:
            remedy = f"correct the value, or {_SETTING}, set {format_setting('decimal', fitting_mark)}"
            return _Cell(problem=f'has {text[:40]!r}, but the decimal mark is "{mark}"; {remedy}', needs_format=True)
        return _Cell(number=readings[mark], unit=unit)

    def _unit_conflicts(self, units: NDArray[np.str_], codes: NDArray[np.intp]) -> dict[str, Mask]:
        """Return, for each unit, a mask of the rows that conflict with it. ``codes`` index ``units`` for each row."""
        numbers = self._convert(pa.float64())
        is_zero = pc.equal(numbers, 0).fill_null(False).to_numpy()
        fits_any_unit = (units == _ANY_UNIT)[codes]
        is_bare = (units == "")[codes]

        conflicts = {}
        for code, unit in enumerate(units):
            if unit == _ANY_UNIT:
                continue
            fits = fits_any_unit | (codes == code)
            if unit == "%":
                fits |= is_bare & is_zero
            elif unit != _DAYS:
                fits |= is_bare
            conflicts[unit] = ~fits
        return conflicts

    def _compare_units(
        self, text: pa.ChunkedArray, units: NDArray[np.str_], codes: NDArray[np.intp]
    ) -> tuple[Mask, _Cell]:
        """Return the rows that conflict with the unit that fits most rows, and the problem of the first such row.

        This sets ``is_days`` and ``is_dates``, but changes no value.
        """
        conflicts = self._unit_conflicts(units, codes)
        best_unit = min(conflicts, key=lambda unit: conflicts[unit].sum())
        self.is_days = best_unit == _DAYS
        if self.is_days:
            is_day = (units == _DAYS)[codes]
            first_day = text[int(is_day.argmax())].as_py() or ""
            self.is_dates = not looks_like_duration(first_day.strip())

        rows = conflicts[best_unit]
        first_row = int(rows.argmax())
        value = text[first_row].as_py().strip()[:40]
        if self.is_days:
            problem = f"has {value!r} among dates; correct it, or {_SETTING}, set {self._missing_value_setting(value)}"
        elif self._numeric_format and has_format(value, self._numeric_format):
            problem = f"has {value!r}, which date_format makes a date; write dates as 2024-03-17, and remove that key"
        else:
            problem = f"has {value!r} among values in another unit; write all values in one unit"
        return rows, _Cell(problem=problem)

    def _missing_value_setting(self, code: str) -> str:
        """Return the line of node.toml that maps a code to a missing value."""
        return format_setting(("values", self._name), {code[:40]: ""})

    @property
    def _dash_remedy(self) -> str:
        return f'{_SETTING}, set {self._missing_value_setting("-")} or {{ "-" = 0 }}'
