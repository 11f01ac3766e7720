"""Reads CSV files from people and spreadsheets, with various encodings, separators and decimal marks."""

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.csv

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import shown
from appliance.trainer.tabular.value_matching import UNKNOWN, plain

# Finds the encoding of a text file.


_CHUNK = 2**20
_LETTERS = rb"\xc4\xd6\xdc\xe4\xf6\xfc\xdf\xc9\xe9\xd3\xf3"
"""ÄÖÜäöüßÉéÓó: these letters have the same bytes in all of Windows' encodings for Latin alphabets. Other bytes are
ambiguous: a French è is a Czech č."""
_SIGNS = rb"\x80\xa0\xa7\xb0"
"""€, the no-break space, § and °."""
_HIGH = rb"\x80-\xff"
_DOUBTFUL = re.compile(
    rb"[^\x00-\x7f" + _LETTERS + _SIGNS + rb"]"
    # A word without any ASCII letter is in another alphabet. A sign within a word is a letter from DOS or an old Mac.
    rb"|(?<![A-Za-z" + _HIGH + rb"])[" + _LETTERS + rb"]+(?![A-Za-z" + _HIGH + rb"])"
    rb"|(?<=[A-Za-z" + _HIGH + rb"])[" + _SIGNS + rb"]"
)


_NOTHING = re.compile(rb"[\x81\x8d\x8f\x90\x9d]")
"""Bytes that have no meaning in Windows-1252."""


class TextEncoding(NamedTuple):
    """The encoding of a text file.

    Attributes:
        name: UTF-8, UTF-16 with a byte order mark, or cp1252, which Windows uses in western Europe.
        doubtful: the first line with bytes that are other letters in another country's encoding, if there is one.
    """

    name: str
    has_quotes: bool
    doubtful: int | None = None

    def is_doubtful(self, text: str) -> bool:
        """Tell whether a text of the file might be in another country's encoding."""
        return self.doubtful is not None and _DOUBTFUL.search(text.encode(self.name)) is not None


def not_utf8(where: str) -> OperatorError:
    """Return the error for a text whose encoding is ambiguous or unknown."""
    return OperatorError(f"{where} is not UTF-8; save the file as CSV UTF-8")


def encoding_of(path: Path) -> TextEncoding:
    """Return a file's encoding: UTF-8, UTF-16 or Windows-1252. Raises OperatorError if the file has another one."""
    with path.open("rb") as file:
        encoding = "utf-16" if file.read(2) in {codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE} else "utf-8-sig"
        file.seek(0)
        decoder = codecs.getincrementaldecoder(encoding)()
        has_quotes = False
        try:
            while chunk := file.read(_CHUNK):
                text = decoder.decode(chunk)
                has_quotes = has_quotes or '"' in text
                if "\0" in text:
                    file.seek(0)
                    line = next(number for number, each in enumerate(file, start=1) if b"\0" in each)
                    raise OperatorError(
                        f"{path}: line {line} has NUL bytes, so the file is not text; save the file as CSV UTF-8"
                    )
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            if encoding == "utf-16":
                raise OperatorError(f"{path} is damaged: it begins as UTF-16, and goes on otherwise") from None
            return _windows(path)
    return TextEncoding(encoding, has_quotes)


def _windows(path: Path) -> TextEncoding:
    line, has_quotes, doubtful = 1, False, None
    with path.open("rb") as file:
        while lines := file.readlines(_CHUNK):
            content = b"".join(lines)
            if found := _NOTHING.search(content):
                line += content.count(b"\n", 0, found.start())
                raise not_utf8(f"{path}: line {line}")
            if doubtful is None and (found := _DOUBTFUL.search(content)):
                doubtful = line + content.count(b"\n", 0, found.start())
            line += len(lines)
            has_quotes = has_quotes or b'"' in content
    return TextEncoding("cp1252", has_quotes, doubtful)


# Finds quotes in a CSV file that open and never close: all text between two of them would become one value.


_CHARACTERS = 2**20
LONGEST = 2**30
"""The most characters that a value may have."""
csv.field_size_limit(LONGEST)  # else 131,072, and longer texts are an error
_QUOTE, _BREAK = ord('"'), ord("\n")
_SHOWN = 20


