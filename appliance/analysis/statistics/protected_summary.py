"""Tables of counts and summaries as they are shown. A precise mean is a fraction, which gives its number of rows."""

import math
from collections.abc import Iterator
from typing import Any

from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.hidden_counts import (
    ALL,
    MISSING,
    HiddenCell,
    HiddenCounts,
    are_related,
    hidden_cells_of_row,
    is_group_size,
)
from appliance.analysis.statistics.methods import Count, Linear, Poisson, Summary
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.rounding import round_to, with_note
from appliance.analysis.statistics.suppression import HIDDEN, SMALL
from appliance.common.small_counts import MIN_ROWS

_QUARTILES = ("q1", "median", "q3")
_MIN_SUMS = 3
"""A rounded mean leaves room for at least this many different sums."""
_MAX_DECIMALS = 10
_Row = dict[str, Any]


def without_divided_columns(table: ResultTable, analysis: Count | Summary, options: Options) -> ResultTable:
    """Leave out each column with a hidden count that another table selects by, or groups in another way.

    Cell suppression protects a count only from the margins of its own table.
    """
    rows = table.records()
    withheld = {}
    for row in rows:
        for cell in hidden_cells_of_row(row, analysis.by):
            column = cell.value.column
            is_level = column in options.categories and cell.value.label != MISSING
            if is_level and column not in withheld and (other := _dividing_table(cell, analysis, options)):
                withheld[column] = other
    if not withheld:
        return table

    if analysis.by in withheld:
        rows = [row for row in rows if row["group"] == ALL]
    rows = [row for row in rows if is_group_size(row) or row["variable"] not in withheld]
    table = table.with_records(rows)
    for column, other in withheld.items():
        table = with_note(table, f"{column} is withheld, because its counts and {other} would give a small count.")
    return table


def _dividing_table(cell: HiddenCell, analysis: Count | Summary, options: Options) -> str:
    """Return the name of a table that counts some of the rows of a hidden cell's column together; "" if none does."""
    column = cell.value.column
    cell_columns = [column] if cell.group is None else [column, cell.group.column]

    def is_among(name: str, names: list[str]) -> bool:
        return any(are_related(options, name, other) for other in names)

    for other in options.analyses:
        used = options.used_columns(other)
        conditions = [name for name, condition in other.where.items() if analysis.where.get(name) != condition]
        if not all(is_among(name, used + conditions) for name in cell_columns):
            continue

        is_selected_by = any(is_among(name, conditions) for name in cell_columns)
        regroupings = [name for name in used if name != column and name in options.categories]
        is_regrouped = isinstance(other, Count | Summary) and is_among(column, regroupings)
        if is_selected_by or is_regrouped:
            return other.name
    return ""


def protect_summary(table: ResultTable, analysis: Summary, options: Options, hidden: HiddenCounts) -> ResultTable:
    """Round the statistics from which a hidden count follows, and withhold those that rounding would make useless."""
    rows = table.records()
    sizes = {row["group"]: row["count"] for row in rows if is_group_size(row)}

    changed = []
    for name in options.variables(analysis):
        if name not in options.numbers:
            continue
        number_rows = {row["group"]: row for row in rows if not is_group_size(row) and row["variable"] == name}
        before = [dict(row) for row in number_rows.values()]
        exposed = _exposed_groups(number_rows, name, analysis, options, hidden)
        _round_statistics(number_rows, exposed, sizes)
        if before != list(number_rows.values()):
            changed.append(name)

    if not changed:
        return table
    note = f"Figures of {', '.join(changed)} are rounded or withheld where they would give a hidden count."
    return with_note(table.with_records(rows), note)


def _exposed_groups(
    rows: dict[str, _Row], name: str, analysis: Summary, options: Options, hidden: HiddenCounts
) -> list[str]:
    """Return the groups in which a number's exact statistics would give a hidden count."""
    by = analysis.by
    # If a number has few values, its mean and its standard deviation give the size of a category that it defines.
    is_overall_exposed = _has_hidden_category(name, None, options, hidden)
    are_groups_exposed = False
    if by is not None:
        are_groups_exposed = _has_hidden_category(name, by, options, hidden)
        # A model's fitted values have the mean of its outcome in each group, which gives each term's count there.
        are_groups_exposed |= any(hidden.has_values(term, by) for term in _terms_of_outcome(name, options))

    exposed = []
    for group, row in rows.items():
        is_exposed = is_overall_exposed or (are_groups_exposed and group != ALL)
        if row["median"] is not None and (is_exposed or row["count"] == HIDDEN):
            exposed.append(group)
    return exposed


