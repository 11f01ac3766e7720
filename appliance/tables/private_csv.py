"""Reads a CSV file so that no record affects another: only the header gives the separator and the encoding."""

import csv
import re
from array import array
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

import pyarrow as pa
import pyarrow.csv

from appliance.common.errors import OperatorError
from appliance.tables.byte_stream import ByteStream
from appliance.tables.csv_quoting import contains_rows
from appliance.tables.csv_reader import BLOCK_BYTES, SEPARATOR_DIRECTIVE, SEPARATORS, CsvFile, is_footer
from appliance.tables.header_detection import SAMPLE_RECORDS, count_names, numeric_positions
from appliance.tables.report_lines import GuessWarning
from appliance.tables.table_file import Record, TableFile
from appliance.tables.text_encoding import ENCODING_REMEDY, TextEncoding, open_text, read_sample

_UNDECODED = re.compile("[\udc80-\udcff]")
_UNCLOSED_QUOTE = 'has a quote that is not closed at the end of its value; remove it, or double it ("")'


class _HeaderCandidate(NamedTuple):
    """A record that may be the header.

    Attributes:
        rank: the highest rank wins: the most expected names, then the earliest line, then the most fields.
        leading: the file's records, up to and including the candidate.
    """

    rank: tuple[int, int, int]
    separator: str
    leading: list[Record]


