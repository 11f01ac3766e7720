"""Finds totals, subtotals and averages among the rows of a table."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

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
_MAX_CANDIDATE_FRACTION = 0.6
"""Labels or missing values in a larger fraction of a column's rows are no sign of totals."""
_MAX_NESTED_SUBTOTALS = 20
_WITHOUT_WORDS = r"^[^\pL<>]*$"
"""A cell without letters, < and >."""
_MAX_SUMMED_COLUMNS = 16
_MAX_FOOTER_ROWS = 20
_MANY_TERMS = 5
"""Fewer different numbers may add up by chance."""
_MIN_CONFIRMED = 0.8
"""The fraction of the labelled rows that must add up. If fewer do, the labels are taken to be ordinary values."""
Mask = NDArray[np.bool_]
Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class _Candidates:
    """The rows that may be totals. Each mask has an entry for each of ``rows``.

    Attributes:
        has_label: a cell of the row reads like "Total".
        is_category: the row's label is also the value of another, complete row.
        is_statistic: the row is in the footer, and has a label like "Median".
        has_gap: the row lacks a value in a column that is usually filled.
        lacks_key: the row has a gap in a key column, which is a text column or the first column.
        is_footer: the row is the last, or is in the unbroken run of rows with labels or gaps at the end.
        is_edge: the row is the first, or is in the footer.
    """

    rows: NDArray[np.intp]
    has_label: Mask
    is_category: Mask
    is_statistic: Mask
    has_gap: Mask
    lacks_key: Mask
    is_footer: Mask
    is_edge: Mask


class _Match(NamedTuple):
    """How well a candidate's numbers match the sums or means of a range of rows. A greater tuple is a better match.

    Attributes:
        is_majority: whether most of the candidate's numbers match.
        columns: the number of columns that match.
        terms: the largest number of terms in a column that matches (see ``_Sums``); 0 if no column matches.
    """

    is_majority: bool
    columns: int
    terms: int


def find_totals(
    file: TableFile, probe: Mapping[int, pa.ChunkedArray], is_data: Mask, mapping: ColumnMapping
) -> tuple[list[int], list[int]]:
    """Return the zero-based rows that are totals of other rows, and the rows that only may be totals."""
    candidates = _find_candidates(file, probe, is_data)
    looks_like_total = candidates.has_label | candidates.is_statistic | (candidates.is_edge & candidates.lacks_key)
    if not looks_like_total.any() and not candidates.has_gap[-1]:
        # No row stands out, so read further columns only if the last row adds up in the probed columns.
        probed_columns = [column for index, column in probe.items() if index in file.likely_numeric]
        probed = _Sums(file, probed_columns, is_data, candidates, mapping)
        last = len(candidates.rows) - 1
        match = probed.compare(last, [probed.ranges_above[last]], or_mean=False)
        if match.terms < 2:
            return [], []

    columns = _read_summed_columns(file, candidates)
    sums = _Sums(file, columns, is_data, candidates, mapping)
    is_total, is_doubtful = _classify(candidates, sums)
    totals = candidates.rows[is_total].tolist()
    doubtful = candidates.rows[is_doubtful].tolist()

    if totals:
        doubtful += _footer_below(totals[-1], is_data)
    return totals, sorted(set(doubtful) - set(totals))


def _read_summed_columns(file: TableFile, candidates: _Candidates) -> list[pa.ChunkedArray]:
    """Read the numeric columns. Of a wide table, read only the first and the last few that the likely totals fill."""
    numeric = sorted(file.likely_numeric)
    if len(numeric) > _MAX_SUMMED_COLUMNS:
        is_likely_total = candidates.has_label | (candidates.is_edge & candidates.has_gap)
        if is_likely_total.any():
            rows = candidates.rows[is_likely_total][-_MAX_FOOTER_ROWS:]
        else:
            rows = candidates.rows[-1:]

        filled = set[int]()
        for values in file.cells(rows.tolist()).values():
            filled.update(index for index in numeric if values[index])
        numeric = sorted(filled)

    if not numeric:
        return []
    half = _MAX_SUMMED_COLUMNS // 2
    columns = file.read({*numeric[:half], *numeric[-half:]})
    return list(columns.values())


def _footer_below(total: int, is_data: Mask) -> list[int]:
    """Return the data rows below the row ``total`` if they are few enough to be a footer; otherwise no rows."""
    start = total + 1
    below = start + np.flatnonzero(is_data[start:])
    num_above = int(is_data[:total].sum())
    if len(below) <= min(_MAX_FOOTER_ROWS, num_above):
        return [int(row) for row in below]
    return []


