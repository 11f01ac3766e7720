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
    """Return a mask of the rows that are data, and add warnings about the other rows to ``file.warnings``.

    Args:
        probe: the columns that ``probe_columns`` names, by index.
        keep_empty: whether empty rows count as data.
    """
    if file.has_only_data:
        return np.ones(len(probe[0]), np.bool_)

    blank = {index: is_blank(column).to_numpy() for index, column in probe.items()}
    is_blank_in_probe = np.logical_and.reduce(list(blank.values()))
    is_empty = _empty_rows(file, is_blank_in_probe)
    is_data = ~is_empty

    first = as_text(probe[0]) if is_text(probe[0].type) else None
    if first:
        leave_out_headers(file, first, is_data)
        others_blank = [mask for index, mask in blank.items() if index > 0]
        _leave_out_notes(file, first, others_blank, is_data)

    if is_data.sum() > 2:
        totals, doubtful = find_totals(file, probe, is_data, mapping)
        cells = file.cells([*totals[:MAX_NAMED_ROWS], *doubtful[:MAX_NAMED_ROWS]])
        _leave_out(file, "as totals of other rows", totals, cells, is_data)
        if doubtful:
            named = file.name_records(_records(file, doubtful, cells), count=len(doubtful))
            file.warnings.append(f"read as data, but may be totals or notes: {named}. Remove them if they are")

    if keep_empty:
        return is_data | is_empty
    return is_data


def _empty_rows(file: TableFile, candidates: Mask) -> Mask:
    """Return a mask of the candidate rows that are empty in all columns."""
    if not candidates.any():
        return candidates

    is_empty = candidates.copy()
    start = 0
    for batch in file.batches():
        part = is_empty[start : start + len(batch)]  # a view, which is updated in place
        for column in batch.columns:
            if part.any():
                part &= is_blank(column).to_numpy()
        start += len(batch)
    return is_empty


def _records(file: TableFile, rows: Sequence[int], cells: Mapping[int, list[str]]) -> list[Record]:
    """Return the positions and the cells of the first few of ``rows``, for a warning."""
    if not rows:
        return []

    named = rows[:MAX_NAMED_ROWS]
    positions = file.positions(named)
    return [(position, cells[row]) for position, row in zip(positions, named, strict=True)]


def _leave_out(file: TableFile, reason: str, rows: list[int], cells: Mapping[int, list[str]], is_data: Mask) -> None:
    """Clear some rows in the mask ``is_data``, and add a warning that names them."""
    is_data[rows] = False
    file.warn_left_out(reason, _records(file, rows, cells), count=len(rows))


def leave_out_headers(file: TableFile, first: pa.ChunkedArray, is_data: Mask, limit: int | None = _MAX_HEADERS) -> None:
    """Leave out the headers of concatenated files, and the dashes that SQL clients print below a header.

    Args:
        first: the file's first column.
        is_data: the mask in which the rows are cleared.
        limit: the maximum number of candidate rows to examine; None for all.
    """
    if len(file.names) < 2:
        return

    first_name = file.names[0]
    if first_name.isdigit():  # pandas names columns 0, 1, 2, which may be values too
        is_name = np.zeros(len(first), bool)
    else:
        trimmed = pc.utf8_trim(first, " \ufeff")
        is_name = pc.equal(trimmed, first_name).fill_null(False).to_numpy()
    is_candidate = (is_name | matches(first, _RULE)) & is_data
    candidates = np.flatnonzero(is_candidate)[:limit]
    cells = file.cells(candidates.tolist())

    rows = []
    for row, values in cells.items():
        repeats_header = is_name[row] and values[1:] == file.names[1:]
        if repeats_header or all(re.match(_RULE, value) for value in values):
            rows.append(row)
    _leave_out(file, "as part of a header", rows, cells, is_data)


def _leave_out_notes(file: TableFile, first: pa.ChunkedArray, others_blank: list[Mask], is_data: Mask) -> None:
    """Leave out the last rows if they have only a sentence in their first cell."""
    if not others_blank:
        return

    candidates = []
    last_rows = np.flatnonzero(is_data)[-_MAX_NOTES:].tolist()
    for row in reversed(last_rows):
        text = first[row].as_py() or ""
        stands_alone = all(mask[row] for mask in others_blank)
        if not stands_alone or not is_note(text):
            break
        occurs_earlier = pc.index(first, text).as_py() != row
        if occurs_earlier:
            break
        candidates.append(row)

    cells = file.cells(candidates)
    with_other_values = [row for row in candidates if any(cells[row][1:])]
    last_data = max(with_other_values, default=-1)
    rows = sorted(row for row in candidates if row > last_data)
    if not rows or rows[0] == 0:
        return

    # With two columns, a lone first cell is more likely data with a missing value, unless a gap precedes its row.
    follows_gap = not is_data[rows[0] - 1]
    if len(file.names) > 2 or follows_gap:
        _leave_out(file, "below the table", rows, cells, is_data)
