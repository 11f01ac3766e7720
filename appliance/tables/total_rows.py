"""Finds totals, subtotals and averages among the rows of a table."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_types import as_text, is_blank, is_text, matches
from appliance.tables.number_parsing import NotANumberError, is_formatted_number, strip_and_nullify
from appliance.tables.numeric_column import NumericColumn, UnsupportedTypeError
from appliance.tables.table_file import TableFile

_WORDS = (
    r"(grand |sub[- ]?|sous-)?tota(l|ls|le|al|ux|les)|sum|suma|somme|soma|summa|(zwischen|gesamt|end)?summe|"
    r"(ins)?gesamt|(gesamt|teil)?ergebnis|eindtotaal|razem|celkem|toplam|итого|всего|合計|合计|总计|小计|小計|総計|"
    r"average|avg|mean|mittelwert|durchschnitt|moyenne"
)
_TOTAL_LABEL = rf"(?i)^\W*?({_WORDS})([\s:(].*)?$|\s({_WORDS}):?\s*$|^\s*(all|overall)\s*$"
_STATISTIC_LABEL = r"(?i)^\s*((min|max)(imum)?|median|sd|std|std?\.? ?dev|standard deviation|variance|n|count)\W*$"
_MAX_CANDIDATES = 10_000
"""With more labels such as "total" than this, they are values of the column, as in "total hip replacement"."""
_MAX_SUMMED_COLUMNS = 16
_MAX_FOOTER_ROWS = 20
_MANY_TERMS = 5
"""Fewer different numbers may add up by chance."""
_MIN_CONFIRMED = 0.8
"""Unless this share of the labelled rows add up, the labels are values, and the rest add up by chance."""
Mask = NDArray[np.bool_]
Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class _Candidates:
    """The rows that may be totals. Each mask has an entry for each of ``rows``.

    Attributes:
        has_label: a cell reads like "Total".
        is_category: that label is also the value of another, complete row.
        is_statistic: a row of the footer with a label like "Median".
        has_gap, lacks_key: a value is missing that most rows have; the latter in a text column or the first one.
        is_footer: the last row, or one of the unbroken run of rows with labels or gaps at the end.
        is_edge: the first row, or one of the footer.
    """

    rows: NDArray[np.intp]
    has_label: Mask
    is_category: Mask
    is_statistic: Mask
    has_gap: Mask
    lacks_key: Mask
    is_footer: Mask
    is_edge: Mask


def find_totals(
    file: TableFile, probe: Mapping[int, pa.ChunkedArray], is_data: Mask, mapping: ColumnMapping
) -> tuple[list[int], list[int]]:
    """Return the rows that are totals of other rows, and those that only may be."""
    found = _find_candidates(file, probe, is_data)
    if not (found.has_label | found.is_statistic | (found.is_edge & found.lacks_key)).any() and not found.has_gap[-1]:
        probed = _Sums(file, [probe[index] for index in probe if index in file.likely_numeric], is_data, found, mapping)
        _, _, terms = probed.compare(-1, [probed.before[-2]], or_mean=False)
        if terms < 2:
            return [], []
    numeric = sorted(file.likely_numeric)
    if len(numeric) > _MAX_SUMMED_COLUMNS:
        telling = found.rows[found.has_label | (found.is_edge & found.has_gap)][-_MAX_FOOTER_ROWS:].tolist()
        cells = file.cells(telling or found.rows[-1:].tolist()).values()
        numeric = [index for index in numeric if any(values[index] for values in cells)]
    half = _MAX_SUMMED_COLUMNS // 2
    columns = file.read({*numeric[:half], *numeric[-half:]}).values() if numeric else ()
    sums = _Sums(file, columns, is_data, found, mapping)
    is_total, is_doubtful = _with_subtotals(found, sums)
    if not is_total.any():
        is_total, is_doubtful_edge = _at_edges(found, sums)
        is_doubtful |= is_doubtful_edge
    is_doubtful |= found.has_label & ~found.is_category & (found.has_gap | (found.is_edge & sums.has_large_value))
    is_doubtful |= found.is_statistic & (found.lacks_key | (found.is_statistic.sum() > 1))
    is_total |= found.is_statistic & np.logical_or.accumulate(is_total & found.is_footer)
    totals, doubtful = found.rows[is_total].tolist(), found.rows[is_doubtful].tolist()
    if totals:
        following = totals[-1] + 1 + np.flatnonzero(is_data[totals[-1] + 1 :])
        if len(following) <= min(_MAX_FOOTER_ROWS, is_data[: totals[-1]].sum()):
            doubtful += following.tolist()
    return totals, sorted({*doubtful} - {*totals})


def _find_candidates(file: TableFile, probe: Mapping[int, pa.ChunkedArray], is_data: Mask) -> _Candidates:
    has_label, is_category, is_statistic, has_gap, lacks_key, is_footer = np.zeros((6, len(is_data)), bool)
    rows = np.flatnonzero(is_data)
    texts = {index: text for index, column in probe.items() if is_text(column.type) and (text := as_text(column))}
    keys = [index for index in probe if not index or index not in file.likely_numeric]
    for index, column in probe.items():
        missing = (pc.is_null(strip_and_nullify(texts[index])) if index in texts else is_blank(column)).to_numpy()
        if (missing := missing & is_data).sum() <= 0.6 * len(rows):
            has_gap |= missing
            lacks_key |= missing & (index in keys)
    for text in (texts[index] for index in keys if index in texts):
        found = matches(text, _TOTAL_LABEL) & is_data
        if 0 < found.sum() <= min(_MAX_CANDIDATES, 0.6 * len(rows)):
            codes = pc.dictionary_encode(text.filter(found).combine_chunks()).indices.to_numpy()
            is_complete = ~has_gap[found]
            has_label |= found
            is_category[found] |= np.bincount(codes, is_complete)[codes] > is_complete
        last = rows[-_MAX_FOOTER_ROWS:]
        for row in last[matches(text.take(last), _STATISTIC_LABEL)].tolist():
            is_statistic[row] |= pc.index(text, text[row]).as_py() == row
    last = rows[: -_MAX_FOOTER_ROWS - 1 : -1]
    is_footer[last] = np.logical_and.accumulate((has_label | is_statistic | has_gap)[last])
    is_footer[rows[-1]] = True
    is_edge = is_footer.copy()
    is_edge[rows[0]] = True
    # SQL's ROLLUP leaves the grouping columns of its subtotals empty.
    rows = np.flatnonzero(is_edge | has_label | (lacks_key & (lacks_key.sum() <= _MAX_CANDIDATES)))
    masks = has_label, is_category, is_statistic & is_footer, has_gap, lacks_key, is_footer, is_edge
    return _Candidates(rows, *(mask[rows] for mask in masks))


class _Sums:
    """Compares the numbers of the candidates with sums and means of other rows.

    A range of rows is described, for each column, by its sum, its number of values, and its number of terms: the
    non-zero values that differ from the one before. A multiple of a fixed price thus is a sum of one term.

    Attributes:
        own: each candidate as a range.
        before: the rows above each candidate, and finally all rows.
        has_large_value: whether a candidate has a number beyond those of all rows that are not candidates.
    """

    def __init__(
        self,
        file: TableFile,
        columns: Iterable[pa.ChunkedArray],
        is_data: Mask,
        found: _Candidates,
        mapping: ColumnMapping,
    ) -> None:
        is_candidate, rows = np.zeros(len(is_data), bool), found.rows
        is_candidate[rows] = True
        own, before, spreads = [], [], []
        self.has_large_value = np.zeros(len(rows), bool)
        for column in columns:
            values = _numbers(column, is_data, is_candidate, mapping, file.default_decimal or file.decimal_mark)
            is_present = is_data & np.isfinite(values)
            values, is_term = np.where(is_present, values, 0), np.zeros(len(values), bool)
            is_term[values != 0] = np.diff(values[values != 0], prepend=0) != 0
            others = values[is_present & ~is_candidate]
            with np.errstate(all="ignore"):
                spreads.append(others.std() if len(others) else 0)
                parts = values, is_present, is_term
                before.append([np.append(0, np.cumsum(each))[[*rows, -1]] for each in parts])
            own.append([each[rows] for each in parts])
            self.has_large_value |= np.abs(values[rows]) > np.abs(others).max(initial=0)
        self.own: Floats = np.reshape(own, (-1, 3, len(rows))).T
        self.before: Floats = np.reshape(before, (-1, 3, len(rows) + 1)).T
        self._spreads = np.array(spreads)

    def compare(self, index: int, ranges: Iterable[Floats], *, or_mean: bool) -> tuple[bool, int, int]:
        """Return whether most of a candidate's numbers are sums of one range, how many are, and their most terms."""
        value, is_present, _ = self.own[index]
        total, count, terms = np.stack([*ranges], axis=1)
        step = np.array([10.0 ** -len(np.format_float_positional(each).partition(".")[2]) for each in value])
        size = np.abs(value)
        with np.errstate(all="ignore"):
            # A spreadsheet adds the exact values, and rounds each cell when it writes the file.
            is_sum = np.abs(value - total) <= np.minimum(step * np.sqrt(count), 1e-3 * size) + 1e-7 * size
            is_mean = np.abs(value - total / count) <= np.minimum(step / 2, 1e-2 * size) + 1e-7 * size
        is_match = (is_sum | (is_mean & or_mean & (step < 1) & (count > 1))) & (value != 0)
        # Many rows of data equal a mean that has few digits.
        terms = np.where(is_sum | (100 * step < self._spreads), np.maximum(terms, 1), 1) * is_match
        matching, compared = is_match.sum(axis=1), ((is_present > 0) & ((value != 0) | (total != 0))).sum(axis=1)
        most = terms.max(axis=1, initial=0).astype(int)
        best: tuple[bool, int, int] = max(zip(2 * matching > compared, matching, most, strict=True))
        return best