def _find_candidates(file: TableFile, probe: Mapping[int, pa.ChunkedArray], is_data: Mask) -> _Candidates:
    """Return the first row, the footer, and the rows that have a label or lack a key."""
    texts = {}
    for index, column in probe.items():
        text = as_text(column) if is_text(column.type) else None
        if text:
            texts[index] = text
    keys = [index for index in probe if index == 0 or index not in file.likely_numeric]
    key_texts = [texts[index] for index in keys if index in texts]

    data_rows = np.flatnonzero(is_data)
    last_rows = data_rows[-_MAX_FOOTER_ROWS:]
    has_gap, lacks_key = _find_gaps(probe, texts, keys, is_data)
    has_label, is_category = _find_labels(key_texts, is_data, has_gap)
    is_statistic = np.zeros(len(is_data), bool)
    for text in key_texts:
        is_statistic[_find_statistics(text, last_rows)] = True

    stands_out = has_label | is_statistic | has_gap
    is_footer = np.zeros(len(is_data), bool)
    is_footer[data_rows[-1]] = True
    for row in reversed(last_rows):
        if not stands_out[row]:
            break
        is_footer[row] = True

    is_edge = is_footer.copy()
    is_edge[data_rows[0]] = True

    is_candidate = is_edge | has_label
    if lacks_key.sum() <= _MAX_CANDIDATES:
        is_candidate |= lacks_key  # SQL's ROLLUP leaves the grouping columns of its subtotals empty
    rows = np.flatnonzero(is_candidate)
    return _Candidates(
        rows=rows,
        has_label=has_label[rows],
        is_category=is_category[rows],
        is_statistic=is_statistic[rows] & is_footer[rows],
        has_gap=has_gap[rows],
        lacks_key=lacks_key[rows],
        is_footer=is_footer[rows],
        is_edge=is_edge[rows],
    )


def _find_gaps(
    probe: Mapping[int, pa.ChunkedArray], texts: Mapping[int, pa.ChunkedArray], keys: list[int], is_data: Mask
) -> tuple[Mask, Mask]:
    """Return the masks ``has_gap`` and ``lacks_key`` of ``_Candidates``, for all rows."""
    has_gap = np.zeros(len(is_data), bool)
    lacks_key = np.zeros(len(is_data), bool)
    max_missing = _MAX_CANDIDATE_FRACTION * is_data.sum()
    for index, column in probe.items():
        if index in texts:
            is_null = pc.is_null(strip_and_nullify(texts[index]))
        else:
            is_null = is_blank(column)

        is_missing = is_null.to_numpy() & is_data
        if is_missing.sum() <= max_missing:
            has_gap |= is_missing
            if index in keys:
                lacks_key |= is_missing
    return has_gap, lacks_key


def _find_labels(key_texts: Iterable[pa.ChunkedArray], is_data: Mask, has_gap: Mask) -> tuple[Mask, Mask]:
    """Return the masks ``has_label`` and ``is_category`` of ``_Candidates``, for all rows."""
    has_label = np.zeros(len(is_data), bool)
    is_category = np.zeros(len(is_data), bool)
    max_labels = min(_MAX_CANDIDATES, _MAX_CANDIDATE_FRACTION * is_data.sum())
    for text in key_texts:
        is_label = matches(text, _TOTAL_LABEL) & is_data
        if not is_label.any() or is_label.sum() > max_labels:
            continue
        has_label |= is_label

        labels = text.filter(is_label).combine_chunks()
        codes = pc.dictionary_encode(labels).indices.to_numpy()
        is_complete = ~has_gap[is_label]
        complete_rows_by_code = np.bincount(codes, weights=is_complete)
        other_complete_rows = complete_rows_by_code[codes]
        other_complete_rows[is_complete] -= 1
        is_category[is_label] |= other_complete_rows > 0
    return has_label, is_category


def _find_statistics(text: pa.ChunkedArray, rows: NDArray[np.intp]) -> list[int]:
    """Return the rows among ``rows`` with a label like "Median" that does not occur earlier in the column."""
    has_label = matches(text.take(rows), _STATISTIC_LABEL)
    statistics = []
    for row in rows[has_label].tolist():
        first_occurrence = pc.index(text, text[row]).as_py()
        if first_occurrence == row:
            statistics.append(row)
    return statistics


