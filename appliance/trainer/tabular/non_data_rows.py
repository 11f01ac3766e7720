"""Finds the rows of a table that are not data: totals, repeated headers, rules, notes and empty rows.

The result depends only on the file, not on the study, so that all commands read the same rows. A few columns are
searched for candidates, and the others are read only if there are any.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.column_types import as_text, is_blank, is_text
from appliance.trainer.tabular.header_detection import is_note
from appliance.trainer.tabular.number_parsing import NotANumberError, is_formatted_number
from appliance.trainer.tabular.numeric_column import NumericColumn, UnsupportedTypeError
from appliance.trainer.tabular.table_file import MAX_NAMED_ROWS, Record, TableFile

_WORDS = (
    r"(grand |sub[- ]?|sous-)?tota(l|ls|le|al|ux|les)|sum|suma|somme|soma|summa|(zwischen|gesamt|end)?summe|"
    r"(ins)?gesamt|(gesamt|teil)?ergebnis|eindtotaal|razem|celkem|toplam|итого|всего|合計|合计|总计|小计|小計|総計|"
    r"average|avg|mean|mittelwert|durchschnitt|moyenne"
)
_TOTAL_LABEL = rf"(?i)^\W*?({_WORDS})([\s:(].*)?$|\s({_WORDS}):?\s*$|^\s*(all|overall)\s*$"
_RULE = r"^\s*[-=_]{2,}\s*$"
_MAX_CANDIDATES = 10_000
"""With more labels such as "total" than this, they are values of the column, as in "total hip replacement"."""
_MAX_SUMMED_COLUMNS = 16
_MIN_UNLABELLED_TERMS = 5
"""A row without a label such as "Total" must be the sum of this many numbers; fewer may add up by chance."""
_MAX_NOTES = 20
_MAX_FINAL_TOTALS = 3
_MIN_CONFIRMED = 0.8
"""Unless this share of many labelled rows add up, the labels are values, and the rest add up by chance."""
Mask = NDArray[np.bool_]


def probe_columns(file: TableFile) -> list[int]:
    """Return the columns in which ``find_data_rows`` looks for candidates."""
    numeric = sorted(file.likely_numeric)
    others = [index for index in range(len(file.names)) if index not in file.likely_numeric]
    return sorted({0, *others[:4], *numeric[:1], *numeric[-1:]})


def find_data_rows(file: TableFile, probe: Mapping[int, pa.ChunkedArray], *, keep_empty: bool) -> Mask:
    """Return a mask of the rows that are data, and add warnings about the others to the file's."""
    texts = {index: text for index, column in probe.items() if is_text(column.type) and (text := as_text(column))}
    blank = {index: is_blank(column).to_numpy() for index, column in probe.items()}
    is_empty = _empty_rows(file, np.logical_and.reduce([*blank.values()]))
    is_data = ~is_empty
    if 0 in texts:
        _leave_out_headers(file, texts[0], is_data)
        _leave_out_notes(file, texts[0], [mask for index, mask in blank.items() if index], is_data)
    if is_data.sum() > 2:
        _leave_out_totals(file, probe, texts, blank, is_data)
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


def _cells(file: TableFile, rows: Sequence[int]) -> dict[int, list[str]]:
    """Return all cells of some rows as stripped text."""
    result, start, wanted = dict[int, list[str]](), 0, np.array(rows, np.int64)
    for batch in file.batches() if rows else ():
        inside = wanted[(start <= wanted) & (wanted < start + len(batch))]
        if len(inside):
            texts = [as_text(column) for column in batch.columns]
            columns = [
                [None] * len(inside) if text is None else text.take(inside - start).to_pylist() for text in texts
            ]
            for row, values in zip(inside.tolist(), zip(*columns, strict=True), strict=True):
                result[row] = [(value or "").strip() for value in values]
        start += len(batch)
        if len(result) == len(rows):
            break
    return result


def _records(file: TableFile, rows: Sequence[int], cells: Mapping[int, list[str]]) -> list[Record]:
    named = rows[:MAX_NAMED_ROWS]
    return [*zip(file.positions(named), [cells[row] for row in named], strict=True)] if rows else []


def _leave_out(file: TableFile, reason: str, rows: list[int], cells: Mapping[int, list[str]], is_data: Mask) -> None:
    is_data[rows] = False
    file.warn_left_out(reason, _records(file, rows, cells), len(rows))


def _matches(text: pa.ChunkedArray, pattern: str) -> Mask:
    mask: Mask = pc.match_substring_regex(text, pattern).fill_null(False).to_numpy()
    return mask


