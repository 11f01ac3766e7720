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
        default_decimal: the decimal mark to assume if the values are ambiguous; empty if there is no default.
        decimal_mark: the decimal mark that the file appears to use.
        origin: a sentence that says which part of the file is read, if it has several.
        unit: what ``positions`` counts.
        warnings: what was left out or assumed so far.
        invalid_lines: the malformed lines that were left out, by reason, if each row is read on its own.
        legacy_rows: the rows that were decoded as Windows-1252, if each row is read on its own.
    """

    unit = "row"
    origin = ""
    default_decimal = ""
    decimal_mark = "."
    encoding = TextEncoding("utf-8", has_quotes=False)

    def __init__(self, path: Path) -> None:
        self.path = path
        self.header: list[str] = []
        self.names: list[str] = []
        self.likely_numeric: set[int] = set()
        self.warnings: list[str] = []
        self.invalid_lines = defaultdict[str, list[int]](list)
        self.legacy_rows: list[int] = []
        self._first_rows: Sequence[Record] = ()

    @abstractmethod
    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:
        """Return columns by index, with the file's types. Those also in ``plain_numbers`` may be parsed as float32."""

    @abstractmethod
    def batches(self) -> Iterator[pa.Table]:
        """Yield all columns, some rows at a time. Call ``read`` first, which validates the file."""

    def typed_rows(self, column: int) -> list[int]:  # noqa: ARG002
        """Return the rows of a text column whose cells the file stores as numbers or dates."""
        return []

    def batches_with(self, extra: pa.Table) -> Iterator[pa.Table]:
        """Yield ``batches`` with further columns, which have a value for each row."""
        start = 0
        for batch in self.batches():
            part, start = extra.slice(start, len(batch)), start + len(batch)
            schema = pa.schema([*batch.schema, *part.schema], batch.schema.metadata)
            yield pa.Table.from_arrays([*batch.columns, *part.columns], schema=schema)
        if start < len(extra):
            raise OperatorError(f"{self.path} changed while it was read; try again")

    def cells(self, rows: Collection[int]) -> dict[int, list[str]]:
        """Return all cells of some zero-based rows as stripped text."""
        result, start, wanted = dict[int, list[str]](), 0, sorted(set(rows))
        for batch in self.batches() if wanted else ():
            if inside := [row - start for row in wanted if start <= row < start + len(batch)]:
                texts = map(as_text, batch.columns)
                columns = [[None] * len(inside) if text is None else text.take(inside).to_pylist() for text in texts]
                for row, values in zip(inside, zip(*columns, strict=True), strict=True):
                    result[start + row] = [(value or "").strip() for value in values]
            start += len(batch)
            if len(result) == len(wanted):
                break
        return result

    @property
    def batch_rows(self) -> int:
        """The number of rows in a batch."""
        return max(1, BATCH_CELLS // max(len(self.names), 16))

    def positions(self, rows: Sequence[int]) -> list[int]:
        """Return the numbers under which a person finds these zero-based rows in the file."""
        return [row + 1 for row in rows]

    def location(self, row: int) -> str:
        """Return the file and the position of a zero-based row, for messages."""
        return f"{self.path}: {self.unit} {self.positions([row])[0]}"

    def set_header(self, leading: Sequence[Record], header: int) -> None:
        """Take the column names from the first records of a file, and warn of those above them."""
        self.header = leading[header][1]
        self.names = [name.strip() for name in self.header]
        self._first_rows = leading[header + 1 :]
        self.warn_left_out("above the header", [each for each in leading[:header] if "".join(each[1]).strip()])

    def find_header_line(self, name: str) -> int | None:
        """Return the line that contains a column name, if a title was mistaken for the header."""
        normalized = normalize_value(name)
        return next((line for line, values in self._first_rows if normalized in map(normalize_value, values)), None)

    def warn_left_out(self, reason: str, records: Sequence[Record], count: int = 0) -> None:
        """Add a warning that names records which are not data. ``count`` is their number, if not all are given."""
        if records:
            self.warnings.append(f"left out {reason}: {self.name_records(records, count)}")

    def name_records(self, records: Sequence[Record], count: int = 0) -> str:
        """Return the positions and the first cells of some records."""
        named = [f"{self.unit} {line} ({quote_cells(values)})" for line, values in records[:MAX_NAMED_ROWS]]
        more = max(count, len(records)) - len(named)
        return ", ".join(named) + (f" and {more} more" if more else "")


def quote_cells(values: Sequence[str], separator: str = " ") -> str:
    """Return the beginning of a row, for messages."""
    return f"'{escape_unprintable(separator.join(filter(None, map(str.strip, values)))[:_EXCERPT_CHARS])}'"
