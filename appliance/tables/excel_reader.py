"""Reads the first sheet of an .xlsx workbook."""

import datetime
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.header_detection import SAMPLE_RECORDS, count_names, find_header, numeric_positions
from appliance.tables.table_file import TableFile


class ExcelFile(TableFile):
    """The first visible sheet that is not empty. A formula has the value that the spreadsheet last stored.

    Attributes:
        rows: the cells below the header, each with its own type.
    """

    def __init__(self, path: Path, expected: Collection[str] | None = None) -> None:
        """See ``open_table``. With ``expected``, ``read`` gives only text: a column's type depends on all its cells."""
        super().__init__(path)
        self._infers_types = expected is None
        first_row, rows = self._load_sheet()
        texts = [[*map(_cell_text, row)] for row in rows[:SAMPLE_RECORDS]]
        if expected is None:
            header = find_header(texts)
        else:
            header = max(range(len(texts)), key=lambda index: count_names(texts[index], expected))
        self.set_header([*enumerate(texts, start=first_row)], header)
        self.likely_numeric = numeric_positions(texts[header + 1 :])
        self.rows = rows[header + 1 :]
        self._first_row = first_row + header + 1

    def _load_sheet(self) -> tuple[int, Sequence[Sequence[object]]]:
        """Return the number of the sheet's first used row, and its cells."""
        try:
            import python_calamine as calamine  # noqa: PLC0415 - a trainer's own Python may lack it
        except ImportError:
            raise OperatorError(f"{self.path} is a workbook; install python-calamine, or save it as CSV") from None
        try:
            with self.path.open("rb") as file, calamine.CalamineWorkbook.from_filelike(file) as book:
                names = [
                    sheet.name
                    for sheet in book.sheets_metadata
                    if (sheet.typ, sheet.visible)
                    == (calamine.SheetTypeEnum.WorkSheet, calamine.SheetVisibleEnum.Visible)
                ]
                used = (sheet for sheet in map(book.get_sheet_by_name, names) if sheet.start is not None)
                sheet, other = next(used, None), next(used, None)
        except calamine.CalamineError as error:
            raise OperatorError(f"{self.path} is a damaged workbook ({escape_unprintable(str(error))})") from None
        if sheet is None or sheet.start is None:
            raise OperatorError(f"{self.path} is empty")
        if other is not None:
            self.warnings.append(
                f"only the first sheet is read, {escape_unprintable(sheet.name)}; "
                f"to read another, such as {escape_unprintable(other.name)}, move it to the front"
            )
        return sheet.start[0] + 1, sheet.to_python()

    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:  # noqa: ARG002
        """See ``TableFile.read``. A column with cells of several types is text."""
        if self._infers_types:
            return {index: self._column(index, _unambiguous_text) for index in columns}
        return {
            index: pa.chunked_array([[_cell_text(row[index]) for row in self.rows]], pa.string()) for index in columns
        }

    def typed_rows(self, column: int) -> list[int]:
        """See ``TableFile.typed_rows``."""
        return [index for index, row in enumerate(self.rows) if not isinstance(row[column], str)]

    def batches(self) -> Iterator[pa.Table]:
        """See ``TableFile.batches``."""
        yield pa.table([self._column(index, _cell_text) for index in range(len(self.names))], self.header)

    def _column(self, index: int, to_text: Callable[[object], str]) -> pa.ChunkedArray:
        return pa.chunked_array([_to_array([row[index] for row in self.rows], to_text)])

    def positions(self, rows: Sequence[int]) -> list[int]:
        """Return the sheet's row numbers."""
        return [self._first_row + row for row in rows]


def _to_array(cells: Sequence[object], to_text: Callable[[object], str]) -> pa.Array:
    values = [None if cell == "" else cell for cell in cells]
    types = set(map(type, values)) - {type(None)}
    if types <= {int, float} and all(isinstance(value, int) or _is_whole(value) for value in filter(None, values)):
        return pa.array([int(value) if isinstance(value, float) else value for value in values], pa.int64())
    if types == {datetime.date, datetime.datetime}:  # the reader gives a date for midnight
        midnight = datetime.time()
        return pa.array(
            [datetime.datetime.combine(value, midnight) if type(value) is datetime.date else value for value in values]
        )
    if len(types) == 1 or types == {int, float}:
        return pa.array(values)
    return pa.array([None if value is None else to_text(value) for value in values], pa.string())


def _is_whole(cell: object) -> bool:
    return isinstance(cell, float) and cell.is_integer() and abs(cell) < 2**63


def _cell_text(cell: object) -> str:
    if isinstance(cell, datetime.timedelta):
        return f"PT{cell.total_seconds():f}S"
    return f"{cell:.0f}" if _is_whole(cell) else str(cell)


def _unambiguous_text(cell: object) -> str:
    """Return a cell as text. A number gets a fourth decimal, so that its point can't be a thousands separator."""
    text = _cell_text(cell)
    return f"{text}0" if isinstance(cell, float) and re.fullmatch(r"-?[1-9]\d{0,2}\.\d{3}", text) else text
