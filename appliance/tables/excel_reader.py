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

_LIKE_THOUSANDS = re.compile(r"-?[1-9]\d{0,2}\.\d{3}")


class ExcelFile(TableFile):
    """One sheet of a workbook. A formula has the value that the spreadsheet last stored.

    Attributes:
        rows: the cells below the header, each with its own type.
    """

    def __init__(self, path: Path, mapping: ColumnMapping, expected: Collection[str] | None = None) -> None:
        """Load the sheet that ``mapping`` names.

        Args:
            expected: column names that identify the header. If they are given, no row may affect how another row is
                read. ``read`` then returns only text, because an inferred type depends on all cells of a column.
        """
        super().__init__(path)
        self._infers_types = expected is None
        sheet = load_sheet(path, mapping.sheet)
        rows = sheet.rows
        self.warnings = sheet.warnings

        origin = f"That is the sheet {escape_unprintable(sheet.name)}"
        if sheet.warnings:
            origin += f": {sheet.warnings[0]}"
        self.origin = origin.rstrip(":")

        texts = [list(map(_cell_text, row)) for row in rows[:SAMPLE_RECORDS]]
        if expected is None:
            header = find_header(texts)
        else:
            header = max(range(len(texts)), key=lambda index: count_names(texts[index], expected))
        leading = list(zip(sheet.row_numbers, texts, strict=False))
        self.set_header(leading, header)

        self.rows = rows[header + 1 :]
        self._row_numbers = sheet.row_numbers[header + 1 :]
        # With ``expected``, no row may affect how another is read.
        self._unmerge(sheet, header, fill_down=expected is None)
        self.likely_numeric = numeric_positions(texts[header + 1 :])

    def _unmerge(self, sheet: Sheet, header: int, *, fill_down: bool) -> None:
        """With ``fill_down``, copy each vertically merged value to its rows. Warn of all other merged cells."""
        unfilled = []
        for rows, columns in sheet.merged:
            top = rows[0]
            left = columns[0]
            value = sheet.rows[top][left]
            if top <= header or value == "":
                continue

            if fill_down and len(columns) == 1:
                for index in rows:
                    row = sheet.rows[index]
                    if any(cell != "" for cell in row):
                        row[left] = value
            else:
                first_cell = sheet.cell_name(top, left)
                last_cell = sheet.cell_name(rows[-1], columns[-1])
                unfilled.append(f"{first_cell}:{last_cell}")

        if unfilled:
            names = ", ".join(unfilled[:MAX_NAMED_ROWS])
            if len(unfilled) > MAX_NAMED_ROWS:
                names += ", ..."
            self.warnings.append(
                f"of the merged cells {names}, only the first has the value, and the others are missing; unmerge "
                "and fill them"
            )

    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:  # noqa: ARG002 - the cells are parsed already
        """See ``TableFile.read``. A column with cells of several types is text."""
        if self._infers_types:
            return {index: self._column(index, _unambiguous_text) for index in columns}
        return {index: self._text_column(index) for index in columns}

    def _text_column(self, index: int) -> pa.ChunkedArray:
        texts = [_cell_text(row[index]) for row in self.rows]
        return pa.chunked_array([texts], pa.string())

    def typed_rows(self, column: int) -> list[int]:
        """See ``TableFile.typed_rows``."""
        return [index for index, row in enumerate(self.rows) if not isinstance(row[column], str)]

    def batches(self) -> Iterator[pa.Table]:
        """See ``TableFile.batches``."""
        columns = [self._column(index, _cell_text) for index in range(len(self.names))]
        yield pa.table(columns, self.header)

    def _column(self, index: int, to_text: Callable[[object], str]) -> pa.ChunkedArray:
        cells = [row[index] for row in self.rows]
        return pa.chunked_array([_to_array(cells, to_text)])

    def positions(self, rows: Sequence[int]) -> list[int]:
        """Return the sheet's row numbers."""
        return [self._row_numbers[row] for row in rows]


def _to_array(cells: Sequence[object], to_text: Callable[[object], str]) -> pa.Array:
    """Return cells as an array of their common type, or as text if they have none. Empty cells become null."""
    values = [None if cell == "" else cell for cell in cells]
    types = {type(value) for value in values if value is not None}

    is_numeric = types <= {int, float}
    if is_numeric and all(_is_whole(value) for value in values if type(value) is float):
        integers = [int(value) if isinstance(value, float) else value for value in values]
        return pa.array(integers, pa.int64())

    if types == {datetime.date, datetime.datetime}:  # calamine returns a timestamp at midnight as a date
        midnight = datetime.time()
        for row, value in enumerate(values):
            if type(value) is datetime.date:
                values[row] = datetime.datetime.combine(value, midnight)
        return pa.array(values)

    if len(types) == 1 or is_numeric:
        return pa.array(values)

    texts = [None if value is None else to_text(value) for value in values]
    return pa.array(texts, pa.string())


def _is_whole(cell: object) -> bool:
    """Return whether a cell is a float whose value fits an int64."""
    return isinstance(cell, float) and cell.is_integer() and abs(cell) < 2**63


def _cell_text(cell: object) -> str:
    if isinstance(cell, datetime.timedelta):
        return f"PT{cell.total_seconds():f}S"
    return f"{cell:.0f}" if _is_whole(cell) else str(cell)


def _unambiguous_text(cell: object) -> str:
    """Return a cell as text. The number 1.234 becomes 1.2340, so that its point can't be a thousands separator."""
    text = _cell_text(cell)
    if isinstance(cell, float) and _LIKE_THOUSANDS.fullmatch(text):
        return f"{text}0"
    return text
