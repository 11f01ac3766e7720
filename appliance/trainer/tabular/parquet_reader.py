"""Reads Parquet files."""

import contextlib
from collections.abc import Collection
from itertools import accumulate
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.trainer.tabular.csv_reader import TextEncoding


class ParquetFile:
    """A Parquet file, with the same interface as ``CsvFile``."""

    default_decimal = ""
    encoding = TextEncoding("utf-8", has_quotes=False)

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = pyarrow.parquet.ParquetFile(path)
        self._schema = self._file.schema_arrow
        self.names: list[str] = self._schema.names
        # By index, not by name: names may be duplicated, and a.b may also be a nested field of a.
        self._leaf_offsets = [0, *accumulate(map(_count_leaves, self._schema.types))]

    def read(self, numeric_columns: Collection[int], text_columns: Collection[int]) -> dict[int, pa.ChunkedArray]:
        """See ``CsvFile.read``. Raises OperatorError if a column has an incompatible type."""
        columns = {}
        for index in (*numeric_columns, *text_columns):
            dtype = self._schema.types[index]
            is_number = index in numeric_columns and not _is_text(dtype)
            try:
                if pa.types.is_nested(dtype):
                    raise pa.ArrowInvalid
                (column,) = self._file.reader.read_all(column_indices=[self._leaf_offsets[index]]).columns
                columns[index] = column.cast(pa.float32(), safe=False) if is_number else _as_text(column)
            except (pa.ArrowInvalid, pa.ArrowNotImplementedError, UnicodeError):
                name, expected = escape_unprintable(self.names[index]), "numbers" if is_number else "text"
                raise OperatorError(f"{self._path}: {name} is {dtype}, and can't be read as {expected}") from None
        return columns

    def read_all(self) -> dict[int, pa.ChunkedArray]:
        """Return all columns that can be read as strings, which excludes nested types and non-UTF-8 bytes."""
        columns = dict[int, pa.ChunkedArray]()
        for index in range(len(self.names)):
            with contextlib.suppress(OperatorError):
                columns |= self.read((), (index,))
        return columns

    def line_number(self, row: int) -> int:
        """Return the one-based row number, since Parquet has no lines."""
        return row + 1

    def find_header_line(self, name: str) -> int | None:  # noqa: ARG002 - same interface as CsvFile
        """Return None: a Parquet file can't have a misplaced header."""
        return None


def _count_leaves(dtype: pa.DataType) -> int:
    """Return the number of physical (leaf) columns that store a column of this type."""
    if not pa.types.is_nested(dtype):
        return 1
    return sum(_count_leaves(dtype.field(index).type) for index in range(dtype.num_fields))


def _is_text(dtype: pa.DataType) -> bool:
    if pa.types.is_dictionary(dtype):
        return _is_text(dtype.value_type)
    predicates = (
        *(pa.types.is_string, pa.types.is_large_string, pa.types.is_string_view),
        *(pa.types.is_binary, pa.types.is_large_binary, pa.types.is_binary_view),
    )
    return any(predicate(dtype) for predicate in predicates)


def _as_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    dtype = column.type
    if pa.types.is_dictionary(dtype):
        column = column.cast(dtype.value_type)
    strings = column.cast(pa.string())
    strings.validate(full=True)  # check that the bytes are valid UTF-8
    return strings