class PrivateCsvFile(CsvFile):
    """The well-formed records of a CSV file, in memory. Malformed records are listed in ``invalid_lines``."""

    def __init__(self, stream: ByteStream, declared_encoding: str, expected: Collection[str]) -> None:
        """``expected`` are names in the header. Raises OperatorError."""
        TableFile.__init__(self, stream.path)  # the constructor of CsvFile would infer the format from the rows
        self._stream = stream

        first_line, *_ = re.split(rb"[\r\n]", stream.head())
        self.encoding = TextEncoding.of_sample(first_line, declared_encoding, self.path)
        self.warnings += self.encoding.warnings
        self.origin = self.encoding.origin
        self._warn_if_rows_are_utf8(declared_encoding)
        self._encoding_problem = f"is not {self.encoding.name}; {ENCODING_REMEDY}"

        self._line_numbers = array("q")
        self._block_bytes = BLOCK_BYTES
        header_line = self._read_header(expected)
        self._content = self._copy_rows(header_line)

        # These two guesses depend on the first rows. They affect only warnings and how predictions are written.
        sample_rows = range(min(SAMPLE_RECORDS, len(self._line_numbers)))
        first_rows = list(self.cells(sample_rows).values())
        self.likely_numeric = numeric_positions(first_rows)
        self.decimal_mark = self._guess_decimal_mark(first_rows)

    def _warn_if_rows_are_utf8(self, declared_encoding: str) -> None:
        """Only a warning, which stays at this site, may depend on the encoding of the rows."""
        if not declared_encoding or self.encoding.is_utf8:
            return
        detected = TextEncoding.of_sample(read_sample(self._stream), declared_encoding, self.path)
        if detected.is_utf8:
            text = (
                f"the file appears to be UTF-8, but is read as {self.encoding.name}, which garbles its letters. Remove "
                "the dataset's encoding from node.toml, or save the file with a byte order mark"
            )
            self.warnings.append(GuessWarning(text))

    def _lines(self) -> Iterator[str]:
        """Yield the file's lines. An invalid byte spoils only its own line; see ``_is_undecodable``."""
        is_wide = self.encoding.name.startswith(("utf-16", "utf-32"))
        errors = "replace" if is_wide else "surrogateescape"  # the latter can't escape the ASCII bytes of a code unit
        with open_text(self._stream, self.encoding, errors) as file:
            yield from file

    def _read_header(self, expected: Collection[str]) -> int:
        """Take the first record with the most expected names as the header, and return the number of its last line."""
        first_line = next(self._lines(), "")
        content = first_line.rstrip("\r\n")
        self.line_end = first_line.removeprefix(content) or "\n"
        directive = SEPARATOR_DIRECTIVE.fullmatch(first_line)
        self.declares_separator = directive is not None

        separators = directive[1] if directive else reversed(SEPARATORS)
        candidates: list[_HeaderCandidate] = []
        for separator in separators:
            candidates += self._header_candidates(separator, expected)
        if not candidates:
            raise OperatorError(f"{self.path} is empty")

        best = max(candidates, key=lambda candidate: candidate.rank)
        self.separator = best.separator
        self.set_header(best.leading, header=len(best.leading) - 1)
        if _is_undecodable("".join(self.header)):
            raise OperatorError(f"{self.path}: the header {self._encoding_problem}")

        self.default_decimal = "." if self.separator == "," else ""
        header_line, _ = best.leading[-1]
        return header_line

    def _header_candidates(self, separator: str, expected: Collection[str]) -> Iterator[_HeaderCandidate]:
        """Yield a candidate for each of the file's first records, as this separator splits them."""
        reader = csv.reader(self._lines(), delimiter=separator)
        records = (values for values in reader if values)
        start = 1 if self.declares_separator else 0

        leading = list[Record]()
        for values in islice(records, start, SAMPLE_RECORDS):
            leading.append((reader.line_num, values))
            rank = (count_names(values, expected), -reader.line_num, len(values))
            yield _HeaderCandidate(rank=rank, separator=separator, leading=leading.copy())

    def _copy_rows(self, header_line: int) -> pa.Buffer:
        """Return the well-formed rows as UTF-8 CSV whose columns are named by index, and record the other lines."""
        width = len(self.names)
        header = self.separator.join(str(index) for index in range(width))
        sink = pa.BufferOutputStream()
        sink.write(header.encode() + b"\n")

        notes = list[Record]()
        for line, text, num_values in self._split_records(header_line):
            if _is_undecodable(text):
                self.invalid_lines[self._encoding_problem].append(line)
            elif num_values == width and text.strip("\r\n"):
                self._line_numbers.append(line)
                row_bytes = sink.write(text.encode())
                # PyArrow reads the copy in blocks, and a row must fit into a block.
                self._block_bytes = max(self._block_bytes, 2 * row_bytes)
            elif text.strip():
                values = next(csv.reader([text], delimiter=self.separator))
                if self._is_note(text, values):
                    notes.append((line, values))
                else:
                    reason = f"does not have the header's {width} values; correct the line, or remove it"
                    self.invalid_lines[reason].append(line)

        self.warn_left_out("as notes", notes)
        return sink.getvalue()

    def _is_note(self, text: str, values: Sequence[str]) -> bool:
        """Return whether a record with the wrong number of values is a note or a line of dashes, rather than a row."""
        is_rule = not text.strip("-+ \r\n")
        if is_rule:
            return True

        min_separators = max(2, len(self.names) - 1)
        is_unsplit_row = any(values[0].count(separator) >= min_separators for separator in SEPARATORS)
        return is_footer(values) and not is_unsplit_row

    def _split_records(self, header_line: int) -> Iterator[tuple[int, str, int]]:
        """Yield the first line, the text and the number of values of each record with valid quotes."""
        source = islice(self._lines(), header_line, None)
        unread = list[str]()  # a stack of lines to read again
        taken = list[str]()  # the lines of the current record

        def take() -> str:
            """Add the next line to the current record, and return the line; "" at the end of the file."""
            text = unread.pop() if unread else next(source, "")
            taken.append(text)
            return text

        line = header_line + 1
        while text := take():
            if '"' not in text:
                yield line, text, text.count(self.separator) + 1
            else:
                following_lines = iter(take, "")
                values = self._parse_record(chain([text], following_lines))
                if values is None:
                    # Only the first line is invalid. The lines that its quote has consumed are read again.
                    self.invalid_lines[_UNCLOSED_QUOTE].append(line)
                    unread += reversed(taken[1:])
                    del taken[1:]
                elif len(taken) > 1 and self._may_be_several_rows(values):
                    raise OperatorError(f"{self.path}: line {line} {_UNCLOSED_QUOTE}")
                elif ' "' in text and self._depends_on_spaces(taken, values):
                    self.invalid_lines["has a space before a quote; remove such spaces"].append(line)
                else:
                    yield line, "".join(taken), len(values)

            line += len(taken)
            taken.clear()

    def _depends_on_spaces(self, lines: Sequence[str], values: list[str]) -> bool:
        """Return whether a record has other values if the spaces before an opening quote are skipped."""
        spaced_quote = rf'(^|[{self.separator}]) +"'
        if not re.search(spaced_quote, lines[0]):
            return False
        return values != self._parse_record(iter(lines), skip_spaces=True)

    def _parse_record(self, lines: Iterator[str], *, skip_spaces: bool = False) -> list[str] | None:
        """Return the values of the first record in ``lines``, or None if its quotes are invalid."""
        try:
            reader = csv.reader(lines, delimiter=self.separator, strict=True, skipinitialspace=skip_spaces)
            values = next(reader)
        except csv.Error:
            return None
        return [value.strip(" ") for value in values]

    def _may_be_several_rows(self, values: Sequence[str]) -> bool:
        width = len(self.names)
        return len(values) != width or any(contains_rows(value, self.separator, width) for value in values)

    def _text_options(
        self, columns: Collection[int]
    ) -> tuple[pyarrow.csv.ReadOptions, pyarrow.csv.ParseOptions, pyarrow.csv.ConvertOptions]:
        """Return PyArrow's options for reading these columns as text."""
        types = {str(index): pa.string() for index in columns}
        return (
            pyarrow.csv.ReadOptions(block_size=self._block_bytes),
            pyarrow.csv.ParseOptions(delimiter=self.separator, newlines_in_values=True),
            pyarrow.csv.ConvertOptions(include_columns=[*types], column_types=types),
        )

    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:  # noqa: ARG002 - no column is parsed here
        """See ``TableFile.read``. All columns are text."""
        table = pyarrow.csv.read_csv(pa.BufferReader(self._content), *self._text_options(columns))
        return dict(zip(columns, table.columns, strict=True))

    def batches(self) -> Iterator[pa.Table]:
        """See ``TableFile.batches``."""
        options = self._text_options(range(len(self.names)))
        with pyarrow.csv.open_csv(pa.BufferReader(self._content), *options) as reader:
            for batch in reader:
                yield pa.table(batch.columns, self.header)

    def cells(self, rows: Collection[int]) -> dict[int, list[str]]:
        """See ``TableFile.cells``."""
        return TableFile.cells(self, rows)

    def positions(self, rows: Sequence[int]) -> list[int]:
        """See ``TableFile.positions``."""
        return [self._line_numbers[row] for row in rows]


def _is_undecodable(text: str) -> bool:
    """Return whether a line has NUL bytes, or bytes that are invalid in the file's encoding."""
    if "\0" in text:
        return True
    return not text.isascii() and _UNDECODED.search(text) is not None