def _numbers(column: pa.ChunkedArray, is_data: Mask, is_candidate: Mask, mapping: ColumnMapping, mark: str) -> Floats:
    """Return a column's numbers, with NaN for other cells. ``mark`` is the decimal mark if nothing else shows one."""
    if is_text(column.type) and (text := as_text(column)):
        is_label = np.zeros(len(is_data), bool)
        is_label[is_candidate] = [
            not is_formatted_number((cell or "").strip()) for cell in text.filter(is_candidate).to_pylist()
        ]
        column = pc.if_else(is_data & ~is_label, text, None)
    try:
        numeric = NumericColumn("", column, mapping)
        numeric.choose_decimal({mark}, "")
        if not numeric.is_days:
            return numeric.to_numpy(pa.float64())
    except NotANumberError:
        if is_text(column.type):  # codes such as "unknown" or "<5" among the numbers
            plain = pc.if_else(pc.match_substring_regex(column, r"^[^\pL<>]*$"), column, None)
            if plain.null_count > column.null_count:
                return _numbers(plain, is_data, is_candidate, mapping, mark)
    except UnsupportedTypeError:
        pass
    return np.full(len(is_data), np.nan)


def _at_edges(found: _Candidates, sums: _Sums) -> tuple[Mask, Mask]:
    """Return which of the first and the last rows are totals of the whole table, and which may be."""
    is_total, is_doubtful = np.zeros((2, len(found.rows)), bool)
    is_labelled = found.has_label & ~found.is_category
    is_summary = found.is_edge & (is_labelled | found.is_statistic)
    for index in np.flatnonzero(found.is_edge).tolist():
        if found.is_footer[index]:
            ranges = [
                sums.before[index] - sums.own[:index][skip[:index]].sum(0) for skip in (is_total, is_total | is_summary)
            ]
        else:
            ranges = [sums.before[-1] - sums.own[0] - sums.own[1:][is_summary[1:]].sum(0)]
        lacks_key, has_gap = found.lacks_key[index], found.has_gap[index]
        follows_total = (is_total & found.is_footer).any()
        or_mean = is_labelled[index] or (lacks_key and follows_total)
        is_majority, matching, terms = sums.compare(index, ranges, or_mean=bool(or_mean))
        is_long = terms >= _MANY_TERMS
        if is_labelled[index]:
            is_clear = is_long or lacks_key or follows_total or (terms > 1 and (has_gap or matching > 1))
            is_total[index] = (is_majority and is_clear) or (is_long and has_gap)
            is_doubtful[index] = is_majority or is_long
        else:
            is_total[index] = is_long and is_majority and (has_gap or (matching > 1 and found.is_footer[index]))
            is_majority, _, terms = sums.compare(index, ranges, or_mean=lacks_key)
            is_doubtful[index] = (is_long and (has_gap or found.is_footer[index])) or (
                is_majority and has_gap and terms > 1
            )
    return is_total, is_doubtful


