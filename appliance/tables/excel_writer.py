"""Writes a table as an .xlsx workbook."""

import datetime
import decimal
import math
import re
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa

from appliance.common.errors import OperatorError
from appliance.tables.column_types import is_number, readable_text
from appliance.tables.csv_reader import CsvFile
from appliance.tables.excel_reader import ExcelFile
from appliance.tables.table_file import TableFile

if TYPE_CHECKING:
    from xlsxwriter.format import Format
    from xlsxwriter.worksheet import Worksheet

_MAX_SHEET_ROWS = 2**20
_MAX_SHEET_COLUMNS = 2**14
_MAX_CELL_CHARS = 2**15 - 1
_MAX_CELL_DIGITS = 15
_SCIENTIFIC_NOTATION = -1
_DATE_FORMATS = {
    datetime.date: "yyyy-mm-dd",
    datetime.datetime: "yyyy-mm-dd hh:mm:ss",
    datetime.time: "hh:mm:ss",
    datetime.timedelta: "[h]:mm:ss",
}


class _NumberForm(NamedTuple):
    """How a number is written. ``decimals`` is ``_SCIENTIFIC_NOTATION`` if it has an exponent."""

    decimals: int
    ends_in_zero: bool
    may_be_thousands: bool


def write_workbook(file: TableFile, extra: pa.Table, path: Path) -> None:
    """Write a file's columns and the columns of ``extra`` to one sheet. Raises OperatorError and OSError."""
    try:
        import xlsxwriter  # noqa: PLC0415 - only this format needs it
    except ImportError:
        raise OperatorError(
            "writing a workbook needs xlsxwriter", remedy="install it, or write .csv or .parquet"
        ) from None

    header = [*file.header, *extra.column_names]
    if len(extra) >= _MAX_SHEET_ROWS or len(header) > _MAX_SHEET_COLUMNS:
        raise OperatorError(f"{file.path} has more rows or columns than a sheet holds", remedy="write .csv or .parquet")

    numbers = _number_columns(file) if isinstance(file, CsvFile) else {}
    with path.open("wb") as sink, tempfile.TemporaryDirectory(prefix=".", dir=path.parent) as scratch:
        book = xlsxwriter.Workbook(sink, {"constant_memory": True, "tmpdir": scratch, "use_zip64": True})
        sheet = book.add_worksheet()

        formats = {kind: book.add_format({"num_format": text}) for kind, text in _DATE_FORMATS.items()}
        for column, decimals in numbers.items():
            if decimals:
                fixed_point = book.add_format({"num_format": "0." + "0" * decimals})
                sheet.set_column(first_col=column, last_col=column, width=None, cell_format=fixed_point)

        try:
            rows = chain([header], _sheet_rows(file, extra, numbers))
            for row, cells in enumerate(rows):
                for column, cell in enumerate(cells):
                    _write_cell(sheet, (row, column), cell, formats)
        finally:
            try:
                book.close()
            except xlsxwriter.exceptions.FileCreateError as error:
                raise error.args[0] from None  # the underlying OSError


def _sheet_rows(file: TableFile, extra: pa.Table, numbers: Collection[int]) -> Iterator[Sequence[object]]:
    """Yield the cells of each row. The text in the columns ``numbers`` is converted to floats."""
    if isinstance(file, ExcelFile):
        if not extra.num_columns:
            yield from file.rows
            return
        extra_rows = zip(*extra.to_pydict().values(), strict=True)
        for file_cells, extra_cells in zip(file.rows, extra_rows, strict=True):
            yield [*file_cells, *extra_cells]
        return

    for batch in file.batches_with(extra):
        columns = [_sheet_cells(column) for column in batch.columns]
        for index in numbers:
            for row, cell in enumerate(columns[index]):
                if re.search(r"\d", cell):
                    columns[index][row] = float(cell.replace(",", "."))
        yield from zip(*columns, strict=True)


def _sheet_cells(column: pa.ChunkedArray) -> list[Any]:
    """Return a column as Python values; as text if a sheet has no such type."""
    dtype = column.type
    has_cell_type = is_number(dtype) or pa.types.is_boolean(dtype) or pa.types.is_date(dtype)
    if pa.types.is_floating(dtype):  # through text, so that a float32 of 0.1 does not become 0.10000000149
        column = readable_text(column).cast(pa.float64())
    elif pa.types.is_timestamp(dtype) and dtype.tz is None:
        column = column.cast(pa.timestamp("us"), safe=False)
    elif not has_cell_type:
        column = readable_text(column)

    cells: list[Any] = column.to_pylist()
    return cells


