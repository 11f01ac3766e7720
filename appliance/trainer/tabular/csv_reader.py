"""Reads hand-written and spreadsheet-exported CSV files: detects the encoding and the separator, and checks quoting."""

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

_CHUNK = 2**20
_LETTERS = rb"\xc4\xd6\xdc\xe4\xf6\xfc\xdf\xc9\xe9\xd3\xf3"
"""ÄÖÜäöüßÉéÓó: these letters have the same bytes in all of Windows' encodings for Latin alphabets. Other bytes are
ambiguous: a French è is a Czech č."""
_SIGNS = rb"\x80\xa0\xa7\xb0"
"""€, the no-break space, § and °."""
_HIGH = rb"\x80-\xff"
_DOUBTFUL = re.compile(
    rb"[^\x00-\x7f" + _LETTERS + _SIGNS + rb"]"
    # A word with no ASCII letter suggests another alphabet. A symbol inside a word suggests a DOS or Mac Roman letter.
    rb"|(?<![A-Za-z" + _HIGH + rb"])[" + _LETTERS + rb"]+(?![A-Za-z" + _HIGH + rb"])"
    rb"|(?<=[A-Za-z" + _HIGH + rb"])[" + _SIGNS + rb"]"
)


_NOTHING = re.compile(rb"[\x81\x8d\x8f\x90\x9d]")
"""Bytes that are undefined in Windows-1252."""


class TextEncoding(NamedTuple):
    """The encoding of a text file.

    Attributes:
        name: UTF-8, UTF-16 with a byte order mark, or cp1252 (Windows, Western Europe).
        ambiguous_line: the first line with bytes that mean different letters in other code pages, if any.
    """

    name: str
    has_quotes: bool
    doubtful: int | None = None

    def is_doubtful(self, text: str) -> bool:
        """Return whether a string from the file might have been written in another code page."""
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
                raise OperatorError(f"{path} is damaged: it starts as UTF-16 but is not valid UTF-16") from None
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


_CHARACTERS = 2**20
LONGEST = 2**30
"""The maximum length of a field, in characters."""
csv.field_size_limit(LONGEST)  # the default of 131,072 rejects longer fields
_QUOTE, _BREAK = ord('"'), ord("\n")
_SHOWN = 20


def require_closed(path: Path, encoding: str, separator: str) -> None:
    """Raise OperatorError, naming the line, if a quote is misplaced. An unclosed quote would merge several rows."""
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
    # A quote after a space is literal unless the reader skips spaces, so the two interpretations may differ.
    both = zip(_records(path, encoding, separator), _records(path, encoding, separator, skips=True), strict=False)
    for (line, values), (_, others) in both:
        if others is None or [*map(str.strip, values or ())] != [*map(str.strip, others)]:
            raise OperatorError(f"{path}: line {line} has a space before a quote; remove such spaces")


def _records(
    path: Path, encoding: str, separator: str, *, skips: bool = False
) -> Iterator[tuple[int, list[str] | None]]:
    """Yield each record's starting line number and fields. On a quoting error, yield None as the fields and stop."""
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
        f"the quote before {begin[:_SHOWN]!r} is not closed at the end of that value; remove it, or double the "
        'quotes within a value ("")'
    )


def _has_rows(value: str, separator: str, width: int) -> bool:
    """Return whether a field looks like swallowed rows rather than multi-line prose, where spaces follow commas."""
    breaks, separators = value.count("\n"), value.count(separator)
    if not breaks or not separators or separators != breaks * (width - 1):
        return False
    return not any(part[:1].isspace() for part in value.split(separator)[1:])


def _after_quote(path: Path, encoding: str, separator: str, line: int) -> str:
    """Return the text after the first unclosed opening quote in a line."""
    with path.open(encoding=encoding, newline="") as file:
        text = next(text for number, text in enumerate(file, start=1) if number == line).rstrip("\r\n")
    for value in text.split(separator):
        if value.startswith('"') and (len(value) == 1 or not value.endswith('"')):
            return value[1:]
    return text


def _fit(path: Path, encoding: str, separator: str) -> bool:
    """Return whether all quotes are at field boundaries, by a fast vectorized check.

    Also returns False if a field may contain whole rows, which can be the result of an unclosed quote.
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
    """Yield the file as UTF-8 chunks that overlap, so that each byte is in the interior of exactly one chunk."""
    rest = b"\n"
    with path.open(encoding=encoding, newline="") as file:
        while text := file.read(_CHARACTERS):
            content = rest + text.encode()
            yield np.frombuffer(content, np.uint8)
            rest = content[-2:]
    yield np.frombuffer(rest + b"\n", np.uint8)


_SEPARATORS = "\t|;,"
"""In tie-breaking order: text fields often contain commas, but rarely tabs."""
_NAMED = re.compile(r"sep=([,;\t|])\s*", re.IGNORECASE)
"""Excel's optional first line, which declares the separator."""
_SAMPLE = 64 * 1024
_BLOCK = 2**20
_TITLES = 20
"""The number of leading records in which a misplaced header is searched."""


class CsvFile:
    """A CSV file.

    Attributes:
        names: the column names from the header.
        default_decimal: the decimal mark to assume if the values are ambiguous; empty if there is no default.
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
        """Return columns by index. Numeric columns are float32 if PyArrow can parse them directly, otherwise strings.

        Raises OperatorError if the rows differ in their number of fields.
        """
        if self.usual:
            try:
                return self._read(dict.fromkeys(numbers, pa.float32()) | dict.fromkeys(texts, pa.string()))
            except pa.ArrowInvalid:
                pass  # a row has the wrong number of fields, or a number is in a non-standard format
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
                    # The row handler and the decoder are Python objects. If a PyArrow thread frees one during
                    # interpreter shutdown, the process aborts.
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
        """Return all columns as strings. Raises OperatorError like ``read``, and if the encoding is ambiguous."""
        if self.encoding.doubtful is not None:
            raise not_utf8(f"{self._path}: line {self.encoding.doubtful}")
        return self.read((), range(len(self.names)))

    # --- error locations ---------------------------------------------------------------------------------------------

    def line_of(self, row: int) -> int:
        """Return the line number at which a zero-based row starts."""
        return next(line for number, (line, _) in enumerate(self._records(), start=-1) if number == row)

    def named_in(self, name: str) -> int | None:
        """Return the line that contains a column name, if the header is preceded by other lines such as a title."""
        wanted = plain(name)
        lines = islice(self._records(), 1, _TITLES)
        return next((line for line, values in lines if wanted in map(plain, values)), None)

    def _other_length(self) -> str:
        """Describe the first row whose field count differs from the header's; empty if there is none."""
        for line, values in self._records():
            if len(values) != len(self.names):
                return f"line {line} has {len(values)} values, but the header has {len(self.names)} columns"
        return ""

    def _records(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the header and then each row, together with its starting line number."""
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
    """Return the declared separator, or else the one that gives the most consistent field counts."""
    if chosen := _NAMED.match(sample):
        return chosen[1]
    return max(_SEPARATORS, key=lambda separator: _regularity(sample, separator))


def _regularity(sample: str, separator: str) -> float:
    """Return the fraction of rows that have the most common field count, ignoring counts of one."""
    rows = [row for row in csv.reader(io.StringIO(sample, newline=""), delimiter=separator) if "".join(row).strip()]
    if len(sample) == _SAMPLE and len(rows) > 1:
        del rows[-1]  # may be truncated
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(widths.values(), default=0) / max(len(rows), 1)
