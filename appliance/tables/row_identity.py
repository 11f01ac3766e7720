"""The columns that identify a table's rows, and each row's hash. Row numbers and export dates identify nothing."""

import re
from collections.abc import Collection

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.tables.cell_hashes import MISSING_HASH, Hashes, cell_hashes, splitmix64, text_hash
from appliance.tables.column_types import matches, readable_text
from appliance.tables.date_parsing import looks_like_date
from appliance.tables.equal_rows import Codes, are_equal_by_chance, combine_codes, count_distinct, encode_cells
from appliance.tables.number_parsing import strip_and_nullify
from appliance.tables.table import Table
from appliance.tables.value_matching import normalize_value

_ROW_NUMBER_NAME = re.compile(r"unnamed( \d+)+|index level \d+|row ?(names?|number|num|no|nr|id|index)")
_COUNTER_NAME = re.compile(
    r"|index|idx|row|rn|n|line|zeile|obs|seq|level 0|x( \d)?|1|(s|sr|sl|lfd|line)? ?(no|nr|number)"
)
"""Names of row numbers that other columns have too."""
_INDEX_NAMES = ("", "index", "idx", "level 0", "rn", "row")
"""Names of row numbers that stay with their rows when a table is sorted."""
_PERSON_NAME = re.compile(
    r"patient|subject|person|participant|customer|client|member|mrn|pseudonym|seqn|ssn|nhs|borrower"
    r"|\b(p|e|pt|pat|u?subj|cust|user|account|employee) ?id"
)
_EXPORT = r"(export|extract|snapshot|dump|download|ingest|etl|load|refresh|sync|run|batch)(ed|ion)?"
_TIME = r"(date|datum|time|timestamp|datetime|day|month|dt|dttm|ts|at|on)"
_EXPORT_DATE_NAME = re.compile(
    rf"(.* )?(?!(run|load|download) ?time$){_EXPORT} ?{_TIME}( utc)?|{_TIME} (of )?{_EXPORT}"
    rf"|snapshot( id)?|export id|as ?of( ?{_TIME})?|(.* )?(exported|extracted|generated|synced)( {_TIME})?"
)
_MEASUREMENT_NAME = re.compile(r".*(time|ed)")
"""Names of export dates that durations and flags have too."""
_EVENT_NAME = re.compile(r"visit|admi|birth|discharg|exam|encounter")
_WHOLE_NUMBER = r"^\d{1,15}(\.0*)?$"
_UNIX_TIME = re.compile(r"1\d{9,}(\.\d*)?")
_COMPACT_DATE = re.compile(r"20\d\d[01]\d([0-3]\d)?")
_MIN_ROWS = 10
"""Fewer rows, in a table or in a snapshot, show nothing about a column."""
_SAMPLE_ROWS = 1000
_MIN_ASCENDING_SHARE = 0.95
_MIN_FILTERED_ROWS = 50
"""In fewer rows, a measurement may have no ties, and so look like row numbers with gaps."""
_MAX_STEP = 2
_MAX_SORTED_STEP = 20
_MAX_STEPS_BEFORE_FIRST = 10
_MAX_CHANGED_SHARE = 0.25
"""The share of rows that may differ between the snapshots of one table."""


def row_hashes(table: Table, columns: Collection[str]) -> Hashes:
    """Return a hash of each row's cells in some study columns, in any order. Raises OperatorError.

    A column that the table lacks counts as missing in every row. The site's ``values`` and units do not apply, because
    a site adds them when a study first needs them. Splits and stored keys depend on the exact result.
    """
    names = table.find_columns(columns)
    hashes = np.zeros(table.num_rows, np.uint64)
    raw_columns = table.raw_columns(list(names.values()))
    for name, (file_name, column) in zip(names, raw_columns, strict=True):
        cells = _hash_column(table, file_name, column)
        salt = np.uint64(text_hash(normalize_value(name)))
        hashes += np.where(cells == MISSING_HASH, cells, splitmix64(cells ^ salt))
    return hashes


def _hash_column(table: Table, name: str, column: pa.ChunkedArray) -> Hashes:
    mapping = table.mapping
    decimal = mapping.decimal or table.file.default_decimal
    hashes = cell_hashes(column, decimal, mapping.date_format)
    if decimal != ",":
        return hashes

    is_typed = table.typed_cells(name)  # a workbook's numbers have a point, whatever its text has
    if is_typed.any():
        hashes[is_typed] = cell_hashes(column.filter(is_typed), ".", mapping.date_format)
    return hashes


def identifying_columns(table: Table) -> list[str]:
    """Return the study's names of all columns that have a name, except for row numbers and export dates."""
    names = [name for name in table.names if table.is_unique_name(name)]
    identifying = [name for name in names if not is_row_number(table, name) and not is_export_date(table, name)]
    return [table.mapping.name_in_study(name) for name in identifying]


def is_row_number(table: Table, name: str) -> bool:
    """Return whether the file's column ``name`` numbers the rows."""
    ((_, column),) = table.raw_columns([name])
    return _holds_row_numbers(name, column)


