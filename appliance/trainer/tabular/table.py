"""Column access to CSV and Parquet files."""

import difflib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.csv_reader import CsvFile, encoding_error
from appliance.trainer.tabular.number_parsing import NotANumberError, parse_numbers, strip_and_nullify
from appliance.trainer.tabular.parquet_reader import ParquetFile
from appliance.trainer.tabular.value_matching import is_missing, normalize_value

_MAX_LISTED_COLUMNS = 20
"""The maximum number of columns listed in an error message."""
_FORMULA = r"^([=@\t\r]|[+-].*[^\d\s.,()/+-])"
"""Strings that a spreadsheet would interpret as a formula (CSV injection). Does not match -5 or +49 171."""


@dataclass(frozen=True, slots=True)
class ColumnSummary:
    """Statistics of a column.

    Attributes:
        missing: the number of rows without a value.
        distinct: the number of distinct values.
        minimum, mean, maximum: set for a numeric column only.
    """

    missing: int
    distinct: int
    minimum: float | None = None
    mean: float | None = None
    maximum: float | None = None


class NumericColumnError(OperatorError):
    """A numeric column contains a value that is not a number.

    Attributes:
        name: the study's name for the column.
    """

    def __init__(self, name: str, text: str) -> None:
        super().__init__(text)
        self.name = name


