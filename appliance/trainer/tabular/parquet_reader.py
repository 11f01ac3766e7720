"""Reads Parquet files."""

import contextlib
from collections.abc import Collection
from itertools import accumulate
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import shown
from appliance.trainer.tabular.csv_reader import TextEncoding


class ParquetFile:
    """A Parquet file, with the same interface as ``CsvFile``."""

    usual = ""
    encoding = TextEncoding("utf-8", has_quotes=False)

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = pyarrow.parquet.ParquetFile(path)
        self._schema = self._file.schema_arrow
        self.names: list[str] = self._schema.names
        # By index, not by name: names may be duplicated, and a.b may also be a nested field of a.
        self._stored = [0, *accumulate(map(_parts, self._schema.types))]

    def read(self, numbers: Collection[int], texts: Collection[int]) -> dict[int, pa.ChunkedArray]:
        """See ``CsvFile.read``. Raises OperatorError if a column has an incompatible type."""
        found = {}
        for place in (*numbers, *texts):
            kind = self._schema.types[place]
            is_number = place in numbers and not _is_text(kind)
            try:
                if pa.types.is_nested(kind):
                    raise pa.ArrowInvalid
                (column,) = self._file.reader.read_all(column_indices=[self._stored[place]]).columns
                found[place] = column.cast(pa.float32(), safe=False) if is_number else _as_text(column)
            except (pa.ArrowInvalid, pa.ArrowNotImplementedError, UnicodeError):
                name, wanted = shown(self.names[place]), "numbers" if is_number else "text"
                raise OperatorError(f"{self._path}: {name} is {kind}, and can't be read as {wanted}") from None
        return found

    def read_all(self) -> dict[int, pa.ChunkedArray]:
        """Return all columns that can be read as strings, which excludes nested types and non-UTF-8 bytes."""
        found = dict[int, pa.ChunkedArray]()
        for place in range(len(self.names)):
            with contextlib.suppress(OperatorError):
                found |= self.read((), (place,))
        return found

    def line_of(self, row: int) -> int:
        """Return the one-based row number, since Parquet has no lines."""
        return row + 1

    def named_in(self, name: str) -> int | None:  # noqa: ARG002 - same interface as CsvFile
        """Return None: a Parquet file can't have a misplaced header."""
        return None


def _parts(kind: pa.DataType) -> int:
    """Return the number of physical (leaf) columns that store a column of this type."""
    if not pa.types.is_nested(kind):
        return 1
    return sum(_parts(kind.field(place).type) for place in range(kind.num_fields))


def _is_text(kind: pa.DataType) -> bool:
    if pa.types.is_dictionary(kind):
        return _is_text(kind.value_type)
    tests = (
        *(pa.types.is_string, pa.types.is_large_string, pa.types.is_string_view),
        *(pa.types.is_binary, pa.types.is_large_binary, pa.types.is_binary_view),
    )
    return any(test(kind) for test in tests)


def _as_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    kind = column.type
    if pa.types.is_dictionary(kind):
        column = column.cast(kind.value_type)
    found = column.cast(pa.string())
    found.validate(full=True)  # check that the bytes are valid UTF-8
    return found
