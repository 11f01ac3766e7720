"""Writes a table as an .xlsx workbook."""

import datetime
import decimal
import math
import re
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from appliance.common.errors import OperatorError
from appliance.tables.column_types import is_number, readable_text
from appliance.tables.csv_reader import CsvFile
from appliance.tables.excel_reader import ExcelFile
from appliance.tables.table_file import TableFile

_MAX_SHEET_ROWS, _MAX_SHEET_COLUMNS, _MAX_CELL_CHARS, _MAX_CELL_DIGITS = 2**20, 2**14, 2**15 - 1, 15
_DATE_FORMATS = {
    datetime.date: "yyyy-mm-dd",
    datetime.datetime: "yyyy-mm-dd hh:mm:ss",
    datetime.time: "hh:mm:ss",
    datetime.timedelta: "[h]:mm:ss",
}


class _Form(NamedTuple):
    """How a number is written. ``decimals`` is -1 if it has an exponent."""

    decimals: int
    ends_in_zero: bool
    may_be_thousands: bool


def write_workbook(file: TableFile, extra: pa.Table, path: Path) -> None:
    """Write a file's columns and the extra ones to one sheet. Raises OperatorError and OSError."""
    try:
        import xlsxwriter  # noqa: PLC0415 - only this format needs it
    except ImportError:
        raise OperatorError("writing a workbook needs xlsxwriter; install it, or write .csv or .parquet") from None
    header = [*file.header, *extra.column_names]
    if len(extra) >= _MAX_SHEET_ROWS or len(header) > _MAX_SHEET_COLUMNS:
        raise OperatorError(f"{file.path} has more rows or columns than a sheet holds; write .csv or .parquet")
    numbers = _number_columns(file) if isinstance(file, CsvFile) else {}
    with path.open("wb") as sink, tempfile.TemporaryDirectory(prefix=".", dir=path.parent) as scratch:
        book = xlsxwriter.Workbook(sink, {"constant_memory": True, "tmpdir": scratch, "use_zip64": True})
        sheet = book.add_worksheet()
        formats = {kind: book.add_format({"num_format": text}) for kind, text in _DATE_FORMATS.items()}
        for column, decimals in numbers.items():
            if decimals:
                sheet.set_column(column, column, None, book.add_format({"num_format": "0." + "0" * decimals}))
        try:
            for row, cells in enumerate(chain([header], _sheet_rows(file, extra, numbers))):
                for column, cell in enumerate(cells):
                    _write_cell(sheet, (row, column), cell, formats)
        finally:
            try:
                book.close()
            except xlsxwriter.exceptions.FileCreateError as error:
                raise error.args[0] from None


def _sheet_rows(file: TableFile, extra: pa.Table, numbers: Collection[int]) -> Iterator[Sequence[object]]:
    if isinstance(file, ExcelFile):
        added = zip(*extra.to_pydict().values(), strict=True) if extra.num_columns else [()] * len(file.rows)
        yield from ([*own, *more] for own, more in zip(file.rows, added, strict=True))
        return
    for batch in file.batches_with(extra):
        columns = [*map(_sheet_cells, batch.columns)]
        for index in numbers:
            columns[index] = [
                float(cell.replace(",", ".")) if re.search(r"\d", cell) else cell for cell in columns[index]
            ]
        yield from zip(*columns, strict=True)


def _sheet_cells(column: pa.ChunkedArray) -> list[Any]:
    dtype = column.type
    if pa.types.is_floating(dtype):  # through text, so that a float32 of 0.1 does not become 0.10000000149
        column = readable_text(column).cast(pa.float64())
    elif pa.types.is_timestamp(dtype) and dtype.tz is None:
        column = column.cast(pa.timestamp("us"), safe=False)
    elif not (is_number(dtype) or pa.types.is_boolean(dtype) or pa.types.is_date(dtype)):
        column = readable_text(column)
    cells: list[Any] = column.to_pylist()
    return cells


def _number_columns(file: CsvFile) -> dict[int, int]:
    """Return the columns that lose nothing as numbers, each with its fixed number of decimals, or else 0.

    Codes such as 007 or 250.10 next to 250.1 stay text, and so does 38.000 if its mark may separate thousands.
    """
    forms = {index: set[_Form | None]() for index in file.likely_numeric}
    for batch in file.batches():
        for index, found in forms.items():
            if None not in found:
                cells = map(str.strip, batch.column(index).unique().to_pylist())
                found.update(_number_form(cell, file.decimal_mark) for cell in cells if re.search(r"\d", cell))
    result = {}
    for index, found in forms.items():
        numbers = [form for form in found if form is not None]
        decimals = {form.decimals for form in numbers}
        marked = [form.may_be_thousands for form in numbers if form.decimals]
        if None in found or (marked and all(marked) and file.decimal_mark != file.default_decimal):
            continue
        padded = {form.decimals for form in numbers if form.ends_in_zero}
        if len(decimals) == 1:
            result[index] = max(*decimals, 0) if padded else 0
        elif not padded or (padded == {1} and 0 not in decimals):  # pandas writes 3.0 next to 2.25
            result[index] = 0
    return result


def _number_form(cell: str, mark: str) -> _Form | None:
    """Return how a number is written; None unless it is a plain number whose digits a sheet holds."""
    match = re.fullmatch(rf"-?(0|[1-9]\d{{0,14}})(?:[{mark}](\d+))?([eE]-\d\d?|e\+\d\d)?", cell, re.ASCII)
    text = cell.replace(",", ".")
    if match is None or decimal.Decimal(repr(float(text))) != decimal.Decimal(text):
        return None
    whole, fraction, exponent = match.groups("")
    if exponent:
        return _Form(-1, ends_in_zero=False, may_be_thousands=False)
    return _Form(len(fraction), fraction.endswith("0"), len(fraction) == 3 and len(whole) <= 3 and whole != "0")


def _write_cell(sheet: Any, position: tuple[int, int], cell: object, formats: Mapping[Any, object]) -> None:
    """Write a cell with its type if a sheet can hold its value, otherwise as text. Text is never a formula."""
    if cell is None or cell == "" or (isinstance(cell, float) and math.isnan(cell)):
        return
    if isinstance(cell, bool):
        sheet.write_boolean(*position, cell)
    elif (isinstance(cell, float) and math.isfinite(cell)) or (
        isinstance(cell, int | decimal.Decimal)
        and decimal.Decimal(f"{cell:.{_MAX_CELL_DIGITS}g}") == cell
        and abs(cell) < 10**_MAX_CELL_DIGITS
    ):
        sheet.write_number(*position, float(cell))
    elif type(cell) in formats and not (isinstance(cell, datetime.date) and cell.year <= 1900):
        sheet.write_datetime(*position, cell, formats[type(cell)])
    elif len(text := str(cell)) <= _MAX_CELL_CHARS:
        sheet.write_string(*position, text)
    else:
        raise OperatorError(f"row {position[0] + 1} has a longer text than a cell holds; write .csv or .parquet")
