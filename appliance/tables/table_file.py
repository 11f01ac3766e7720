"""The interface of the readers for each file format."""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.column_types import as_text
from appliance.tables.text_encoding import TextEncoding
from appliance.tables.value_matching import normalize_value

BATCH_CELLS = 1_000_000
"""The number of cells in a batch of whole rows."""
MAX_NAMED_ROWS = 5
_EXCERPT_CHARS = 40

Record = tuple[int, list[str]]
"""A line's number and its cells."""


class TableFile(ABC):
    """A file with a table.

    Attributes:
        header: the column names as written.
        names: the column names without surrounding spaces.
        likely_numeric: the columns that hold numbers, judging by their type or their first rows.
        likely_dates: the columns of a CSV file that have a date in their first rows.
        default_decimal: the decimal mark to assume if the values are ambiguous; empty if there is no default.
        decimal_mark: the decimal mark that the file appears to use.
        has_only_data: whether every row counts, even if it is empty or looks like a total.
        origin: a sentence that says which part of the file is read, if it has several, or which encoding was guessed.
        unit: the word for a position in messages, "row" or "line".
        warnings: what was left out or assumed so far.
        invalid_lines: the malformed lines that were left out, by reason, if each row is read on its own.
    """

    unit = "row"
    has_only_data = False
    origin = ""
    default_decimal = ""
    decimal_mark = "."
    encoding = TextEncoding("utf-8")

    def __init__(self, path: Path) -> None:
        self.path = path
        self.header: list[str] = []
        self.names: list[str] = []
        self.likely_numeric: set[int] = set()
        self.likely_dates: set[int] = set()
        self.warnings: list[str] = []
        self.invalid_lines = defaultdict[str, list[int]](list)
        self._first_rows: Sequence[Record] = ()

    @abstractmethod
    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:
        """Return columns by index, with the file's types. Columns in ``plain_numbers`` may be parsed as float32."""

    @abstractmethod
    def batches(self) -> Iterator[pa.Table]:
        """Yield all columns, some rows at a time. Call ``read`` first, which validates the file."""

    def typed_rows(self, column: int) -> list[int]:  # noqa: ARG002 - for subclasses
        """Return the rows of a text column whose cells the file stores as numbers or dates."""
        return []

    def batches_with(self, extra: pa.Table) -> Iterator[pa.Table]:
        """Yield ``batches`` with further columns, which have a value for each row."""
        start = 0
        for batch in self.batches():
            part = extra.slice(start, len(batch))
            start += len(batch)
            schema = pa.schema([*batch.schema, *part.schema], batch.schema.metadata)
            yield pa.Table.from_arrays([*batch.columns, *part.columns], schema=schema)

        if start < len(extra):
            raise OperatorError(f"{self.path} changed while it was read", remedy="try again")

    def cells(self, rows: Collection[int]) -> dict[int, list[str]]:
        """Return all cells of some zero-based rows as stripped text."""
        wanted = sorted(set(rows))
        if not wanted:
            return {}

        cells = dict[int, list[str]]()
        start = 0
        for batch in self.batches():
            end = start + len(batch)
            offsets = [row - start for row in wanted if start <= row < end]
            if offsets:
                columns = [_take_text(column, offsets) for column in batch.columns]
                for position, offset in enumerate(offsets):
                    cells[start + offset] = [column[position] for column in columns]

            if len(cells) == len(wanted):
                break
            start = end
        return cells

    @property
    def batch_rows(self) -> int:
        """The number of rows in a batch."""
        width = max(len(self.names), 16)
        return max(1, BATCH_CELLS // width)

    def positions(self, rows: Sequence[int]) -> list[int]:
        """Return the numbers under which a person finds these zero-based rows in the file."""
        return [row + 1 for row in rows]

    def location(self, row: int) -> str:
        """Return the file and the position of a zero-based row, for messages."""
        (position,) = self.positions([row])
        return f"{self.path}: {self.unit} {position}"

    def set_header(self, leading: Sequence[Record], header: int) -> None:
        """Take the column names from the record ``leading[header]``, and warn of the records above it."""
        _, self.header = leading[header]
        self.names = [name.strip() for name in self.header]
        self._first_rows = leading[header + 1 :]

        titles = [(line, values) for line, values in leading[:header] if "".join(values).strip()]
        self.warn_left_out("above the header", titles)

    def find_header_line(self, name: str) -> int | None:
        """Return the line that contains a column name, if a title was mistaken for the header; otherwise None."""
        normalized = normalize_value(name)
        for line, values in self._first_rows:
            if normalized in map(normalize_value, values):
                return line
        return None

    def warn_left_out(self, reason: str, records: Sequence[Record], count: int = 0) -> None:
        """Add a warning that names records which are not data. ``count`` is their number, if not all are given."""
        if records:
            self.warnings.append(f"left out {reason}: {self.name_records(records, count)}")

    def name_records(self, records: Sequence[Record], count: int = 0) -> str:
        """Return the positions and the first cells of some records."""
        named = [f"{self.unit} {line} ({quote_cells(values)})" for line, values in records[:MAX_NAMED_ROWS]]
        text = ", ".join(named)
        more = max(count, len(records)) - len(named)
        if more:
            text += f" and {more} more"
        return text


def _take_text(column: pa.ChunkedArray, rows: list[int]) -> list[str]:
    """Return some cells of a column as stripped text; "" for a cell that is null, nested or binary."""
    text = as_text(column)
    if text is None:
        return [""] * len(rows)
    cells = text.take(rows).fill_null("").to_pylist()
    return [cell.strip() for cell in cells]


def quote_cells(values: Sequence[str], separator: str = " ") -> str:
    """Return the beginning of a row, for messages."""
    filled = [value.strip() for value in values if value.strip()]
    excerpt = separator.join(filled)[:_EXCERPT_CHARS]
    return f"'{escape_unprintable(excerpt)}'"