class _Sums:
    """Compares the numbers of the candidates with sums and means of other rows.

    A range of rows is an array [3, columns]. For each column, it has the sum, the number of values, and the number of
    terms: the non-zero values that differ from the previous one. A multiple of a fixed price thus is a sum of one term.

    Attributes:
        row_ranges: [candidates, 3, columns]: each candidate as a range of one row.
        ranges_above: [candidates + 1, 3, columns]: the range above each candidate, and finally the range of all rows.
        has_large_value: for each candidate, whether it has a larger magnitude in some column than all non-candidates.
    """

    def __init__(
        self,
        file: TableFile,
        columns: Iterable[pa.ChunkedArray],
        is_data: Mask,
        candidates: _Candidates,
        mapping: ColumnMapping,
    ) -> None:
        rows = candidates.rows
        is_candidate = np.zeros(len(is_data), bool)
        is_candidate[rows] = True
        mark = file.default_decimal or file.decimal_mark

        row_ranges = []
        ranges_above = []
        spreads = []
        self.has_large_value = np.zeros(len(rows), bool)
        for column in columns:
            values = _parse_numbers(column, is_data, is_candidate, mapping, mark)
            is_present = is_data & np.isfinite(values)
            values = np.where(is_present, values, 0)

            summands = (values, is_present, _find_terms(values))
            row_ranges.append([summand[rows] for summand in summands])
            ranges_above.append([_sums_above(summand, rows) for summand in summands])

            others = values[is_present & ~is_candidate]
            with np.errstate(all="ignore"):
                spread = others.std() if len(others) else 0
            spreads.append(spread)
            largest_other = np.abs(others).max(initial=0)
            self.has_large_value |= np.abs(values[rows]) > largest_other

        # Reshaped, so that the arrays have three axes even without columns.
        self.row_ranges: Floats = np.reshape(row_ranges, (-1, 3, len(rows))).T
        self.ranges_above: Floats = np.reshape(ranges_above, (-1, 3, len(rows) + 1)).T
        self._spreads = np.array(spreads)

    def compare(self, index: int, ranges: list[Floats], *, or_mean: bool) -> _Match:
        """Return a candidate's best match with the sums of one of ``ranges``. With ``or_mean``, means match too."""
        value, own_count, _ = self.row_ranges[index]  # each [columns]
        total, count, terms = np.stack(ranges, axis=1)  # each [ranges, columns]
        step = np.array([_last_digit_value(number) for number in value])
        size = np.abs(value)

        with np.errstate(all="ignore"):
            # A spreadsheet adds the exact values, and rounds each cell when it writes the file.
            float_error = 1e-7 * size
            sum_tolerance = np.minimum(step * np.sqrt(count), 1e-3 * size) + float_error
            mean_tolerance = np.minimum(step / 2, 1e-2 * size) + float_error
            is_sum = np.abs(value - total) <= sum_tolerance
            is_mean = np.abs(value - total / count) <= mean_tolerance

        is_nonzero = value != 0
        is_match = is_sum & is_nonzero
        if or_mean:
            has_decimals = step < 1
            is_match |= is_mean & is_nonzero & has_decimals & (count > 1)

        # Many rows of data equal a mean that has few digits, so such a mean counts as one term.
        has_many_digits = 100 * step < self._spreads
        counted_terms = np.where(is_sum | has_many_digits, np.maximum(terms, 1), 1)
        counted_terms[~is_match] = 0
        most_terms = counted_terms.max(axis=1, initial=0).astype(int)

        is_present = own_count > 0
        are_both_zero = (value == 0) & (total == 0)
        num_compared = (is_present & ~are_both_zero).sum(axis=1)
        num_matching = is_match.sum(axis=1)
        has_majority = 2 * num_matching > num_compared
        is_majority, columns, best_terms = max(zip(has_majority, num_matching, most_terms, strict=True))
        return _Match(is_majority=is_majority, columns=columns, terms=best_terms)


def _find_terms(values: Floats) -> Mask:
    """Return a mask of the non-zero values that differ from the previous non-zero value."""
    is_nonzero = values != 0
    is_term = np.zeros(len(values), bool)
    is_term[is_nonzero] = np.diff(values[is_nonzero], prepend=0) != 0
    return is_term


def _sums_above(values: Floats | Mask, rows: NDArray[np.intp]) -> NDArray[np.number]:
    """Return the sum of the values above each of ``rows``, followed by the sum of all values."""
    with np.errstate(all="ignore"):
        prefix_sums = np.append(0, np.cumsum(values))
    return np.append(prefix_sums[rows], prefix_sums[-1])


def _last_digit_value(number: float) -> float:
    """Return the place value of a number's last decimal: 0.01 for 3.25, and 1 for any integer."""
    _, _, decimals = np.format_float_positional(number).partition(".")
    return 10.0 ** -len(decimals)