def _has_hidden_category(name: str, by: str | None, options: Options, hidden: HiddenCounts) -> bool:
    values = [cell.value for cell in hidden.find(name, by)]
    return any(value.column in options.categories and value.label != MISSING for value in values)


def _terms_of_outcome(name: str, options: Options) -> Iterator[str]:
    for analysis in options.analyses:
        if isinstance(analysis, Linear | Poisson) and analysis.outcome == name:
            yield from analysis.terms


def _round_statistics(rows: dict[str, _Row], exposed: list[str], sizes: dict[str, Any]) -> None:
    """Round a number's statistics in some groups, in place."""
    means = [row["mean"] for row in rows.values() if row["mean"] is not None]
    mean_range = max(means, default=0) - min(means, default=0)
    quartile_decimals = _decimals_of_values(rows)

    for group in exposed:
        row = rows[group]
        if row["sd"]:  # the mean of a constant does not depend on its rows
            count = _lowest_count(group, rows, sizes)
            # One row changes a sum by about this much, if it changes its value or its group.
            change = max(row["sd"], _value_spacing(row, count), mean_range)
            _round_moments(row, min_unit=_MIN_SUMS * change / count)

        # An interpolated quartile gives the remainder of its rows divided by four.
        if quartile_decimals is not None and row["count"] == HIDDEN:
            for key in _QUARTILES:
                row[key] = round_to(row[key], quartile_decimals)


def _round_moments(row: _Row, min_unit: float) -> None:
    exponent = math.ceil(math.log10(min_unit))
    if 10.0**exponent > row["sd"]:
        row["mean"] = None
        row["sd"] = None
    else:
        row["mean"] = round_to(row["mean"], -exponent)
        row["sd"] = round_to(row["sd"], -exponent)


def _value_spacing(row: _Row, count: int) -> float:
    """Return an estimate from above of the distance between neighbouring values, such as 1 for a column of 0 and 1."""
    sd: float = row["sd"]
    bounds = [sd * math.sqrt(count)]
    if row["q1"] < row["median"] < row["q3"]:
        bounds.append(min(row["median"] - row["q1"], row["q3"] - row["median"]))

    # Each deviation from the median is 0 or at least the spacing, so its square is at least the spacing times itself.
    if skew := abs(row["mean"] - row["median"]):
        bounds.append(sd * sd / skew + skew)
    return min(bounds)


def _decimals_of_values(rows: dict[str, _Row]) -> int | None:
    """Return the fewest decimals of values between which a number's quartiles may be interpolated."""
    quarters = [4 * row[key] for row in rows.values() for key in _QUARTILES if row[key] is not None]
    for decimals in range(_MAX_DECIMALS):
        if all(math.isclose(value, round(value, decimals), rel_tol=1e-12) for value in quarters):
            return decimals
    return None


def _lowest_count(group: str, rows: dict[str, _Row], sizes: dict[str, Any]) -> int:
    """Return a lower bound of a number's values in a group. It uses only shown counts, so it reveals nothing."""
    counts = {name: row["count"] for name, row in rows.items()}
    most_missing = min(_upper_bound(rows[group]["missing"]), _upper_bound(rows[ALL]["missing"]))
    return int(max(_lower_bound(group, counts), _lower_bound(group, sizes) - most_missing))


def _lower_bound(group: str, counts: dict[str, Any]) -> float:
    """Return the least count of a group that has at least ``MIN_ROWS`` rows, given all groups' shown counts."""
    if isinstance(counts[group], int):
        return float(counts[group])
    if not isinstance(counts[ALL], int):
        return MIN_ROWS

    others = sum(_upper_bound(count) for name, count in counts.items() if name not in {group, ALL})
    return float(max(MIN_ROWS, counts[ALL] - others))


def _upper_bound(count: int | str) -> float:
    if isinstance(count, int):
        return count
    return MIN_ROWS - 1 if count == SMALL else math.inf
