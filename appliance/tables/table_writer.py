"""Writes a user's table with further columns, in its own dialect or in the format that the file name gives."""

import codecs
import contextlib
import os
import re
from collections.abc import Mapping
from itertools import chain
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet

from appliance.common.errors import OperatorError, StateError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.system.output_files import replacing
from appliance.tables.column_types import is_number, is_text, readable_text
from appliance.tables.csv_reader import CsvFile
from appliance.tables.excel_writer import write_workbook
from appliance.tables.parquet_reader import ParquetFile, ParquetFolder
from appliance.tables.table import Table
from appliance.tables.table_file import TableFile

_COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".zst": "zstd"}
_BINARY_SUFFIXES = (".parquet", ".xlsx")
_TAB_SUFFIXES = (".tsv", ".tab")
_UNSUPPORTED_SUFFIXES = re.compile(
    r"\.(xls[bm]?|ods|jsonl?|ndjson|xml|html?|feather|arrow|ipc|orc|avro|pq|parq|h5|hdf5|pkl|pickle|npy|npz|sav|dta|xpt"
    r"|sas7bdat|rds|rda|rdata|db|sqlite3?|zip|xz|lzma|lz4|br|7z|tar|tgz|rar)"
)
"""Names that promise another format. Any other name, such as ``scored.new``, gets CSV."""
_FORMULA_START = r"^[=@\t\r+-]"
_HARMLESS = (
    r"^[+-] ?(\p{Sc}|[A-Z]{3})? ?[\d.,'’ \x{a0}\x{202f}]*([eE][+-]?\d+)? ?(\p{Sc}|%|[A-Z]{3})?\s*$"
    r"|^[+-](?i:inf|infinity)$|^-+$|^\+\d+ [\d ()/.-]*$|^-\d+ days? [\d:.+]*$|^-P[\dDTHMS.]+$|^-\d+:[\d:.]+$"
)
"""Numbers, dashes, telephone numbers and durations: they begin like a formula (CSV injection), but compute nothing."""


def check_target(source: Path, target: Path) -> None:
    """Raise OperatorError if ``target`` is the input or part of it, or its name gives a format that isn't written."""
    with contextlib.suppress(OSError):
        is_inside_source = source.resolve() in target.resolve().parents
        if is_inside_source or target.samefile(source):
            raise OperatorError(f"{target} would change the input {source}", remedy="choose another --out")

    suffix, compression = _format_and_compression(target)
    is_compressed_binary = compression is not None and suffix in _BINARY_SUFFIXES
    if _UNSUPPORTED_SUFFIXES.fullmatch(suffix) or is_compressed_binary:
        raise OperatorError(f"{target}: the name must end in .csv, .tsv, .csv.gz, .parquet or .xlsx")


def align_with_file(table: Table, columns: Mapping[str, pa.Array]) -> pa.Table:
    """Return columns of a table's rows with a null for each row of the file that is not data."""
    rows = pa.array(np.cumsum(table.is_data) - 1, mask=~table.is_data)
    return pa.table({name: column.take(rows) for name, column in columns.items()})


def write_table(table: Table, target: Path, extra_columns: Mapping[str, pa.Array]) -> None:
    """Write all rows and columns of a table's file, followed by ``extra_columns``. Raises OperatorError.

    The extra columns have a value for each of the table's rows, and stay empty in totals and empty rows.
    """
    extra = align_with_file(table, extra_columns)
    file = table.file
    suffix, _ = _format_and_compression(target)
    if suffix != ".parquet" and isinstance(file, ParquetFile | ParquetFolder):
        _reject_periods(file)

    try:
        with replacing(target) as path:
            if suffix == ".parquet":
                _write_parquet(file, extra, path)
            elif suffix == ".xlsx":
                write_workbook(file, extra, path)
            else:
                _write_csv(file, extra, path, target)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else str(error)
        raise OperatorError(f"{target} can't be written ({reason})") from None
    except UnicodeEncodeError as error:
        character = escape_unprintable(error.object[error.start])
        raise OperatorError(f"{file.path} has an encoding without {character}; save it as CSV UTF-8") from None
    except (pa.ArrowException, StateError, ValueError, OverflowError) as error:
        reason = escape_unprintable(str(error))[:200]
        raise OperatorError(f"{target} can't be written ({reason})") from None


