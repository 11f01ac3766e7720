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
from appliance.common.text_sanitizing import escape_unprintable
from appliance.trainer.tabular.value_matching import MISSING_MARKERS, normalize_value

_CHUNK_BYTES = 2**20
_UNAMBIGUOUS_LETTERS = rb"\xc4\xd6\xdc\xe4\xf6\xfc\xdf\xc9\xe9\xd3\xf3"
"""ÄÖÜäöüßÉéÓó: these letters have the same bytes in all of Windows' encodings for Latin alphabets. Other bytes are
ambiguous: a French è is a Czech č."""
_SYMBOLS = rb"\x80\xa0\xa7\xb0"
"""€, the no-break space, § and °."""
_NON_ASCII = rb"\x80-\xff"
_AMBIGUOUS_BYTES = re.compile(
    rb"[^\x00-\x7f" + _UNAMBIGUOUS_LETTERS + _SYMBOLS + rb"]"
    # A word with no ASCII letter suggests another alphabet. A symbol inside a word suggests a DOS or Mac Roman letter.
    rb"|(?<![A-Za-z" + _NON_ASCII + rb"])[" + _UNAMBIGUOUS_LETTERS + rb"]+(?![A-Za-z" + _NON_ASCII + rb"])"
    rb"|(?<=[A-Za-z" + _NON_ASCII + rb"])[" + _SYMBOLS + rb"]"
)


_UNDEFINED_BYTES = re.compile(rb"[\x81\x8d\x8f\x90\x9d]")
"""Bytes that are undefined in Windows-1252."""


class TextEncoding(NamedTuple):
    """The encoding of a text file.

    Attributes:
        name: UTF-8, UTF-16 with a byte order mark, or cp1252 (Windows, Western Europe).
        has_quotes: whether the file contains a double quote.
        ambiguous_line: the first line with bytes that mean different letters in other code pages, if any.
    """

    name: str
    has_quotes: bool
    ambiguous_line: int | None = None

    def is_ambiguous(self, text: str) -> bool:
        """Return whether a string from the file might have been written in another code page."""
        return self.ambiguous_line is not None and _AMBIGUOUS_BYTES.search(text.encode(self.name)) is not None


def encoding_error(where: str) -> OperatorError:
    """Return the error for a text whose encoding is ambiguous or unknown."""
    return OperatorError(f"{where} is not UTF-8; save the file as CSV UTF-8")


def detect_encoding(path: Path) -> TextEncoding:
    """Return a file's encoding: UTF-8, UTF-16 or Windows-1252. Raises OperatorError if the file has another one."""
    with path.open("rb") as file:
        encoding = "utf-16" if file.read(2) in {codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE} else "utf-8-sig"
        file.seek(0)
        decoder = codecs.getincrementaldecoder(encoding)()
        has_quotes = False
        try:
            while chunk := file.read(_CHUNK_BYTES):
                text = decoder.decode(chunk)
                has_quotes = has_quotes or '"' in text
                if "\0" in text:
                    file.seek(0)
                    line = next(number for number, raw_line in enumerate(file, start=1) if b"\0" in raw_line)
                    raise OperatorError(
                        f"{path}: line {line} has NUL bytes, so the file is not text; save the file as CSV UTF-8"
                    )
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            if encoding == "utf-16":
                raise OperatorError(f"{path} is damaged: it starts as UTF-16 but is not valid UTF-16") from None
            return _scan_cp1252(path)
    return TextEncoding(encoding, has_quotes)


def _scan_cp1252(path: Path) -> TextEncoding:
    line, has_quotes, ambiguous_line = 1, False, None
    with path.open("rb") as file:
        while lines := file.readlines(_CHUNK_BYTES):
            content = b"".join(lines)
            if match := _UNDEFINED_BYTES.search(content):
                line += content.count(b"\n", 0, match.start())
                raise encoding_error(f"{path}: line {line}")
            if ambiguous_line is None and (match := _AMBIGUOUS_BYTES.search(content)):
                ambiguous_line = line + content.count(b"\n", 0, match.start())
            line += len(lines)
            has_quotes = has_quotes or b'"' in content
    return TextEncoding("cp1252", has_quotes, ambiguous_line)


_CHUNK_CHARS = 2**20
MAX_FIELD_CHARS = 2**30
"""The maximum length of a field, in characters."""
csv.field_size_limit(MAX_FIELD_CHARS)  # the default of 131,072 rejects longer fields
_QUOTE, _NEWLINE = ord('"'), ord("\n")
_EXCERPT_CHARS = 20


