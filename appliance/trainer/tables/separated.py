"""Reads CSV files from people and spreadsheets, with various encodings, separators and decimal marks."""

import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from pathlib import Path

import pyarrow as pa
import pyarrow.csv

from appliance.trainer.tables.encodings import encoding_of, not_utf8
from appliance.trainer.tables.quotes import LONGEST, require_closed
from appliance.trainer.tables.values import UNKNOWN, plain
from appliance.words.errors import OperatorError
from appliance.words.text import shown

_SEPARATORS = "\t|;,"
"""If several fit, the first is taken: texts often have a comma, and hardly ever a tab."""
_NAMED = re.compile(r"sep=([,;\t|])\s*", re.IGNORECASE)
"""A first line that tells Excel the separator."""
_SAMPLE = 64 * 1024
_BLOCK = 2**20
_TITLES = 20
"""In how many lines the columns' names are searched."""


class CsvFile:
    """A CSV file.

    Attributes:
        names: the columns' names, from the first line.
        usual: the decimal mark if no number decides; empty if it could be a point or a comma.
    """

    def __init__(self, path: Path) -> None:
        """Raises OperatorError if the encoding or the quotes are wrong, or the file is empty."""
        self._path = path
        self.encoding = encoding_of(path)
        with path.open(encoding=self.encoding.name, newline="") as file:
            self._separator = _separator_of(file.read(_SAMPLE))
        if self.encoding.has_quotes:
            require_closed(path, self.encoding.name, self._separator)
        self._header, names = next(self._records(), (1, []))
        if not names:
            raise OperatorError(f"{path} is empty")
        self.names = [name.strip() for name in names]
        self.usual = "." if self._separator == "," else ""

    def read(self, numbers: Collection[int], texts: Collection[int]) -> dict[int, pa.ChunkedArray]:
        """Return columns by their places. Columns of numbers are float32 if PyArrow can read them directly, else texts.

        Raises OperatorError if the rows don't have the same number of values.
        """
        if self.usual:
            try:
                return self._read(dict.fromkeys(numbers, pa.float32()) | dict.fromkeys(texts, pa.string()))
            except pa.ArrowInvalid:
                pass  # a row has too many or too few values, or a number isn't plain
        try:
            return self._read(dict.fromkeys([*numbers, *texts], pa.string()))
        except pa.ArrowInvalid as error:
            raise OperatorError(f"{self._path}: {self._other_length() or shown(str(error))}") from None

    def _read(
        self, types: Mapping[int, pa.DataType], block: int = _BLOCK, *, skips_blanks: bool = False
    ) -> dict[int, pa.ChunkedArray]:
        width = len(self.names)
        encoding = "utf8" if self.encoding.name == "utf-8-sig" else self.encoding.name

        def invalid(row: pyarrow.csv.InvalidRow) -> str:
            return "error" if row.text.strip() or width == 1 else "skip"

        try:
            found = pyarrow.csv.read_csv(
                self._path,
                pyarrow.csv.ReadOptions(
                    # Both the handler and a decoder are Python's objects. If one of PyArrow's threads frees such an
                    # object while Python ends, the process aborts.
                    use_threads=encoding == "utf8" and not skips_blanks,
                    encoding=encoding,
                    skip_rows=self._header - 1,
                    autogenerate_column_names=True,
                    skip_rows_after_names=1,
                    block_size=block,
                ),
                pyarrow.csv.ParseOptions(
                    delimiter=self._separator,
                    newlines_in_values=self.encoding.has_quotes,
                    invalid_row_handler=invalid if skips_blanks else None,
                ),
                pyarrow.csv.ConvertOptions(
                    include_columns=[f"f{place}" for place in types],
                    column_types={f"f{place}": kind for place, kind in types.items()},
                    null_values=list(UNKNOWN),
                ),
            )
        except pa.ArrowInvalid as error:
            if "straddl" in str(error) and block <= LONGEST:  # a row is longer than a block
                return self._read(types, 32 * block, skips_blanks=skips_blanks)
            if "CSV parse error" in str(error) and not skips_blanks:  # perhaps a line has only spaces
                return self._read(types, block, skips_blanks=True)
            raise
        return dict(zip(types, found.columns, strict=True))

    def read_all(self) -> dict[int, pa.ChunkedArray]:
        """Return all columns as texts. Raises OperatorError as ``read`` does, and if the encoding is ambiguous."""
        if self.encoding.doubtful is not None:
            raise not_utf8(f"{self._path}: line {self.encoding.doubtful}")
        return self.read((), range(len(self.names)))

    # --- for people who search a mistake -----------------------------------------------------------------------------

    def line_of(self, row: int) -> int:
        """Return the number of the line in which a row begins; rows count from 0."""
        return next(line for number, (line, _) in enumerate(self._records(), start=-1) if number == row)

    def named_in(self, name: str) -> int | None:
        """Return the line with a column's name if other lines stand above it, such as a title or a date."""
        wanted = plain(name)
        lines = islice(self._records(), 1, _TITLES)
        return next((line for line, values in lines if wanted in map(plain, values)), None)

    def _other_length(self) -> str:
        """Describe the first row that has more or fewer values than the first line; empty if all rows fit."""
        for line, values in self._records():
            if len(values) != len(self.names):
                return f"line {line} has {len(values)} values, and the first line names {len(self.names)} columns"
        return ""

    def _records(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the columns' names, then each row's values, always with the number of the line where they begin."""
        with self._path.open(encoding=self.encoding.name, newline="") as file:
            reader = csv.reader(file, delimiter=self._separator)
            line, width = 1, 0
            for values in reader:
                is_blank = width != 1 and len(values) == 1 and not values[0].strip()
                if values and not is_blank and not (line == 1 and _NAMED.fullmatch(self._separator.join(values))):
                    width = width or len(values)
                    yield line, values
                line = reader.line_num + 1


def _separator_of(sample: str) -> str:
    """Return the separator with which the most rows have the same number of values."""
    if chosen := _NAMED.match(sample):
        return chosen[1]
    return max(_SEPARATORS, key=lambda separator: _regularity(sample, separator))


def _regularity(sample: str, separator: str) -> float:
    """Return the share of rows that have the most frequent number of values, if that is more than one."""
    rows = [row for row in csv.reader(io.StringIO(sample, newline=""), delimiter=separator) if "".join(row).strip()]
    if len(sample) == _SAMPLE and len(rows) > 1:
        del rows[-1]  # the sample may cut it off
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(widths.values(), default=0) / max(len(rows), 1)