def _extension_name(field: pa.Field) -> str:
    """Return the name of a field's Arrow extension type, whether or not that is registered; "" for a plain type."""
    if isinstance(field.type, pa.BaseExtensionType):
        return str(field.type.extension_name)
    metadata: dict[bytes, bytes] = field.metadata or {}
    return metadata.get(b"ARROW:extension:name", b"").decode(errors="replace")


def _reject_periods(file: TableFile) -> None:
    """Raise OperatorError for a pandas period, whose stored number only pandas can turn into a date."""
    for field in next(file.batches()).schema:
        if _extension_name(field) == "pandas.period":
            raise OperatorError(
                f"{file.path}: {escape_unprintable(field.name)} holds pandas periods, which only Parquet keeps",
                remedy="write .parquet, or convert the column to dates or text",
            )


def _format_and_compression(path: Path) -> tuple[str, str | None]:
    """Return the suffix that names a file's format, and its compression or None: (".csv", "gzip") for a.csv.gz."""
    compression = _COMPRESSIONS.get(path.suffix.lower())
    uncompressed = Path(path.stem) if compression else path
    return uncompressed.suffix.lower(), compression


def _write_parquet(file: TableFile, extra: pa.Table, path: Path) -> None:
    batches = file.batches_with(extra)
    first = next(batches)
    with pyarrow.parquet.ParquetWriter(path, first.schema) as writer:
        for batch in chain([first], batches):
            writer.write_table(batch)


def _choose_separator(file: TableFile, suffix: str) -> str:
    """Return the separator for an output with this suffix: the input's separator, unless the suffix implies another."""
    if suffix in _TAB_SUFFIXES:
        return "\t"

    input_suffix, _ = _format_and_compression(file.path)
    if suffix == ".csv" and input_suffix in _TAB_SUFFIXES:
        return ","
    if not isinstance(file, CsvFile):
        return ","

    shows_separator = len(file.names) > 1 or file.declares_separator
    return file.separator if shows_separator else ","


def _write_csv(file: TableFile, extra: pa.Table, path: Path, target: Path) -> None:
    """Write to ``path``, in the input's dialect and with the format and compression that the name ``target`` gives."""
    suffix, compression = _format_and_compression(target)
    separator = _choose_separator(file, suffix)
    line_end = "\n"
    mark = "."
    preamble = ""
    if isinstance(file, CsvFile):
        line_end = file.line_end
        mark = file.decimal_mark
        if file.declares_separator:
            preamble = f"sep={separator}{line_end}"

    names = pa.chunked_array([file.header + extra.column_names])
    quoted_names = _csv_fields(names, mark, separator).to_pylist()
    header = preamble + separator.join(quoted_names) + line_end

    encoder = codecs.getincrementalencoder(file.encoding.name)()  # it writes any byte order mark only once
    with path.open("wb") as raw, pa.output_stream(raw, compression=compression) as sink:
        sink.write(encoder.encode(header))
        for batch in file.batches_with(extra):
            fields = [_csv_fields(column, mark, separator) for column in batch.columns]
            lines = pc.binary_join_element_wise(*fields, separator, null_handling="replace").to_pylist()
            lines.append("")  # so that the last line ends too
            sink.write(encoder.encode(line_end.join(lines)))


def _csv_fields(column: pa.ChunkedArray, mark: str, separator: str) -> pa.ChunkedArray:
    """Return a column's fields. Text is quoted, with an apostrophe before what a spreadsheet would run as a formula."""
    text = readable_text(column)
    if is_number(column.type):
        text = pc.replace_substring(text, ".", mark)
        if mark != separator:
            return text
    elif is_text(column.type):
        text = _escape_formulas(text)

    escaped = pc.replace_substring(text, '"', '""')
    return pc.binary_join_element_wise('"', escaped, '"', "")  # the last argument is the separator


def _escape_formulas(text: pa.ChunkedArray) -> pa.ChunkedArray:
    """Put an apostrophe before each cell that a spreadsheet would run as a formula."""
    starts_like_formula = pc.match_substring_regex(text, _FORMULA_START)
    if not pc.any(starts_like_formula).as_py():
        return text

    is_harmless = pc.match_substring_regex(text, _HARMLESS)
    is_formula = pc.and_not(starts_like_formula, is_harmless)
    with_apostrophe = pc.binary_join_element_wise("'", text, "")
    return pc.if_else(is_formula, with_apostrophe, text)