def validate_quotes(path: Path, encoding: str, separator: str) -> None:
    """Raise OperatorError, naming the line, if a quote is misplaced. An unclosed quote would merge several rows."""
    if _quotes_look_valid(path, encoding, separator):
        return
    width = 0
    for line, values in _strict_records(path, encoding, separator):
        if values is None:
            raise OperatorError(
                f"{path}: line {line}: {_unclosed_quote_message(_text_after_quote(path, encoding, separator, line))}"
            )
        width = width or len(values)
        for value in values:
            if _contains_rows(value, separator, width):
                raise OperatorError(f"{path}: line {line}: {_unclosed_quote_message(value)}")
    # A quote after a space is literal unless the reader skips spaces, so the two interpretations may differ.
    record_pairs = zip(
        _strict_records(path, encoding, separator),
        _strict_records(path, encoding, separator, skip_spaces=True),
        strict=False,
    )
    for (line, values), (_, trimmed_values) in record_pairs:
        if trimmed_values is None or [*map(str.strip, values or ())] != [*map(str.strip, trimmed_values)]:
            raise OperatorError(f"{path}: line {line} has a space before a quote; remove such spaces")


def _strict_records(
    path: Path, encoding: str, separator: str, *, skip_spaces: bool = False
) -> Iterator[tuple[int, list[str] | None]]:
    """Yield each record's starting line number and fields. On a quoting error, yield None as the fields and stop."""
    with path.open(encoding=encoding, newline="") as file:
        reader = csv.reader(file, delimiter=separator, strict=True, skipinitialspace=skip_spaces)
        line = 1
        try:
            for values in reader:
                yield line, values
                line = reader.line_num + 1
        except csv.Error:
            yield line, None


def _unclosed_quote_message(value: str) -> str:
    first_line = value.splitlines()[0] if value else ""
    return (
        f"the quote before {first_line[:_EXCERPT_CHARS]!r} is not closed at the end of that value; remove it, "
        "or double the "
        'quotes within a value ("")'
    )


def _contains_rows(value: str, separator: str, width: int) -> bool:
    """Return whether a field seems to contain whole rows, as after an unclosed quote.

    Multi-line prose does not qualify, because its commas are followed by spaces.
    """
    newlines, separators = value.count("\n"), value.count(separator)
    if not newlines or not separators or separators != newlines * (width - 1):
        return False
    return not any(part[:1].isspace() for part in value.split(separator)[1:])


def _text_after_quote(path: Path, encoding: str, separator: str, line: int) -> str:
    """Return the text after the first unclosed opening quote in a line."""
    with path.open(encoding=encoding, newline="") as file:
        text = next(text for number, text in enumerate(file, start=1) if number == line).rstrip("\r\n")
    for value in text.split(separator):
        if value.startswith('"') and (len(value) == 1 or not value.endswith('"')):
            return value[1:]
    return text


def _quotes_look_valid(path: Path, encoding: str, separator: str) -> bool:
    """Return whether all quotes are at field boundaries, by a fast vectorized check.

    Also returns False if a field may contain whole rows, which can be the result of an unclosed quote.
    """
    is_boundary = np.zeros(256, bool)
    is_boundary[[ord(separator), _NEWLINE, ord("\r"), _QUOTE]] = True
    quote_count = 0
    for content in _overlapping_chunks(path, encoding):
        quotes = np.flatnonzero(content[1:-1] == _QUOTE) + 1
        is_closing = (np.arange(len(quotes)) + quote_count) % 2 == 1
        if not is_boundary[content[np.where(is_closing, quotes + 1, quotes - 1)]].all():
            return False
        newlines = np.flatnonzero(content[1:-1] == _NEWLINE) + 1
        is_quoted = (np.searchsorted(quotes, newlines) + quote_count) % 2 == 1
        if is_quoted.any():
            separators = np.flatnonzero(content[1:-1] == ord(separator)) + 1
            quoted_separators = separators[(np.searchsorted(quotes, separators) + quote_count) % 2 == 1]
            if (~np.isin(content[quoted_separators + 1], [ord(" "), ord("\t"), _NEWLINE])).any():
                return False
        quote_count += len(quotes)
    return quote_count % 2 == 0


def _overlapping_chunks(path: Path, encoding: str) -> Iterator["np.ndarray[tuple[int], np.dtype[np.uint8]]"]:
    """Yield the file as UTF-8 chunks that overlap, so that each byte is in the interior of exactly one chunk."""
    overlap = b"\n"
    with path.open(encoding=encoding, newline="") as file:
        while text := file.read(_CHUNK_CHARS):
            content = overlap + text.encode()
            yield np.frombuffer(content, np.uint8)
            overlap = content[-2:]
    yield np.frombuffer(overlap + b"\n", np.uint8)


