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
from appliance.common.text_sanitizing import shown
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.csv_reader import CsvFile, not_utf8
from appliance.trainer.tabular.number_parsing import NotANumberError, known, numbers_in
from appliance.trainer.tabular.parquet_reader import ParquetFile
from appliance.trainer.tabular.value_matching import is_unknown, plain

_NAMED = 20
"""The maximum number of columns listed in an error message."""
_FORMULA = r"^([=@\t\r]|[+-].*[^\d\s.,()/+-])"
"""Strings that a spreadsheet would interpret as a formula (CSV injection). Does not match -5 or +49 171."""


@dataclass(frozen=True, slots=True)
class Summary:
    """Statistics of a column.

    Attributes:
        distinct: the number of distinct values.
        minimum, mean, maximum: set for a numeric column only.
    """

    missing: int
    different: int
    least: float | None = None
    mean: float | None = None
    most: float | None = None


class NumbersError(OperatorError):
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
        numbers: Collection[str] = (),
        texts: Collection[str] | None = None,
        naming: ColumnMapping | None = None,
    ) -> None:
        """
        Args:
            numeric_columns: columns that must be numeric.
            text_columns: columns to read as strings; None reads all columns as strings, including the numeric ones.
            mapping: this site's names for the study's columns and values; None if they are the same.
        """
        self._path = path
        self._naming, self._may_be_named = naming or ColumnMapping(), naming is not None
        self._rows: NDArray[np.int64] | None = None
        try:
            self._file = _open(path)
            self._all = _told_apart(self._file.names)
            self._by_told = {name: place for place, name in enumerate(self._all)}
            self._written = _by_name(self._file.names)
            self._plain = _by_name([plain(name) for name in self._file.names])
            self._content = self._read(numbers, texts)
        except OSError as error:
            problem = error.strerror or str(error).splitlines()[0]  # a corrupt Parquet file gives several lines
            raise OperatorError(f"{path} can't be read ({problem})") from None
        except (pa.ArrowException, UnicodeError) as error:  # a corrupt Parquet file can raise UnicodeError
            raise OperatorError(f"{path}: {shown(str(error).splitlines()[0])}") from None
        readable = self._content if texts is None else range(len(self._all))
        self.names = [name for place, name in enumerate(self._all) if place in readable]
        self.unread = [name for place, name in enumerate(self._all) if place not in readable]
        if texts is None:
            self._leave_out_empty_rows()
        self.rows = len(next(iter(self._content.values()), ()))
        if not self.rows:
            raise OperatorError(f"{path} has no rows")
        self._numbers = self._parsed(numbers)

    def _read(self, numbers: Collection[str], texts: Collection[str] | None) -> dict[int, pa.ChunkedArray]:
        written, coded = dict[int, None](), dict[int, None]()
        for name in numbers:
            if (place := self._place(name)) is not None:
                (coded if self._naming.values(name) else written)[place] = None
        if texts is None:
            return self._file.read_all()
        others = {place: None for name in texts if (place := self._place(name)) is not None}
        return self._file.read(written, coded | others)

    def _leave_out_empty_rows(self) -> None:
        """Drop entirely empty rows, which spreadsheets often write below a table."""
        is_empty: pa.ChunkedArray | None = None
        for column in self._content.values():
            is_blank = pc.is_null(known(column))
            is_empty = is_blank if is_empty is None else pc.and_(is_empty, is_blank)
            if not pc.any(is_empty).as_py():
                return
        is_there = pc.invert(is_empty)
        self._rows = np.flatnonzero(is_there.to_numpy())
        self._content = {place: column.filter(is_there) for place, column in self._content.items()}

    def _parsed(self, names: Collection[str]) -> dict[str, NDArray[np.float32]]:
        """Parse the numeric columns, with NaN for missing values."""
        places = {name: self._place(name) for name in names}
        texts = {
            place: self._meant(name, place)
            for name, place in places.items()
            if place is not None and self._content[place].type == pa.string()
        }
        try:
            found = self._content | numbers_in(texts, self._file.usual)
        except NotANumberError as error:
            name = next(name for name, place in places.items() if place == error.column)
            raise NumbersError(name, f"{self.where(error.row)}: {shown(self._all[error.column])} {error}") from None
        nothing = np.full(self.rows, np.nan, np.float32)
        return {name: nothing if place is None else found[place].to_numpy() for name, place in places.items()}

    def _meant(self, name: str, place: int) -> pa.ChunkedArray:
        """Return a string column with this site's codes replaced by the study's values."""
        column, meant = self._content[place], self._naming.values(name)
        if not meant:
            return column
        encoded = pc.dictionary_encode(column.fill_null("").combine_chunks())
        values = [meant.get(plain(value), value) for value in encoded.dictionary.to_pylist()]
        return pa.chunked_array([pa.array(values, pa.string()).take(encoded.indices)])

    def _place(self, name: str) -> int | None:
        """Return the index of a study column, ignoring case; None if node.toml declares the column absent."""
        own = self._naming.own(name)
        if own is None:
            return None
        found = self._written.get(own) or self._plain.get(plain(own), [])
        if len(found) == 1:
            return found[0]
        if found:
            raise OperatorError(f"{self._path} has {len(found)} columns named {shown(own)}")
        raise OperatorError(self._without(name, own))

    def _without(self, name: str, own: str) -> str:
        """Return the error message for a missing column, with a remedy."""
        if line := self._file.named_in(own):
            return f"{self._path}: the header is on line {line}; remove the lines above it"
        near = difflib.get_close_matches(plain(own), map(plain, self._all), n=3, cutoff=0.7)
        first = sorted(self._all, key=lambda each: plain(each) not in near)[:_NAMED]
        listed = shown(", ".join(first))[:300]
        text = f"{self._path} has no column {shown(own)}; it has {listed}"
        if not self._may_be_named:
            return text
        example = f'columns = {{ "{shown(name)}" = "{shown(first[0]) if near else "..."}" }}'
        return (
            f"{text}. To use one of them, map it in node.toml, under this data: {example}; false instead of a "
            "name declares the column absent"
        )

    def where(self, row: int) -> str:
        """Return the file and line of a row, for error messages."""
        row = row if self._rows is None else int(self._rows[row])
        return f"{self._path}: line {self._file.line_of(row)}"

    def has(self, name: str) -> bool:
        """Return whether this site has a study column."""
        return self._place(name) is not None

    def numbers(self, name: str) -> NDArray[np.float32]:
        """Return a numeric column, with NaN for missing values."""
        return self._numbers[name]

    def texts(self, name: str, listed: Collection[str] = ()) -> tuple[list[str], NDArray[np.int64]]:
        """Return a dictionary-encoded column: its normalized values, and each row's index into them.

        Raises OperatorError if a value's encoding is ambiguous, as in a legacy Windows file, unless the value is in
        ``listed``.
        """
        place = self._place(name)
        if place is None:
            return [""], np.zeros(self.rows, np.int64)
        encoded = pc.dictionary_encode(self._content[place].fill_null("").combine_chunks())
        meant, written = self._naming.values(name), encoded.dictionary.to_pylist()
        values = [plain(meant.get(plain(value), value)) for value in written]
        places: NDArray[np.int64] = encoded.indices.to_numpy().astype(np.int64)
        known = set(map(plain, listed))
        for number, (value, text) in enumerate(zip(values, written, strict=True)):
            if value not in known and self._file.encoding.is_doubtful(text):
                raise not_utf8(self.where(int(np.argmax(places == number))))
        return values, places

    def summary(self, name: str) -> Summary:
        """Return statistics of a column that was read as strings. ``name`` is one of ``names``."""
        place = self._by_told[name]
        values, counts = pc.value_counts(self._meant(self._naming.study(name), place).fill_null("")).flatten()
        is_known = np.array([not is_unknown(plain(value)) for value in values.to_pylist()])
        missing, different = int(counts.to_numpy()[~is_known].sum()), int(is_known.sum())
        try:
            texts = pa.chunked_array([values.filter(pa.array(is_known))])
            found = numbers_in({0: texts}, self._file.usual, pa.float64())[0]
        except NotANumberError:
            return Summary(missing, different)
        if not different:
            return Summary(missing, different)
        numbers = found.to_numpy()
        mean = float(np.average(numbers, weights=counts.to_numpy()[is_known]))
        return Summary(missing, different, float(numbers.min()), mean, float(numbers.max()))

    def write(self, path: Path, more: Mapping[str, pa.Array]) -> None:
        """Write the loaded columns and ``extra_columns`` as CSV, escaping anything that looks like a formula.

        Raises OperatorError.
        """
        columns = {self._all[place]: column for place, column in sorted(self._content.items())} | dict(more)
        content = pa.table(
            [_no_formulas(column) for column in columns.values()], _no_formulas(pa.array(list(columns))).to_pylist()
        )
        try:
            pyarrow.csv.write_csv(content, path)
        except OSError as error:
            raise OperatorError(f"{path} can't be written ({error.strerror or error})") from None


def _no_formulas(column: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    """Prefix an apostrophe to each string that a spreadsheet would interpret as a formula."""
    return pc.replace_substring_regex(column, _FORMULA, r"'\1") if column.type == pa.string() else column


def _open(path: Path) -> CsvFile | ParquetFile:
    with path.open("rb") as file:
        start = file.read(4)
    if start == b"PAR1":
        return ParquetFile(path)
    if start.startswith((b"PK", b"\x1f\x8b", b"\xd0\xcf")):
        raise OperatorError(f"{path} is a spreadsheet or a compressed file; save it as CSV UTF-8")
    return CsvFile(path)


def _told_apart(names: Sequence[str]) -> list[str]:
    """Make names unique by appending the column number to empty or repeated ones."""
    found = dict[str, None]()
    for place, name in enumerate(names, start=1):
        told = name
        while not told or told in found:
            told = f"{told or 'column'} {place}"
        found[told] = None
    return list(found)


def _by_name(names: Sequence[str]) -> dict[str, list[int]]:
    """Return the indices at which each name occurs."""
    found = dict[str, list[int]]()
    for place, name in enumerate(names):
        found.setdefault(name, []).append(place)
    return found