def _number_columns(file: CsvFile) -> dict[int, int]:
    """Return the columns that lose nothing as numbers, each with its fixed number of decimals, or else 0.

    Codes such as 007 or 250.10 next to 250.1 stay text, and so does 38.000 if its mark may separate thousands.
    """
    forms_by_column = {index: set[_NumberForm | None]() for index in file.likely_numeric}
    for batch in file.batches():
        for index, forms in forms_by_column.items():
            if None in forms:  # a cell is not a plain number, so the column stays text
                continue
            for cell in batch.column(index).unique().to_pylist():
                if re.search(r"\d", cell):
                    forms.add(_number_form(cell.strip(), file.decimal_mark))

    decimals_by_column = {}
    for index, forms in forms_by_column.items():
        decimals = _fixed_decimals(forms, is_default_mark=file.decimal_mark == file.default_decimal)
        if decimals is not None:
            decimals_by_column[index] = decimals
    return decimals_by_column


def _fixed_decimals(forms: Collection[_NumberForm | None], *, is_default_mark: bool) -> int | None:
    """Return the decimals to show in a column with these forms; 0 for no fixed number, None if it must stay text."""
    if None in forms:
        return None

    numbers = [form for form in forms if form is not None]
    marked = [form for form in numbers if form.decimals]
    may_be_thousands = bool(marked) and all(form.may_be_thousands for form in marked)
    if may_be_thousands and not is_default_mark:
        return None

    decimals = {form.decimals for form in numbers}
    padded_decimals = {form.decimals for form in numbers if form.ends_in_zero}
    if not padded_decimals:
        return 0
    if len(decimals) == 1:
        return decimals.pop()
    if padded_decimals == {1} and 0 not in decimals:  # pandas writes 3.0 next to 2.25
        return 0
    return None


def _number_form(cell: str, mark: str) -> _NumberForm | None:
    """Return how a number is written; None unless it is a plain number whose digits a sheet holds."""
    plain_number = rf"-?(0|[1-9]\d{{0,14}})(?:[{mark}](\d+))?([eE]-\d\d?|e\+\d\d)?"
    match = re.fullmatch(plain_number, cell, re.ASCII)
    if match is None:
        return None

    text = cell.replace(",", ".")
    round_trip = repr(float(text))
    if decimal.Decimal(round_trip) != decimal.Decimal(text):
        return None

    whole, fraction, exponent = match.groups(default="")
    if exponent:
        return _NumberForm(decimals=_SCIENTIFIC_NOTATION, ends_in_zero=False, may_be_thousands=False)
    return _NumberForm(
        decimals=len(fraction),
        ends_in_zero=fraction.endswith("0"),
        may_be_thousands=len(fraction) == 3 and len(whole) <= 3 and whole != "0",
    )


def _write_cell(sheet: "Worksheet", position: tuple[int, int], cell: object, formats: Mapping[type, "Format"]) -> None:
    """Write a cell with its type if a sheet can hold its value, otherwise as text. Text is never a formula."""
    if cell is None or cell == "":
        return
    if isinstance(cell, float) and math.isnan(cell):
        return

    row, column = position
    is_early_date = isinstance(cell, datetime.date) and cell.year <= 1900  # Excel's calendar starts in 1900
    if isinstance(cell, bool):
        sheet.write_boolean(row, column, cell)
    elif isinstance(cell, float) and math.isfinite(cell):
        sheet.write_number(row, column, cell)
    elif isinstance(cell, int | decimal.Decimal) and _fits_cell(cell):
        sheet.write_number(row, column, float(cell))
    elif type(cell) in formats and not is_early_date:
        sheet.write_datetime(row, column, cell, formats[type(cell)])
    else:
        text = str(cell)
        if len(text) > _MAX_CELL_CHARS:
            raise OperatorError(f"row {row + 1} has a longer text than a cell holds", remedy="write .csv or .parquet")
        sheet.write_string(row, column, text)


def _fits_cell(number: int | decimal.Decimal) -> bool:
    """Return whether a cell holds all digits of a number."""
    rounded = decimal.Decimal(f"{number:.{_MAX_CELL_DIGITS}g}")
    return rounded == number and abs(number) < 10**_MAX_CELL_DIGITS
