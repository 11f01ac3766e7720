"""Writes a user's table with further columns, in its own dialect or in the format that the file name gives."""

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
from appliance.tables.text_encoding import encoding_error

_COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".zst": "zstd"}
_UNWRITTEN_SUFFIXES = re.compile(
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
        if source.resolve() in target.resolve().parents or target.samefile(source):
            raise OperatorError(f"{target} would change the input {source}; choose another --out")
    suffix, compression = _suffixes(target)
    if _UNWRITTEN_SUFFIXES.fullmatch(suffix) or (compression and suffix in {".parquet", ".xlsx"}):
        raise OperatorError(f"{target}: the name must end in .csv, .tsv, .csv.gz, .parquet or .xlsx")


def write_table(table: Table, target: Path, extra_columns: Mapping[str, pa.Array]) -> None:
    """Write all rows and columns of a table's file, followed by ``extra_columns``. Raises OperatorError.

    The extra columns have a value for each of the table's rows, and stay empty in totals and empty rows.
    """
    rows = pa.array(np.cumsum(table.is_data) - 1, mask=~table.is_data)
    extra = pa.table({name: column.take(rows) for name, column in extra_columns.items()})
    file, suffix = table.file, _suffixes(target)[0]
    if suffix in {".parquet", ".xlsx"} and file.encoding.ambiguous_line is not None:
        raise encoding_error(f"{file.path}: line {file.encoding.ambiguous_line}")
    if suffix != ".parquet" and isinstance(file, ParquetFile | ParquetFolder):
        _refuse_periods(file)
    try:
        with replacing(target) as path:
            if suffix == ".parquet":
                _write_parquet(file, extra, path)
            elif suffix == ".xlsx":
                write_workbook(file, extra, path)
            else:
                _write_csv(file, extra, path, target)
    except OSError as error:
        raise OperatorError(
            f"{target} can't be written ({os.strerror(error.errno) if error.errno else error})"
        ) from None
    except UnicodeEncodeError as error:
        character = escape_unprintable(error.object[error.start])
        raise OperatorError(f"{file.path} has an encoding without {character}; save it as CSV UTF-8") from None
    except (pa.ArrowException, StateError, ValueError, OverflowError) as error:
        raise OperatorError(f"{target} can't be written ({escape_unprintable(str(error))[:200]})") from None


def _refuse_periods(file: TableFile) -> None:
    """Raise OperatorError for a pandas period, whose stored number only pandas can turn into a date."""
    for field in next(file.batches()).schema:
        extension = (field.metadata or {}).get(b"ARROW:extension:name", b"").decode(errors="replace")
        if getattr(field.type, "extension_name", extension) == "pandas.period":
            raise OperatorError(
                f"{file.path}: {escape_unprintable(field.name)} holds pandas periods, which only Parquet keeps; "
                "write .parquet, or convert the column to dates or text"
            )


def _suffixes(path: Path) -> tuple[str, str | None]:
    """Return the suffix that names a file's format, and its compression."""
    compression = _COMPRESSIONS.get(path.suffix.lower())
    return (Path(path.stem) if compression else path).suffix.lower(), compression


def _write_parquet(file: TableFile, extra: pa.Table, path: Path) -> None:
    batches = file.batches_with(extra)
    first = next(batches)
    with pyarrow.parquet.ParquetWriter(path, first.schema) as writer:
        for batch in chain([first], batches):
            writer.write_table(batch)


def _write_csv(file: TableFile, extra: pa.Table, path: Path, target: Path) -> None:
    suffix, compression = _suffixes(target)
    separator, line_end, mark, start = ",", "\n", ".", "\ufeff" * file.encoding.has_bom
    if isinstance(file, CsvFile):
        separator = file.separator if len(file.names) > 1 or file.declares_separator else separator
        line_end, mark = file.line_end, file.decimal_mark
    if suffix in {".tsv", ".tab"}:
        separator = "\t"
    elif suffix == ".csv" and _suffixes(file.path)[0] in {".tsv", ".tab"}:
        separator = ","
    if isinstance(file, CsvFile) and file.declares_separator:
        start += f"sep={separator}{line_end}"
    header = _csv_fields(pa.chunked_array([[*file.header, *extra.column_names]]), mark, separator).to_pylist()
    with path.open("wb") as raw, pa.output_stream(raw, compression=compression) as sink:
        sink.write((start + separator.join(header) + line_end).encode(file.encoding.name))
        for batch in file.batches_with(extra):
            fields = [_csv_fields(column, mark, separator) for column in batch.columns]
            lines = pc.binary_join_element_wise(*fields, separator, null_handling="replace").to_pylist()
            sink.write(line_end.join([*lines, ""]).encode(file.encoding.name))


def _csv_fields(column: pa.ChunkedArray, mark: str, separator: str) -> pa.ChunkedArray:
    """Return a column's fields. Text is quoted, with an apostrophe before what a spreadsheet would run as a formula."""
    text = readable_text(column)
    if is_number(column.type):
        text = pc.replace_substring(text, ".", mark)
        if mark != separator:
            return text
    elif is_text(column.type) and pc.any(starts := pc.match_substring_regex(text, _FORMULA_START)).as_py():
        is_formula = pc.and_not(starts, pc.match_substring_regex(text, _HARMLESS))
        text = pc.if_else(is_formula, pc.binary_join_element_wise("'", text, ""), text)
    return pc.binary_join_element_wise('"', pc.replace_substring(text, '"', '""'), '"', "")
