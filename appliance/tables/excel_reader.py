"""Reads a sheet of an .xlsx workbook."""

import datetime
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.header_detection import SAMPLE_RECORDS, count_names, find_header, numeric_positions
from appliance.tables.table_file import MAX_NAMED_ROWS, TableFile
from appliance.tables.workbook import Sheet, load_sheet


class ExcelFile(TableFile):
    """One sheet of a workbook. A formula has the value that the spreadsheet last stored.

    Attributes:
        rows: the cells below the header, each with its own type.
    """

    def __init__(self, path: Path, mapping: ColumnMapping, expected: Collection[str] | None = None) -> None:
        """See ``open_table``. With ``expected``, ``read`` gives only text: a column's type depends on all its cells."""
        super().__init__(path)
        self._infers_types = expected is None
        sheet = load_sheet(path, mapping.sheet)
        rows, self.warnings = sheet.rows, sheet.warnings
        self.origin = " ".join([f"That is the sheet {escape_unprintable(sheet.name)}:", *sheet.warnings[:1]]).rstrip(
            ":"
        )
        texts = [[*map(_cell_text, row)] for row in rows[:SAMPLE_RECORDS]]
        if expected is None:
            header = find_header(texts)
        else:
            header = max(range(len(texts)), key=lambda index: count_names(texts[index], expected))
        self.set_header([*zip(sheet.row_numbers, texts, strict=False)], header)
        self.rows, self._row_numbers = rows[header + 1 :], sheet.row_numbers[header + 1 :]
        # With ``expected``, no row may affect how another is read.
        self._unmerge(sheet, header, fills=expected is None and not mapping.is_legacy)
        self.likely_numeric = numeric_positions(texts[header + 1 :])

    def _unmerge(self, sheet: Sheet, header: int, *, fills: bool) -> None:
        """Copy the value of cells that are merged down a column to their rows, and warn of other merged cells."""
        unfilled = []
        for rows, columns in sheet.merged:
            value = sheet.rows[rows[0]][columns[0]]
            cases = [row for row in (sheet.rows[index] for index in rows) if any(cell != "" for cell in row)]
            if rows[0] <= header or value == "":
                continue
            if fills and len(columns) == 1:
                for row in cases:
                    row[columns[0]] = value
            else:
                unfilled.append(f"{sheet.cell_name(rows[0], columns[0])}:{sheet.cell_name(rows[-1], columns[-1])}")
        if unfilled:
            names = ", ".join(unfilled[:MAX_NAMED_ROWS]) + ", ..." * (len(unfilled) > MAX_NAMED_ROWS)
            self.warnings.append(
                f"of the merged cells {names}, only the first has the value, and the others are missing; unmerge "
                "and fill them"
            )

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
        return [self._row_numbers[row] for row in rows]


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
