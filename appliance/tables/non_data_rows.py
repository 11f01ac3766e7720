"""Finds the rows of a table that are not data: totals, repeated headers, rules, notes and empty rows.

The result does not depend on the study, so that all commands read the same rows. A few columns are
searched for candidates, and the others are read only if there are any.
"""

import re
from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_types import as_text, is_blank, is_text, matches
from appliance.tables.header_detection import is_note
from appliance.tables.table_file import MAX_NAMED_ROWS, Record, TableFile
from appliance.tables.total_rows import Mask, find_totals

_RULE = r"^\s*[-=_]{2,}\s*$"
_MAX_HEADERS = 10_000
_MAX_NOTES = 20


def probe_columns(file: TableFile) -> list[int]:
    """Return the columns in which ``find_data_rows`` looks for candidates."""
    numeric = sorted(file.likely_numeric)
    others = [index for index in range(len(file.names)) if index not in file.likely_numeric]
    return sorted({0, *others[:4], *numeric[:1], *numeric[-1:]})


def find_data_rows(
    file: TableFile, probe: Mapping[int, pa.ChunkedArray], mapping: ColumnMapping, *, keep_empty: bool
) -> Mask:
    """Return a mask of the rows that are data, and add warnings about the others to the file's."""
    blank = {index: is_blank(column).to_numpy() for index, column in probe.items()}
    is_empty = _empty_rows(file, np.logical_and.reduce([*blank.values()]))
    is_data = ~is_empty
    if is_text(probe[0].type) and (first := as_text(probe[0])):
        leave_out_headers(file, first, is_data)
        _leave_out_notes(file, first, [mask for index, mask in blank.items() if index], is_data)
    if is_data.sum() > 2:
        totals, doubtful = find_totals(file, probe, is_data, mapping)
        cells = file.cells([*totals[:MAX_NAMED_ROWS], *doubtful[:MAX_NAMED_ROWS]])
        _leave_out(file, "as totals of other rows", totals, cells, is_data)
        if doubtful:
            named = file.name_records(_records(file, doubtful, cells), len(doubtful))
            file.warnings.append(f"read as data, but may be totals or notes: {named}. Remove them if they are")
    return is_data | is_empty if keep_empty else is_data


def _empty_rows(file: TableFile, candidates: Mask) -> Mask:
    """Return those of the candidates that are empty in all columns."""
    if not candidates.any():
        return candidates
    result, start = candidates.copy(), 0
    for batch in file.batches():
        part = result[start : start + len(batch)]
        for column in batch.columns:
            if part.any():
                part &= is_blank(column).to_numpy()
        start += len(batch)
    return result


def _records(file: TableFile, rows: Sequence[int], cells: Mapping[int, list[str]]) -> list[Record]:
    named = rows[:MAX_NAMED_ROWS]
    return [*zip(file.positions(named), [cells[row] for row in named], strict=True)] if rows else []


def _leave_out(file: TableFile, reason: str, rows: list[int], cells: Mapping[int, list[str]], is_data: Mask) -> None:
    is_data[rows] = False
    file.warn_left_out(reason, _records(file, rows, cells), len(rows))


def leave_out_headers(file: TableFile, first: pa.ChunkedArray, is_data: Mask, limit: int | None = _MAX_HEADERS) -> None:
    """Leave out the headers of concatenated files, and the dashes that SQL clients print below a header."""
    if len(file.names) < 2:
        return
    is_name = pc.equal(pc.utf8_trim(first, " \ufeff"), file.names[0]).fill_null(False).to_numpy()
    is_name = is_name & (not file.names[0].isdigit())  # pandas names columns 0, 1, 2, which may be values too
    cells = file.cells(np.flatnonzero((is_name | matches(first, _RULE)) & is_data)[:limit].tolist())
    rows = [
        row
        for row, values in cells.items()
        if (is_name[row] and values[1:] == file.names[1:]) or all(re.match(_RULE, value) for value in values)
    ]
    _leave_out(file, "as part of a header", rows, cells, is_data)


def _leave_out_notes(file: TableFile, first: pa.ChunkedArray, others_blank: list[Mask], is_data: Mask) -> None:
    """Leave out the last rows if they have only a sentence in their first cell."""
    candidates = []
    for row in np.flatnonzero(is_data)[: -_MAX_NOTES - 1 : -1].tolist() if others_blank else ():
        text = first[row].as_py() or ""
        if not (all(mask[row] for mask in others_blank) and is_note(text) and pc.index(first, text).as_py() == row):
            break
        candidates.append(row)
    cells = file.cells(candidates)
    last_data = max((row for row in candidates if any(cells[row][1:])), default=-1)
    # In a table of two columns, such a row is more likely a name with a missing value, unless a gap precedes it.
    rows = sorted(row for row in candidates if row > last_data)
    if rows and rows[0] and (len(file.names) > 2 or not is_data[rows[0] - 1]):
        _leave_out(file, "below the table", rows, cells, is_data)