_SEPARATORS = "\t|;,"
"""In tie-breaking order: text fields often contain commas, but rarely tabs."""
_SEPARATOR_DIRECTIVE = re.compile(r"sep=([,;\t|])\s*", re.IGNORECASE)
"""Excel's optional first line, which declares the separator."""
_SAMPLE_CHARS = 64 * 1024
_BLOCK_BYTES = 2**20
_HEADER_SEARCH_RECORDS = 20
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
        self.encoding = detect_encoding(path)
        with path.open(encoding=self.encoding.name, newline="") as file:
            self._separator = _detect_separator(file.read(_SAMPLE_CHARS))
        if self.encoding.has_quotes:
            validate_quotes(path, self.encoding.name, self._separator)
        self._header_line, names = next(self._records(), (1, []))
        if not names:
            raise OperatorError(f"{path} is empty")
        self.names = [name.strip() for name in names]
        self.default_decimal = "." if self._separator == "," else ""

    def read(self, numeric_columns: Collection[int], text_columns: Collection[int]) -> dict[int, pa.ChunkedArray]:
        """Return columns by index. Numeric columns are float32 if PyArrow can parse them directly, otherwise strings.

        Raises OperatorError if the rows differ in their number of fields.
        """
        if self.default_decimal:
            try:
                return self._read(
                    dict.fromkeys(numeric_columns, pa.float32()) | dict.fromkeys(text_columns, pa.string())
                )
            except pa.ArrowInvalid:
                pass  # a row has the wrong number of fields, or a number is in a non-standard format
        try:
            return self._read(dict.fromkeys([*numeric_columns, *text_columns], pa.string()))
        except pa.ArrowInvalid as error:
            raise OperatorError(
                f"{self._path}: {self._describe_ragged_row() or escape_unprintable(str(error))}"
            ) from None

    def _read(
        self, types: Mapping[int, pa.DataType], block_size: int = _BLOCK_BYTES, *, skip_blank_lines: bool = False
    ) -> dict[int, pa.ChunkedArray]:
        width = len(self.names)
        encoding = "utf8" if self.encoding.name == "utf-8-sig" else self.encoding.name

        def on_invalid_row(row: pyarrow.csv.InvalidRow) -> str:
            return "error" if row.text.strip() or width == 1 else "skip"

        try:
            table = pyarrow.csv.read_csv(
                self._path,
                pyarrow.csv.ReadOptions(
                    # The row handler and the decoder are Python objects. If a PyArrow thread frees one during
                    # interpreter shutdown, the process aborts.
                    use_threads=encoding == "utf8" and not skip_blank_lines,
                    encoding=encoding,
                    skip_rows=self._header_line - 1,
                    autogenerate_column_names=True,
                    skip_rows_after_names=1,
                    block_size=block_size,
                ),
                pyarrow.csv.ParseOptions(
                    delimiter=self._separator,
                    newlines_in_values=self.encoding.has_quotes,
                    invalid_row_handler=on_invalid_row if skip_blank_lines else None,
                ),
                pyarrow.csv.ConvertOptions(
                    include_columns=[f"f{index}" for index in types],
                    column_types={f"f{index}": dtype for index, dtype in types.items()},
                    null_values=list(MISSING_MARKERS),
                ),
            )
        except pa.ArrowInvalid as error:
            if "straddl" in str(error) and block_size <= MAX_FIELD_CHARS:  # a row is longer than a block
                return self._read(types, 32 * block_size, skip_blank_lines=skip_blank_lines)
            if "CSV parse error" in str(error) and not skip_blank_lines:  # perhaps a line has only spaces
                return self._read(types, block_size, skip_blank_lines=True)
            raise
        return dict(zip(types, table.columns, strict=True))

    def read_all(self) -> dict[int, pa.ChunkedArray]:
        """Return all columns as strings. Raises OperatorError like ``read``, and if the encoding is ambiguous."""
        if self.encoding.ambiguous_line is not None:
            raise encoding_error(f"{self._path}: line {self.encoding.ambiguous_line}")
        return self.read((), range(len(self.names)))

    # --- error locations ---------------------------------------------------------------------------------------------

    def line_number(self, row: int) -> int:
        """Return the line number at which a zero-based row starts."""
        return next(line for number, (line, _) in enumerate(self._records(), start=-1) if number == row)

    def find_header_line(self, name: str) -> int | None:
        """Return the line that contains a column name, if the header is preceded by other lines such as a title."""
        normalized = normalize_value(name)
        lines = islice(self._records(), 1, _HEADER_SEARCH_RECORDS)
        return next((line for line, values in lines if normalized in map(normalize_value, values)), None)

    def _describe_ragged_row(self) -> str:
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
                if (
                    values
                    and not is_blank
                    and not (line == 1 and _SEPARATOR_DIRECTIVE.fullmatch(self._separator.join(values)))
                ):
                    width = width or len(values)
                    yield line, values
                line = reader.line_num + 1


def _detect_separator(sample: str) -> str:
    """Return the declared separator, or else the one that gives the most consistent field counts."""
    if directive := _SEPARATOR_DIRECTIVE.match(sample):
        return directive[1]
    return max(_SEPARATORS, key=lambda separator: _consistency(sample, separator))


def _consistency(sample: str, separator: str) -> float:
    """Return the fraction of rows that have the most common field count. Rows with a single field never count."""
    rows = [row for row in csv.reader(io.StringIO(sample, newline=""), delimiter=separator) if "".join(row).strip()]
    if len(sample) == _SAMPLE_CHARS and len(rows) > 1:
        del rows[-1]  # may be truncated
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(widths.values(), default=0) / max(len(rows), 1)