def _parse_numbers(
    column: pa.ChunkedArray, is_data: Mask, is_candidate: Mask, mapping: ColumnMapping, mark: str
) -> Floats:
    """Return a column's numbers, with NaN for other cells. ``mark`` is the decimal mark if nothing else shows one."""
    text = as_text(column) if is_text(column.type) else None
    if text:
        candidate_cells = text.filter(is_candidate).fill_null("").to_pylist()
        is_label = np.zeros(len(is_data), bool)
        is_label[is_candidate] = [not is_formatted_number(cell.strip()) for cell in candidate_cells]
        column = pc.if_else(is_data & ~is_label, text, None)

    try:
        numeric = NumericColumn(name="", column=column, mapping=mapping)
        numeric.choose_decimal(table_marks={mark}, default="")
        if not numeric.is_days:
            return numeric.to_numpy(pa.float64())
    except NotANumberError:
        if is_text(column.type):  # try again without codes such as "unknown" or "<5"
            is_plain = pc.match_substring_regex(column, _WITHOUT_WORDS)
            plain = pc.if_else(is_plain, column, None)
            if plain.null_count > column.null_count:
                return _parse_numbers(plain, is_data, is_candidate, mapping, mark)
    except UnsupportedTypeError:
        pass
    return np.full(len(is_data), np.nan)


def _classify(candidates: _Candidates, sums: _Sums) -> tuple[Mask, Mask]:
    """Return masks of the candidates that are totals, and of the candidates that may be."""
    is_total, is_doubtful = _find_subtotals(candidates, sums)
    if not is_total.any():
        is_total, is_doubtful_edge = _find_edge_totals(candidates, sums)
        is_doubtful |= is_doubtful_edge

    is_labelled = candidates.has_label & ~candidates.is_category
    is_doubtful |= is_labelled & candidates.has_gap
    is_doubtful |= is_labelled & candidates.is_edge & sums.has_large_value

    if candidates.is_statistic.sum() > 1:
        is_doubtful |= candidates.is_statistic
    else:
        is_doubtful |= candidates.is_statistic & candidates.lacks_key

    follows_total = np.logical_or.accumulate(is_total & candidates.is_footer)
    is_total |= candidates.is_statistic & follows_total
    return is_total, is_doubtful


def _find_edge_totals(candidates: _Candidates, sums: _Sums) -> tuple[Mask, Mask]:
    """Return masks of the certain and of the possible totals of the whole table, in its first row and its footer."""
    is_total = np.zeros(len(candidates.rows), bool)
    is_doubtful = np.zeros(len(candidates.rows), bool)
    is_labelled = candidates.has_label & ~candidates.is_category
    is_summary = candidates.is_edge & (is_labelled | candidates.is_statistic)

    for index in np.flatnonzero(candidates.is_edge).tolist():
        is_footer = candidates.is_footer[index]
        if is_footer:
            ranges = [
                _range_above(sums, index, without=is_total),
                _range_above(sums, index, without=is_total | is_summary),
            ]
        else:
            ranges = [_range_below_first(sums, without=is_summary)]

        lacks_key = candidates.lacks_key[index]
        has_gap = candidates.has_gap[index]
        follows_total = (is_total & candidates.is_footer).any()
        may_be_mean = is_labelled[index] or (lacks_key and follows_total)
        match = sums.compare(index, ranges, or_mean=bool(may_be_mean))
        has_many_terms = match.terms >= _MANY_TERMS
        has_several_columns = match.columns > 1

        if is_labelled[index] and has_many_terms:
            is_total[index] = match.is_majority or has_gap
            is_doubtful[index] = True
        elif is_labelled[index] and match.is_majority:
            is_plausible_sum = match.terms > 1 and (has_gap or has_several_columns)
            is_total[index] = lacks_key or follows_total or is_plausible_sum
            is_doubtful[index] = True
        elif not is_labelled[index] and has_gap:
            is_total[index] = has_many_terms and match.is_majority
            loose_match = sums.compare(index, ranges, or_mean=lacks_key)
            matches_loosely = loose_match.is_majority and loose_match.terms > 1
            is_doubtful[index] = has_many_terms or matches_loosely
        elif is_footer and has_many_terms:  # a complete row without a label
            is_total[index] = match.is_majority and has_several_columns
            is_doubtful[index] = True

    return is_total, is_doubtful


