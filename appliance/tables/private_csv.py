"""Reads a CSV file so that no record affects another: the header gives the separator, each line its own encoding."""

import csv
import io
import re
from array import array
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, islice

import pyarrow as pa
import pyarrow.csv

from appliance.common.errors import OperatorError
from appliance.tables.byte_stream import ByteStream
from appliance.tables.csv_quoting import contains_rows
from appliance.tables.csv_reader import BLOCK_BYTES, SEPARATOR_DIRECTIVE, SEPARATORS, CsvFile, is_footer
from appliance.tables.header_detection import SAMPLE_RECORDS, count_names, numeric_positions
from appliance.tables.table_file import Record, TableFile
from appliance.tables.text_encoding import TextEncoding, is_ambiguous_in_cp1252, unicode_encoding

_UNDECODED = re.compile("[\udc80-\udcff]")
_UNCLOSED_QUOTE = 'has a quote that is not closed at the end of its value; remove it, or double it ("")'
_NOT_UTF_8 = "is not UTF-8; save the file as CSV UTF-8"


class PrivateCsvFile(CsvFile):
    """The well-formed records of a CSV file, in memory. The others are listed in ``invalid_lines``."""

    def __init__(self, stream: ByteStream, expected: Collection[str]) -> None:
        """``expected`` are names in the header. Raises OperatorError."""
        TableFile.__init__(self, stream.path)  # that of CsvFile infers the format from the rows
        self._stream, head = stream, stream.head()
        self._codec = unicode_encoding(head[: max(2, len(re.split(rb"[\r\n]", head)[0]))])
        self.encoding = TextEncoding(self._codec, True, has_bom=head.startswith("\ufeff".encode(self._codec)))
        self._legacy_lines = set[int]()
        self._positions, self._block_bytes = array("q"), BLOCK_BYTES
        self._content = self._copy_rows(self._read_header(expected))
        first_rows = [*self.cells(range(min(SAMPLE_RECORDS, len(self._positions)))).values()]
        # These two serve only warnings and the output of predictions.
        self.likely_numeric = numeric_positions(first_rows)
        self.decimal_mark = self._guess_decimal_mark(first_rows)

    def _lines(self) -> Iterator[str]:
        errors = "surrogateescape" if self._codec == "utf-8" else "replace"
        with io.TextIOWrapper(self._stream.open(), self._codec, errors, newline="") as file:
            file.read(int(self.encoding.has_bom))
            for line, text in enumerate(file, start=1):
                yield text if text.isascii() or not _UNDECODED.search(text) else self._decode_cp1252(line, text)

    def _decode_cp1252(self, line: int, text: str) -> str:
        text = text.encode(errors="surrogateescape").decode("cp1252", "replace")
        self._legacy_lines.add(line)
        if self.encoding.ambiguous_line is None and not self.encoding.has_bom:
            self.encoding = TextEncoding("cp1252", True, line if is_ambiguous_in_cp1252(text) else None)
        return text

    def _read_header(self, expected: Collection[str]) -> int:
        """Take the first record with the expected names as the header, and return its last line."""
        first = next(self._lines(), "")
        directive = SEPARATOR_DIRECTIVE.fullmatch(first)
        self.declares_separator, self.line_end = bool(directive), first[len(first.rstrip("\r\n")) :] or "\n"
        candidates = []
        for separator in directive[1] if directive else reversed(SEPARATORS):
            reader, leading = csv.reader(self._lines(), delimiter=separator), list[Record]()
            for values in islice(filter(None, reader), bool(directive), SAMPLE_RECORDS):
                leading.append((reader.line_num, values))
                rank = count_names(values, expected), -reader.line_num, len(values)
                candidates.append((rank, separator, leading.copy()))
        if not candidates:
            raise OperatorError(f"{self.path} is empty")
        _, self.separator, leading = max(candidates, key=lambda each: each[0])
        self.set_header(leading, len(leading) - 1)
        self.default_decimal = "." if self.separator == "," else ""
        return leading[-1][0]

    def _copy_rows(self, header_line: int) -> pa.Buffer:
        sink, width, notes = pa.BufferOutputStream(), len(self.names), list[Record]()
        sink.write(self.separator.join(map(str, range(width))).encode() + b"\n")
        for line, last, text, count in self._split_records(header_line):
            if "\0" in text:
                self.invalid_lines[_NOT_UTF_8].append(line)
            elif count == width and text.strip("\r\n"):
                if self._legacy_lines and not self._legacy_lines.isdisjoint(range(line, last + 1)):
                    self.legacy_rows.append(len(self._positions))
                self._positions.append(line)
                self._block_bytes = max(self._block_bytes, 2 * sink.write(text.encode()))
            elif text.strip():
                values = next(csv.reader([text], delimiter=self.separator))
                is_unsplit_row = any(values[0].count(each) >= max(2, width - 1) for each in SEPARATORS)
                if (is_footer(values) and not is_unsplit_row) or not text.strip("-+ \r\n"):
                    notes.append((line, values))
                else:
                    reason = f"does not have the header's {width} values; correct the line, or remove it"
                    self.invalid_lines[reason].append(line)
        self.warn_left_out("as notes", notes)
        return sink.getvalue()

    def _split_records(self, header_line: int) -> Iterator[tuple[int, int, str, int]]:
        """Yield the first and the last line, the text and the number of values of each record with valid quotes."""
        source, unread, taken = islice(self._lines(), header_line, None), list[str](), list[str]()
        line, spaced_quote = header_line + 1, re.compile(rf'(^|[{self.separator}]) +"')

        def take() -> str:
            taken.append(unread.pop() if unread else next(source, ""))
            return taken[-1]

        while text := take():
            if '"' not in text:
                yield line, line, text, text.count(self.separator) + 1
            elif (values := self._parse(chain([text], iter(take, "")))) is None:
                self.invalid_lines[_UNCLOSED_QUOTE].append(line)
                unread += reversed(taken[1:])
                del taken[1:]
            elif len(taken) > 1 and self._may_be_several_rows(values):
                raise OperatorError(f"{self.path}: line {line} {_UNCLOSED_QUOTE}")
            elif ' "' in text and spaced_quote.search(text) and values != self._parse(iter(taken), skip_spaces=True):
                self.invalid_lines["has a space before a quote; remove such spaces"].append(line)
            else:
                yield line, line + len(taken) - 1, "".join(taken), len(values)
            line += len(taken)
            taken.clear()

    def _parse(self, lines: Iterator[str], *, skip_spaces: bool = False) -> list[str] | None:
        try:
            values = next(csv.reader(lines, delimiter=self.separator, strict=True, skipinitialspace=skip_spaces))
        except csv.Error:
            return None
        return [value.strip(" ") for value in values]

    def _may_be_several_rows(self, values: Sequence[str]) -> bool:
        width = len(self.names)
        return len(values) != width or any(contains_rows(value, self.separator, width) for value in values)

    def _text_options(self, columns: Collection[int]) -> tuple[object, object, object]:
        types = dict.fromkeys(map(str, columns), pa.string())
        return (
            pyarrow.csv.ReadOptions(block_size=self._block_bytes),
            pyarrow.csv.ParseOptions(delimiter=self.separator, newlines_in_values=True),
            pyarrow.csv.ConvertOptions(include_columns=[*types], column_types=types),
        )

    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:  # noqa: ARG002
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
        return [self._positions[row] for row in rows]