def _leave_out_headers(file: TableFile, first: pa.ChunkedArray, is_data: Mask) -> None:
    """Leave out the headers of concatenated files, and the dashes that SQL clients print below a header."""
    if len(file.names) < 2:
        return
    is_name = pc.equal(pc.utf8_trim(first, " \ufeff"), file.names[0]).fill_null(False).to_numpy()
    is_name = is_name & (not file.names[0].isdigit())  # pandas names columns 0, 1, 2, which may be values too
    cells = _cells(file, np.flatnonzero((is_name | _matches(first, _RULE)) & is_data)[:_MAX_CANDIDATES].tolist())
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
    cells = _cells(file, candidates)
    last_data = max((row for row in candidates if any(cells[row][1:])), default=-1)
    # In a table of two columns, such a row is more likely a name with a missing value, unless a gap precedes it.
    rows = sorted(row for row in candidates if row > last_data)
    if rows and rows[0] and (len(file.names) > 2 or not is_data[rows[0] - 1]):
        _leave_out(file, "below the table", rows, cells, is_data)


@dataclass(frozen=True, slots=True)
class _Column:
    """A numeric column, prepared to compare its candidate rows with sums of the other rows.

    Attributes:
        values: all rows; NaN if missing.
        sums, counts, terms: the running sum of the other rows, and their running numbers of values and of non-zeros.
    """

    values: NDArray[np.float64]
    sums: NDArray[np.float64]
    counts: NDArray[np.int64]
    terms: NDArray[np.int64]

    def terms_of(self, row: int, start: int, end: int, *, or_mean: bool) -> int:
        """Return the number of non-zero values from ``start`` to ``end`` if the row holds their sum, otherwise 0."""
        value, total = self.values[row], self.sums[end] - self.sums[start]
        count, terms = self.counts[end] - self.counts[start], int(self.terms[end] - self.terms[start])
        if not terms or not value or not np.isfinite(value):
            return 0
        # A spreadsheet adds the exact values, and rounds each cell when it writes the file.
        step = 10.0 ** -len(np.format_float_positional(value).partition(".")[2])
        rounding = step * np.sqrt(count) if step < 1 else 0
        is_sum = abs(value - total) <= min(rounding, 1e-3 * abs(value)) + 1e-7 * abs(value)
        is_mean = (
            or_mean
            and step < 1
            and count > 1
            and abs(value - total / count) <= min(step / 2, 1e-2 * abs(value)) + 1e-7 * abs(value)
        )
        return terms if is_sum or is_mean else 0


def _summed_column(column: pa.ChunkedArray, is_data: Mask, is_candidate: Mask) -> _Column | None:
    """Prepare a column; None if it is not numeric."""
    if is_text(column.type) and (text := as_text(column)):
        is_label = np.zeros(len(is_data), bool)
        is_label[is_candidate] = [
            not is_formatted_number((cell or "").strip()) for cell in text.filter(is_candidate).to_pylist()
        ]
        column = pc.if_else(is_data & ~is_label, text, None)
    try:
        numeric = NumericColumn("", column, ColumnMapping())
    except (NotANumberError, UnsupportedTypeError) as error:
        if not isinstance(error, NotANumberError) or column.null_count > 0.9 * len(column):
            return None
        # Codes such as "unknown" or "<5" among the numbers
        plain = pc.if_else(pc.match_substring_regex(column, r"^[^\pL<>]*$"), column, None)
        return None if plain.null_count == column.null_count else _summed_column(plain, is_data, is_candidate)
    if numeric.is_days:
        return None
    values = numeric.to_numpy(pa.float64())
    present = is_data & ~is_candidate & np.isfinite(values)
    terms = np.where(present, values, 0)
    return _Column(values, *(np.append(0, np.cumsum(each)) for each in (terms, present, terms != 0)))


def _leave_out_totals(
    file: TableFile,
    probe: Mapping[int, pa.ChunkedArray],
    texts: Mapping[int, pa.ChunkedArray],
    blank: Mapping[int, Mask],
    is_data: Mask,
) -> None:
    """Leave out the rows whose numbers are sums of other rows. Warn of those that only look like totals."""
    is_labelled = np.zeros(len(is_data), bool)
    for text in (text for index, text in texts.items() if not index or index not in file.likely_numeric):
        found = _matches(text, _TOTAL_LABEL) & is_data
        if found.sum() <= min(_MAX_CANDIDATES, 0.6 * is_data.sum()):
            is_labelled |= found
    last = int(np.flatnonzero(is_data)[-1])
    is_candidate = is_labelled.copy()
    is_candidate[last] = True
    if not is_labelled.any() and not _may_be_total(file, probe, blank, is_data, is_candidate):
        return
    # SQL's ROLLUP leaves the grouping columns of its subtotals empty, as in its last row.
    keys = [blank[index] & is_data for index in blank if blank[index][last] and index not in file.likely_numeric]
    attempts = [is_candidate]
    if keys and 1 < (has_empty_key := np.logical_or.reduce(keys)).sum() <= min(_MAX_CANDIDATES, 0.6 * is_data.sum()):
        attempts.append(is_candidate | has_empty_key)
    cells = _cells(file, np.flatnonzero(attempts[-1]).tolist())
    filled = [index for index in sorted(file.likely_numeric) if any(values[index] for values in cells.values())]
    half = _MAX_SUMMED_COLUMNS // 2
    columns = file.read({*filled[:half], *filled[-half:]}) if filled else {}
    totals, doubtful = _find_totals(columns, blank, is_data, attempts[0], is_labelled)
    if is_labelled.sum() > _MAX_FINAL_TOTALS and len(totals) < _MIN_CONFIRMED * is_labelled.sum():
        is_final = np.zeros(len(is_data), bool)
        for row in np.flatnonzero(is_data)[: -_MAX_FINAL_TOTALS - 1 : -1].tolist():
            is_final[row] = is_candidate[row] and (row == last or _has_gaps(blank, is_data, row))
        has_label = is_labelled & is_final
        has_label[last] &= _has_gaps(blank, is_data, last)
        # Subtotals that can't be verified are named too.
        gaps = [mask for mask in blank.values() if not mask[is_data & ~is_candidate].any()]
        unverified = np.flatnonzero(is_labelled & np.logical_or.reduce([is_final & False, *gaps])).tolist()
        totals, doubtful = _find_totals(columns, blank, is_data, is_final, has_label)
        doubtful = sorted({*doubtful, *unverified} - {*totals})
    if last not in totals and len(attempts) > 1:
        with_subtotals, _ = _find_totals(columns, blank, is_data, attempts[1], attempts[1])
        if last in with_subtotals and len(with_subtotals) >= max(3, _MIN_CONFIRMED * attempts[1].sum()):
            totals, doubtful = with_subtotals, []
    _leave_out(file, "as totals of other rows", totals, cells, is_data)
    if doubtful:
        named = file.name_records(_records(file, doubtful, cells), len(doubtful))
        file.warnings.append(f"read as data, but may be totals: {named}. Remove them if they are")