def is_export_date(table: Table, name: str) -> bool:
    """Return whether the file's column ``name`` says when a row was exported."""
    ((_, column),) = table.raw_columns([name])
    if _is_named_export_date(name, column):
        return True
    if not _may_date_snapshots(name, column):
        return False
    if not encode_cells(column).any():  # one date in all rows
        return True
    codes = identifying_codes(table)
    return bool(codes) and name not in codes


def identifying_codes(table: Table) -> dict[str, Codes]:
    """Return the codes of the file's columns, except for row numbers and export dates.

    The result may be empty if no two rows are equal. A few columns usually show that, and the others are not read.
    """
    codes: dict[str, Codes] = {}
    dates: dict[str, Codes] = {}
    names = [name for name in table.names if table.has_header(name)]
    hashes = np.zeros(table.num_rows, np.uint64)
    for name, column in table.raw_columns(names):
        if pa.types.is_nested(column.type):  # embeddings would take minutes to compare
            continue
        if _is_named_export_date(name, column):
            continue
        if _may_date_snapshots(name, column):
            dates[name] = encode_cells(column)
        elif not _holds_row_numbers(name, column):
            codes[name] = encode_cells(column)
            hashes = splitmix64(hashes + codes[name].astype(np.uint64))
            if count_distinct(hashes) == table.num_rows:
                return {}

    others = list(codes.values())
    return codes | {name: date for name, date in dates.items() if not _separates_snapshots(date, others)}


def _words(name: str) -> str:
    """Return a header as lowercase words: ``RowNumber`` and ``row_number`` become ``row number``."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)
    return re.sub(r"[\W_]+", " ", spaced).strip().casefold()


def _holds_row_numbers(name: str, column: pa.ChunkedArray) -> bool:
    words = _words(name)
    if _ROW_NUMBER_NAME.fullmatch(words):
        return True
    if _PERSON_NAME.search(words) or len(column) < _MIN_ROWS:
        return False

    for cells in (column[: 2 * _MIN_ROWS], column[:_SAMPLE_ROWS], column):  # the first rows rule out most columns
        text = strip_and_nullify(readable_text(cells)).drop_null()
        text = pc.utf8_ltrim(text, "Row")  # KNIME writes Row0
        if not matches(text, _WHOLE_NUMBER).all():
            return False

        distinct = len(pc.unique(text))
        has_repeats = distinct < len(text)
        if distinct < _MIN_ROWS or (has_repeats and not _COUNTER_NAME.fullmatch(words)):
            return False

    numbers = text.cast(pa.float64()).to_numpy()
    is_ascending = bool(np.mean(np.diff(numbers) > 0) >= _MIN_ASCENDING_SHARE)
    if is_ascending and _COUNTER_NAME.fullmatch(words):
        return True

    ordered = np.sort(numbers)
    if not np.diff(ordered).all():
        return False
    return words in _INDEX_NAMES or _counts_from_one(ordered, is_ascending=is_ascending)


def _counts_from_one(ordered: NDArray[np.float64], *, is_ascending: bool) -> bool:
    """Return whether distinct integers are 1, 2, 3 and so on, or what a filter has left of them."""
    step = np.diff(ordered).mean()
    if len(ordered) < _MIN_FILTERED_ROWS:
        return bool(step == 1 and ordered[0] <= 1)

    max_step = _MAX_SORTED_STEP if is_ascending else _MAX_STEP
    return bool(step <= max_step and ordered[0] <= _MAX_STEPS_BEFORE_FIRST * step)


def _is_named_export_date(name: str, column: pa.ChunkedArray) -> bool:
    words = _words(name)
    if not _EXPORT_DATE_NAME.fullmatch(words):
        return False
    if not _MEASUREMENT_NAME.fullmatch(words):
        return True

    cells = strip_and_nullify(readable_text(column)).drop_null()
    return any(_is_date(cell) or _UNIX_TIME.fullmatch(cell) for cell in cells[:_MIN_ROWS].to_pylist())


def _is_date(cell: str) -> bool:
    return bool(looks_like_date(cell) or _COMPACT_DATE.fullmatch(cell))


def _may_date_snapshots(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column has dates, with many rows for each."""
    first = readable_text(column[:1])[0].as_py() or ""
    if not _is_date(first) or _EVENT_NAME.search(_words(name)):
        return False
    return bool(np.bincount(encode_cells(column)).min() >= _MIN_ROWS)


def _separates_snapshots(dates: Codes, others: list[Codes]) -> bool:
    """Return whether nearly the same rows occur on each date."""
    if not others:
        return False

    distinct = count_distinct(combine_codes(others))
    distinct_with_date = count_distinct(combine_codes([*others, dates]))
    largest_snapshot = int(np.bincount(dates).max())
    rows_recur = distinct <= (1 - _MAX_CHANGED_SHARE) * distinct_with_date
    has_most_rows = largest_snapshot >= (1 - _MAX_CHANGED_SHARE) * distinct
    return rows_recur and has_most_rows and not are_equal_by_chance(others)