class Table:
    """The columns of a file, which the constructor reads. Raises OperatorError if that fails.

    Attributes:
        names: the column names in the file.
        unreadable: the names of columns that are neither text nor numeric, such as lists; filled only if all columns
            are read.
        num_rows: the number of rows. If all columns are read, entirely empty rows are dropped.
    """

    def __init__(
        self,
        path: Path,
        numeric_columns: Collection[str] = (),
        text_columns: Collection[str] | None = None,
        mapping: ColumnMapping | None = None,
    ) -> None:
        """
        Args:
            numeric_columns: columns that must be numeric.
            text_columns: columns to read as strings; None reads all columns as strings, including the numeric ones.
            mapping: this site's names for the study's columns and values; None if they are the same.
        """
        self._path = path
        self._mapping, self._has_mapping = mapping or ColumnMapping(), mapping is not None
        self._source_rows: NDArray[np.int64] | None = None
        try:
            self._file = _open_file(path)
            self._unique_names = _deduplicate_names(self._file.names)
            self._index_by_unique_name = {name: index for index, name in enumerate(self._unique_names)}
            self._indices_by_name = _group_indices(self._file.names)
            self._indices_by_normalized_name = _group_indices([normalize_value(name) for name in self._file.names])
            self._columns = self._read(numeric_columns, text_columns)
        except OSError as error:
            problem = error.strerror or str(error).splitlines()[0]  # a corrupt Parquet file gives several lines
            raise OperatorError(f"{path} can't be read ({problem})") from None
        except (pa.ArrowException, UnicodeError) as error:  # a corrupt Parquet file can raise UnicodeError
            raise OperatorError(f"{path}: {escape_unprintable(str(error).splitlines()[0])}") from None
        readable = self._columns if text_columns is None else range(len(self._unique_names))
        self.names = [name for index, name in enumerate(self._unique_names) if index in readable]
        self.unreadable = [name for index, name in enumerate(self._unique_names) if index not in readable]
        if text_columns is None:
            self._drop_empty_rows()
        self.num_rows = len(next(iter(self._columns.values()), ()))
        if not self.num_rows:
            raise OperatorError(f"{path} has no rows")
        self._numeric = self._parse_numeric(numeric_columns)

    def _read(
        self, numeric_columns: Collection[str], text_columns: Collection[str] | None
    ) -> dict[int, pa.ChunkedArray]:
        unmapped, mapped = dict[int, None](), dict[int, None]()
        for name in numeric_columns:
            if (index := self._column_index(name)) is not None:
                (mapped if self._mapping.value_map(name) else unmapped)[index] = None
        if text_columns is None:
            return self._file.read_all()
        others = {index: None for name in text_columns if (index := self._column_index(name)) is not None}
        return self._file.read(unmapped, mapped | others)

    def _drop_empty_rows(self) -> None:
        """Drop entirely empty rows, which spreadsheets often write below a table."""
        is_empty: pa.ChunkedArray | None = None
        for column in self._columns.values():
            is_blank = pc.is_null(strip_and_nullify(column))
            is_empty = is_blank if is_empty is None else pc.and_(is_empty, is_blank)
            if not pc.any(is_empty).as_py():
                return
        keep = pc.invert(is_empty)
        self._source_rows = np.flatnonzero(keep.to_numpy())
        self._columns = {index: column.filter(keep) for index, column in self._columns.items()}

    def _parse_numeric(self, names: Collection[str]) -> dict[str, NDArray[np.float32]]:
        """Parse the numeric columns, with NaN for missing values."""
        indices = {name: self._column_index(name) for name in names}
        texts = {
            index: self._mapped_column(name, index)
            for name, index in indices.items()
            if index is not None and self._columns[index].type == pa.string()
        }
        try:
            columns = self._columns | parse_numbers(texts, self._file.default_decimal)
        except NotANumberError as error:
            name = next(name for name, index in indices.items() if index == error.column)
            raise NumericColumnError(
                name, f"{self.location(error.row)}: {escape_unprintable(self._unique_names[error.column])} {error}"
            ) from None
        all_missing = np.full(self.num_rows, np.nan, np.float32)
        return {name: all_missing if index is None else columns[index].to_numpy() for name, index in indices.items()}

    def _mapped_column(self, name: str, index: int) -> pa.ChunkedArray:
        """Return a string column with this site's codes replaced by the study's values."""
        column, value_map = self._columns[index], self._mapping.value_map(name)
        if not value_map:
            return column
        encoded = pc.dictionary_encode(column.fill_null("").combine_chunks())
        values = [value_map.get(normalize_value(value), value) for value in encoded.dictionary.to_pylist()]
        return pa.chunked_array([pa.array(values, pa.string()).take(encoded.indices)])

    def _column_index(self, name: str) -> int | None:
        """Return the index of a study column, ignoring case; None if node.toml declares the column absent."""
        site_name = self._mapping.site_name(name)
        if site_name is None:
            return None
        candidates = self._indices_by_name.get(site_name) or self._indices_by_normalized_name.get(
            normalize_value(site_name), []
        )
        if len(candidates) == 1:
            return candidates[0]
        if candidates:
            raise OperatorError(f"{self._path} has {len(candidates)} columns named {escape_unprintable(site_name)}")
        raise OperatorError(self._missing_column_message(name, site_name))

    def _missing_column_message(self, name: str, site_name: str) -> str:
        """Return the error message for a missing column, with a remedy."""
        if line := self._file.find_header_line(site_name):
            return f"{self._path}: the header is on line {line}; remove the lines above it"
        similar = difflib.get_close_matches(
            normalize_value(site_name), map(normalize_value, self._unique_names), n=3, cutoff=0.7
        )
        suggestions = sorted(self._unique_names, key=lambda each: normalize_value(each) not in similar)[
            :_MAX_LISTED_COLUMNS
        ]
        listed = escape_unprintable(", ".join(suggestions))[:300]
        text = f"{self._path} has no column {escape_unprintable(site_name)}; it has {listed}"
        if not self._has_mapping:
            return text
        example = (
            "columns = "
            f'{{ "{escape_unprintable(name)}" = "{escape_unprintable(suggestions[0]) if similar else "..."}" }}'
        )
        return (
            f"{text}. To use one of them, map it in node.toml, under this data: {example}; false instead of a "
            "name declares the column absent"
        )

    def location(self, row: int) -> str:
        """Return the file and line of a row, for error messages."""
        row = row if self._source_rows is None else int(self._source_rows[row])
        return f"{self._path}: line {self._file.line_number(row)}"

    def has_column(self, name: str) -> bool:
        """Return whether this site has a study column."""
        return self._column_index(name) is not None

    def numeric_column(self, name: str) -> NDArray[np.float32]:
        """Return a numeric column, with NaN for missing values."""
        return self._numeric[name]

    def categorical_column(self, name: str, listed: Collection[str] = ()) -> tuple[list[str], NDArray[np.int64]]:
        """Return a dictionary-encoded column: its normalized values, and each row's index into them.

        Raises OperatorError if a value's encoding is ambiguous, as in a legacy Windows file, unless the value is in
        ``listed``.
        """
        index = self._column_index(name)
        if index is None:
            return [""], np.zeros(self.num_rows, np.int64)
        encoded = pc.dictionary_encode(self._columns[index].fill_null("").combine_chunks())
        value_map, raw_values = self._mapping.value_map(name), encoded.dictionary.to_pylist()
        values = [normalize_value(value_map.get(normalize_value(value), value)) for value in raw_values]
        indices: NDArray[np.int64] = encoded.indices.to_numpy().astype(np.int64)
        expected = set(map(normalize_value, listed))
        for value_index, (value, text) in enumerate(zip(values, raw_values, strict=True)):
            if value not in expected and self._file.encoding.is_ambiguous(text):
                raise encoding_error(self.location(int(np.argmax(indices == value_index))))
        return values, indices

    def identifier_column(self, name: str) -> tuple[list[str], NDArray[np.int64]]:
        """Return a column of identifiers like ``categorical_column``, with "" for a missing one."""
        values, indices = self.categorical_column(name)
        distinct, inverse = np.unique(["" if is_missing(value) else value for value in values], return_inverse=True)
        return distinct.tolist(), inverse[indices]

    def time_column(self, name: str) -> NDArray[np.float64]:
        """Return a column of numbers, or of dates as days since 1970, with NaN for missing values."""
        values, indices = self.identifier_column(name)
        try:
            times = np.array([value or "nan" for value in values], np.float64)
        except ValueError:
            times = (np.array([*map(str.upper, values)], "M8[us]") - np.datetime64(0, "us")) / np.timedelta64(1, "D")
        return times[indices]

    def summary(self, name: str) -> ColumnSummary:
        """Return statistics of a column that was read as strings. ``name`` is one of ``names``."""
        index = self._index_by_unique_name[name]
        values, counts = pc.value_counts(
            self._mapped_column(self._mapping.study_name(name), index).fill_null("")
        ).flatten()
        is_present = np.array([not is_missing(normalize_value(value)) for value in values.to_pylist()])
        missing, distinct = int(counts.to_numpy()[~is_present].sum()), int(is_present.sum())
        try:
            texts = pa.chunked_array([values.filter(pa.array(is_present))])
            parsed = parse_numbers({0: texts}, self._file.default_decimal, pa.float64())[0]
        except NotANumberError:
            return ColumnSummary(missing, distinct)
        if not distinct:
            return ColumnSummary(missing, distinct)
        numbers = parsed.to_numpy()
        mean = float(np.average(numbers, weights=counts.to_numpy()[is_present]))
        return ColumnSummary(missing, distinct, float(numbers.min()), mean, float(numbers.max()))

    def write(self, path: Path, extra_columns: Mapping[str, pa.Array]) -> None:
        """Write the loaded columns and ``extra_columns`` as CSV, escaping anything that looks like a formula.

        Raises OperatorError.
        """
        columns = {self._unique_names[index]: column for index, column in sorted(self._columns.items())} | dict(
            extra_columns
        )
        content = pa.table(
            [_escape_formulas(column) for column in columns.values()],
            _escape_formulas(pa.array(list(columns))).to_pylist(),
        )
        try:
            pyarrow.csv.write_csv(content, path)
        except OSError as error:
            raise OperatorError(f"{path} can't be written ({error.strerror or error})") from None


def _escape_formulas(column: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    """Prefix an apostrophe to each string that a spreadsheet would interpret as a formula."""
    return pc.replace_substring_regex(column, _FORMULA, r"'\1") if column.type == pa.string() else column


def _open_file(path: Path) -> CsvFile | ParquetFile:
    with path.open("rb") as file:
        magic = file.read(4)
    if magic == b"PAR1":
        return ParquetFile(path)
    if magic.startswith((b"PK", b"\x1f\x8b", b"\xd0\xcf")):
        raise OperatorError(f"{path} is a spreadsheet or a compressed file; save it as CSV UTF-8")
    return CsvFile(path)


def _deduplicate_names(names: Sequence[str]) -> list[str]:
    """Make names unique by appending the column number to empty or repeated ones."""
    seen = dict[str, None]()
    for index, name in enumerate(names, start=1):
        candidate = name
        while not candidate or candidate in seen:
            candidate = f"{candidate or 'column'} {index}"
        seen[candidate] = None
    return list(seen)


def _group_indices(names: Sequence[str]) -> dict[str, list[int]]:
    """Return the indices at which each name occurs."""
    groups = dict[str, list[int]]()
    for index, name in enumerate(names):
        groups.setdefault(name, []).append(index)
    return groups