def _range_above(sums: _Sums, index: int, *, without: Mask) -> Floats:
    """Return the range of the rows above a candidate, except the candidates in the mask ``without``."""
    earlier = sums.row_ranges[:index]
    excluded = earlier[without[:index]].sum(axis=0)
    remaining: Floats = sums.ranges_above[index] - excluded
    return remaining


def _range_below_first(sums: _Sums, *, without: Mask) -> Floats:
    """Return the range of the rows below the first row, except the candidates in the mask ``without``."""
    later = sums.row_ranges[1:]
    excluded = later[without[1:]].sum(axis=0)
    remaining: Floats = sums.ranges_above[-1] - sums.row_ranges[0] - excluded
    return remaining


def _find_subtotals(candidates: _Candidates, sums: _Sums) -> tuple[Mask, Mask]:
    """Return masks of the certain and of the possible totals. No total is certain unless the table has subtotals.

    A row inside a table may add up by chance, so the rows are evaluated together.
    """
    no_rows = np.zeros(len(candidates.rows), bool)
    is_suspect = candidates.has_label | candidates.lacks_key
    is_inner = ~candidates.is_edge
    if not (is_suspect & is_inner).any():
        return no_rows, no_rows.copy()

    terms, has_grand_total = _match_subtotals(candidates, sums, is_suspect)
    adds_up = terms > 0
    is_doubtful = is_suspect & (terms >= _MANY_TERMS)
    is_subtotal = adds_up & is_inner
    if not is_subtotal.any():
        return no_rows, is_doubtful
    if has_grand_total:
        return adds_up, is_doubtful

    has_labelled_subtotal = (is_subtotal & candidates.has_label).any()
    expected = candidates.has_label if has_labelled_subtotal else is_suspect
    if adds_up[expected].mean() < _MIN_CONFIRMED:
        return no_rows, is_doubtful

    has_total_at_edge = (adds_up & candidates.is_edge).any()
    is_confirmed_by_edge = has_total_at_edge and terms.max() >= _MANY_TERMS
    is_long_sum_with_gap = candidates.has_gap & (terms >= _MANY_TERMS)
    is_clear = candidates.has_label & (candidates.lacks_key | is_long_sum_with_gap)
    is_confirmed_by_labels = is_clear[is_subtotal].all() and terms.max() > 1
    if is_confirmed_by_edge or is_confirmed_by_labels:
        return adds_up & expected, is_doubtful
    return no_rows, is_doubtful


def _match_subtotals(candidates: _Candidates, sums: _Sums, is_suspect: Mask) -> tuple[NDArray[np.int64], bool]:
    """Compare each suspect and each row of the footer with the ranges of which it may be the total.

    Returns:
        Each candidate's number of terms, 0 if it does not add up; and whether a grand total confirms the subtotals.
        If a grand total counts the supposed subtotals as data, all candidates get 0.
    """
    terms = np.zeros(len(candidates.rows), np.int64)
    has_grand_total = False
    unlabelled = sums.ranges_above[-1] - sums.row_ranges[candidates.has_label].sum(axis=0)
    table_end = len(candidates.rows)
    label_indices = np.append(np.flatnonzero(candidates.has_label), table_end)
    earlier_totals = np.zeros_like(unlabelled)
    starts = [np.zeros_like(unlabelled)]  # the data above the table's start, and above each total so far

    for index in np.flatnonzero(is_suspect | candidates.is_footer).tolist():
        above = sums.ranges_above[index] - earlier_totals
        ranges = [above]
        ranges += [above - start for start in starts[-_MAX_NESTED_SUBTOTALS:]]  # subtotals may be nested
        may_be_mean = False
        if candidates.has_label[index]:  # a total may also stand above its rows
            next_label = label_indices[np.searchsorted(label_indices, index) + 1]
            until_next_label = sums.ranges_above[next_label] - sums.ranges_above[index] - sums.row_ranges[index]
            ranges += [unlabelled, until_next_label]
            may_be_mean = candidates.has_gap[index] or candidates.is_footer[index]

        match = sums.compare(index, ranges, or_mean=may_be_mean)
        if not match.is_majority:
            continue
        terms[index] = match.terms
        earlier_totals = earlier_totals + sums.row_ranges[index]
        starts.append(above)

        if candidates.is_footer[index]:
            without_subtotals = sums.compare(index, [above], or_mean=False)
            with_subtotals = sums.compare(index, [sums.ranges_above[index]], or_mean=False)
            if with_subtotals.is_majority and with_subtotals.columns >= without_subtotals.columns:
                return np.zeros_like(terms), False
            if without_subtotals.is_majority and without_subtotals.terms >= _MANY_TERMS:
                has_grand_total = True

    return terms, has_grand_total