def require_closed(path: Path, encoding: str, separator: str) -> None:
    """Raise OperatorError, which names the line, if a quote opens or closes in the wrong place."""
    if _fit(path, encoding, separator):
        return
    width = 0
    for line, values in _records(path, encoding, separator):
        if values is None:
            raise OperatorError(f"{path}: line {line}: {_open(_after_quote(path, encoding, separator, line))}")
        width = width or len(values)
        for value in values:
            if _has_rows(value, separator, width):
                raise OperatorError(f"{path}: line {line}: {_open(value)}")
    # A quote after a space is a part of the value, unless a reader skips spaces.
    both = zip(_records(path, encoding, separator), _records(path, encoding, separator, skips=True), strict=False)
    for (line, values), (_, others) in both:
        if others is None or [*map(str.strip, values or ())] != [*map(str.strip, others)]:
            raise OperatorError(f"{path}: line {line} has a space before a quote; remove such spaces")


def _records(
    path: Path, encoding: str, separator: str, *, skips: bool = False
) -> Iterator[tuple[int, list[str] | None]]:
    """Yield the number of each record's first line, and its values. At a wrong quote, yield None as values, and end."""
    with path.open(encoding=encoding, newline="") as file:
        reader = csv.reader(file, delimiter=separator, strict=True, skipinitialspace=skips)
        line = 1
        try:
            for values in reader:
                yield line, values
                line = reader.line_num + 1
        except csv.Error:
            yield line, None


def _open(value: str) -> str:
    begin = value.splitlines()[0] if value else ""
    return (
        f"a quote opens before {begin[:_SHOWN]!r}, and does not close at the end of that value; remove it, or write "
        'quotes within a value twice ("")'
    )


def _has_rows(value: str, separator: str, width: int) -> bool:
    """Tell whether a value consists of whole rows, not of a text of several lines, where spaces follow the commas."""
    breaks, separators = value.count("\n"), value.count(separator)
    if not breaks or not separators or separators != breaks * (width - 1):
        return False
    return not any(part[:1].isspace() for part in value.split(separator)[1:])


def _after_quote(path: Path, encoding: str, separator: str, line: int) -> str:
    """Return what follows the first quote that opens a value in a line and does not close there."""
    with path.open(encoding=encoding, newline="") as file:
        text = next(text for number, text in enumerate(file, start=1) if number == line).rstrip("\r\n")
    for value in text.split(separator):
        if value.startswith('"') and (len(value) == 1 or not value.endswith('"')):
            return value[1:]
    return text


def _fit(path: Path, encoding: str, separator: str) -> bool:
    """Tell whether each quote that opens stands at a value's beginning, and each that closes at its end.

    Also False if a value may hold whole rows: a quote that was never closed can look like that.
    """
    edges = np.zeros(256, bool)
    edges[[ord(separator), _BREAK, ord("\r"), _QUOTE]] = True
    count = 0
    for content in _overlapping(path, encoding):
        places = np.flatnonzero(content[1:-1] == _QUOTE) + 1
        closes = (np.arange(len(places)) + count) % 2 == 1
        if not edges[content[np.where(closes, places + 1, places - 1)]].all():
            return False
        breaks = np.flatnonzero(content[1:-1] == _BREAK) + 1
        within = (np.searchsorted(places, breaks) + count) % 2 == 1
        if within.any():
            separators = np.flatnonzero(content[1:-1] == ord(separator)) + 1
            inner = separators[(np.searchsorted(places, separators) + count) % 2 == 1]
            if (~np.isin(content[inner + 1], [ord(" "), ord("\t"), _BREAK])).any():
                return False
        count += len(places)
    return count % 2 == 0


def _overlapping(path: Path, encoding: str) -> Iterator["np.ndarray[tuple[int], np.dtype[np.uint8]]"]:
    """Yield the file's bytes as UTF-8: each byte once between the first and the last one of a part."""
    rest = b"\n"
    with path.open(encoding=encoding, newline="") as file:
        while text := file.read(_CHARACTERS):
            content = rest + text.encode()
            yield np.frombuffer(content, np.uint8)
            rest = content[-2:]
    yield np.frombuffer(rest + b"\n", np.uint8)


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