def _with_subtotals(found: _Candidates, sums: _Sums) -> tuple[Mask, Mask]:
    """Return the totals if the table has subtotals, otherwise none; and the rows that may be subtotals.

    A row inside a table may add up by chance, so the rows are judged together.
    """
    is_total, terms = np.zeros(len(found.rows), bool), np.zeros(len(found.rows), int)
    is_suspect = found.has_label | found.lacks_key
    if not (is_suspect & ~found.is_edge).any():
        return is_total, is_total.copy()
    unlabelled = sums.before[-1] - sums.own[found.has_label].sum(0)
    labelled = np.append(np.flatnonzero(found.has_label), len(found.rows))
    removed, starts, has_grand_total = np.zeros_like(unlabelled), [np.zeros_like(unlabelled)], False
    for index in np.flatnonzero(is_suspect | found.is_footer).tolist():
        above = sums.before[index] - removed
        ranges = [above - start for start in (starts[0], *starts[-20:])]  # subtotals may be nested
        if found.has_label[index]:  # a total may also stand above its rows
            following = labelled[np.searchsorted(labelled, index) + 1]
            ranges += [unlabelled, sums.before[following] - sums.before[index] - sums.own[index]]
        or_mean = found.has_label[index] and (found.has_gap[index] or found.is_footer[index])
        is_total[index], _, terms[index] = sums.compare(index, ranges, or_mean=or_mean)
        if is_total[index]:
            removed = removed + sums.own[index]
            starts.append(above)
            if found.is_footer[index]:
                without, with_all = (sums.compare(index, [each], or_mean=False) for each in (above, sums.before[index]))
                if with_all[0] and with_all[1] >= without[1]:  # it counts the supposed subtotals as data
                    return np.zeros_like(is_total), np.zeros_like(is_total)
                has_grand_total |= without[0] and without[2] >= _MANY_TERMS
    terms *= is_total
    is_doubtful = (terms >= _MANY_TERMS) & (found.has_label | found.lacks_key)
    expected = found.has_label if (found.has_label & is_total & ~found.is_edge).any() else is_suspect
    is_clear = found.has_label & (found.lacks_key | (found.has_gap & (terms >= _MANY_TERMS)))
    is_confirmed = is_total[expected].mean() >= _MIN_CONFIRMED and (
        (terms.max() >= _MANY_TERMS and (is_total & found.is_edge).any() and is_total.sum() > 1)
        or (terms.max() > 1 and is_clear[is_total & ~found.is_edge].all())
    )
    if not (is_total & ~found.is_edge).any() or not (has_grand_total or is_confirmed):
        is_total[:] = False
    return is_total if has_grand_total else is_total & expected, is_doubtful