def _has_gaps(blank: Mapping[int, Mask], is_data: Mask, row: int) -> bool:
    """Return whether a row is empty in a column that most rows fill."""
    return any(mask[row] and 2 * mask[is_data].sum() < is_data.sum() for mask in blank.values())


def _may_be_total(
    file: TableFile,
    probe: Mapping[int, pa.ChunkedArray],
    blank: Mapping[int, Mask],
    is_data: Mask,
    is_candidate: Mask,
) -> bool:
    """Return whether the last row has a gap or a sum in the probed columns."""
    last = int(np.flatnonzero(is_candidate)[-1])
    if _has_gaps(blank, is_data, last):
        return True
    columns = [_summed_column(probe[index], is_data, is_candidate) for index in probe if index in file.likely_numeric]
    return any(column and column.terms_of(last, 0, last, or_mean=False) > 2 for column in columns)


def _find_totals(
    read: Mapping[int, pa.ChunkedArray], blank: Mapping[int, Mask], is_data: Mask, is_candidate: Mask, is_labelled: Mask
) -> tuple[list[int], list[int]]:
    """Return the candidates that are totals, and those that may be."""
    is_other = is_data & ~is_candidate
    if is_labelled.any() and not is_labelled[is_candidate].all():  # the last row is then a term of any sum at the top
        last = int(np.flatnonzero(is_candidate)[-1])
        if not any(mask[last] and not mask[is_other].any() for mask in blank.values()):
            is_candidate, is_other = is_labelled, is_data & ~is_labelled
    columns = [column for each in read.values() if (column := _summed_column(each, is_data, is_candidate))]
    always_filled = [mask for mask in blank.values() if mask[is_other].sum() <= 0.05 * is_other.sum()]
    rows, size = np.flatnonzero(is_candidate).tolist(), len(is_data)
    totals, doubtful = list[int](), list[int]()
    for row, following in zip(rows, [*rows[1:], size], strict=True):
        has_gaps = any(mask[row] for mask in always_filled)
        # The rows since an earlier total (subtotals may be nested), all rows, or those below a total at the top
        ranges = [*((start, row) for start in (0, *totals[-20:])), (0, size), (row, following)]
        is_majority, matching, most = max(_compare(columns, row, *each, or_mean=is_labelled[row]) for each in ranges)
        is_long = most >= _MIN_UNLABELLED_TERMS
        if is_labelled[row]:
            is_total = is_majority and (has_gaps or is_long or (matching > 1 and (most > 1 or bool(totals))))
            is_total = is_total or (is_long and has_gaps)
            is_doubtful = has_gaps or is_long
        else:
            is_total = is_long and is_majority and (matching > 1 or has_gaps)
            is_doubtful = is_long or (most > 1 and has_gaps and is_majority)
        if is_total or is_doubtful:
            (totals if is_total else doubtful).append(row)
    return totals, doubtful


def _compare(columns: Sequence[_Column], row: int, start: int, end: int, *, or_mean: bool) -> tuple[bool, int, int]:
    """Return whether most of a row's numbers are sums of a range of rows, how many are, and the most terms in one."""
    compared = [
        column
        for column in columns
        if np.isfinite(value := column.values[row]) and (value or column.terms[end] > column.terms[start])
    ]
    terms = [count for column in compared if (count := column.terms_of(row, start, end, or_mean=or_mean))]
    return 2 * len(terms) > len(compared), len(terms), max(terms, default=0)
