"""Counts of rows, and the summary table ("Table 1")."""

import math
from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums, together
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.conditions import format_value
from appliance.analysis.statistics.differencing import GROUP_MEAN, OVERALL_MEAN, Plan, RowSet, column_families
from appliance.analysis.statistics.methods import Count, Summary
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.quartiles import quartiles
from appliance.analysis.statistics.shares import category_findings, missing_findings, value_findings
from appliance.analysis.statistics.suppression import HIDDEN, Shown, is_few, show_count, suppress_margin, suppress_table
from appliance.common.small_counts import MIN_ROWS

_STATISTICS = ("mean", "sd", "q1", "median", "q3")
_COLUMNS = ("variable", "level", "group", "count", "missing", "percent", *_STATISTICS)
_ALL = -1
"""The index of the overall group: margins come last in a suppressed table."""
_WITH_VALUE = 0
"""The row of a number's ``_count_values`` that counts all rows with a value."""
_Row = dict[str, Cell]


def plan_count(analysis: Count, columns: Columns) -> Sums[Plan]:
    (sizes,) = yield [columns.count(analysis.by)]

    def compute() -> Sums[ResultTable]:
        yield from ()  # a generator that needs no further sum
        groups = _group_names(columns.options, analysis.by, sizes)
        rows = _size_rows(groups, sizes)
        return ResultTable(columns=_to_columns(rows, keys=("group", "count")), details={"by": analysis.by})

    findings = list(category_findings(columns, analysis.by, sizes))
    hidden = _hidden_levels(columns.options, analysis.by, sizes[:-1], total_rows=int(sizes.sum()))
    return Plan(sets=[], compute=compute, findings=findings, hidden_levels=hidden)


def plan_summary(analysis: Summary, columns: Columns) -> Sums[Plan]:
    options = columns.options
    by = analysis.by
    variables = options.variables(analysis)
    local_counts = [_count_values(columns, name, by) for name in variables]
    sizes, *total_counts = yield [columns.count(by), *local_counts]
    if sizes.sum() < MIN_ROWS:
        raise AnalysisError(f"fewer than {MIN_ROWS} rows are selected; check where, or add sites")

    counts = dict(zip(variables, total_counts, strict=True))
    groups = list(_group_names(options, by, sizes))
    sets = {}
    for name in variables:
        if name in options.numbers:
            for group in _summable_groups(counts[name], groups):
                sets[name, group] = _row_set(analysis, columns, name, group)

    for name in variables:
        # An empty level would be shown as a small count, and hide another level with it.
        if options.other_codes.get(name) == len(counts[name]) - 1 and not counts[name][-1].any():
            counts[name] = counts[name][:-1]

    compute = partial(_summary_table, analysis, columns, sizes, counts, sets)
    findings = list(category_findings(columns, by, sizes))
    total_rows = int(sizes.sum())
    hidden = _hidden_levels(options, by, sizes[:-1], total_rows)
    for name in variables:
        totals = counts[name].sum(axis=1)
        findings += _variable_findings(columns, name, totals, total_rows)
        if name in options.categories:
            hidden += _hidden_levels(options, name, totals, total_rows)
    return Plan(sets=list(sets.values()), compute=compute, findings=findings, hidden_levels=hidden)


def _hidden_levels(options: Options, name: str | None, level_sizes: NDArray[np.int64], total_rows: int) -> list[str]:
    """Return the levels that a category's margin hides. The margin ends with any rows that have no level."""
    if name is None:
        return []

    margin = level_sizes.tolist()
    if rows_without_level := total_rows - sum(margin):
        margin.append(rows_without_level)
    shown = suppress_margin(margin)
    labels = options.labels(name)[: len(level_sizes)]
    return [label for label, size in zip(labels, shown, strict=False) if size == HIDDEN]


def _variable_findings(columns: Columns, name: str, totals: NDArray[np.int64], total_rows: int) -> Iterator[str]:
    """Compare this site with the ``totals`` of a variable's ``_count_values`` over all groups."""
    if name in columns.options.numbers:
        present, not_zero, not_one = totals[:3].tolist()
        value_totals = np.array([present - not_zero, present - not_one])
    else:
        present = int(totals.sum())
        value_totals = totals

    if value_totals.sum() == present:  # a category, or a number that is always 0 or 1
        yield from value_findings(columns, name, value_totals)
    yield from missing_findings(columns, [name], total_rows, present)


def _row_set(analysis: Summary, columns: Columns, name: str, group: int) -> RowSet:
    """Return the rows behind a number's mean in a group. A group's mean is withheld before the overall mean."""
    levels: tuple[tuple[str, int], ...] = ()
    if analysis.by and group != _ALL:
        levels = ((analysis.by, group),)

    return RowSet(
        columns=columns,
        families=column_families(columns, [name]),
        scope=analysis.name,
        levels=levels,
        present=(name,),
        dispensability=OVERALL_MEAN if group == _ALL else GROUP_MEAN,
    )


def _summary_table(
    analysis: Summary,
    columns: Columns,
    sizes: NDArray[np.int64],
    counts: dict[str, NDArray[np.int64]],
    sets: dict[tuple[str, int], RowSet],
) -> Sums[ResultTable]:
    """Compute the statistics of the numbers, and return the table with its small counts suppressed.

    Args:
        sizes: the total number of rows in each group.
        counts: the totals of ``_count_values`` for each variable.
        sets: the rows that may be described, by number and group.
    """
    options = columns.options
    by = analysis.by
    statistics = yield from _describe_numbers(columns, by, counts, sets)

    groups = _group_names(options, by, sizes)
    rows = [{"variable": "rows", **row} for row in _size_rows(groups, sizes)]
    is_mean_withheld = False
    for name, variable_counts in counts.items():
        if name in options.numbers:
            number_rows = _number_rows(name, variable_counts, sizes, groups, statistics)
            rows += number_rows
            if any("mean" not in row for row in number_rows):
                is_mean_withheld = True
        else:
            rows += _category_rows(name, variable_counts, sizes, groups, options=options, by=by)

    details: dict[str, Cell] = {"by": by}
    if is_mean_withheld:
        details["note"] = f"A mean is withheld if it, or its difference from others, covers under {MIN_ROWS} rows."
    return ResultTable(columns=_to_columns(rows, keys=_COLUMNS), details=details)


def _describe_numbers(
    columns: Columns, by: str | None, counts: dict[str, NDArray[np.int64]], sets: dict[tuple[str, int], RowSet]
) -> Sums[dict[tuple[str, int], _Row]]:
    """Return the statistics of each number and group in ``sets``."""
    group_of_row, _ = columns.groups(by)
    parts = {}
    for (name, group), row_set in sets.items():
        mask = columns.has_values([name])
        value_counts = counts[name][_WITH_VALUE]
        if group == _ALL:
            count = int(value_counts.sum())
        else:
            count = int(value_counts[group])
            mask = mask & (group_of_row == group)

        parts[name, group] = _describe(columns[name][mask], count, has_moments=not row_set.is_withheld)
    return together(parts)


def _number_rows(
    name: str,
    counts: NDArray[np.int64],
    sizes: NDArray[np.int64],
    groups: dict[int, str],
    statistics: dict[tuple[str, int], _Row],
) -> list[_Row]:
    """Return a number's row for each group."""
    present = np.array([counts[_WITH_VALUE]])
    shown, missing = _suppress(present, sizes, groups, is_transposed=False)
    shown_counts = shown[0]

    rows = []
    for group, group_name in groups.items():
        row: _Row = {"variable": name, "group": group_name, "count": shown_counts[group], "missing": missing[group]}
        row.update(statistics.get((name, group), {}))
        rows.append(row)
    return rows


def _category_rows(
    name: str,
    counts: NDArray[np.int64],
    sizes: NDArray[np.int64],
    groups: dict[int, str],
    *,
    options: Options,
    by: str | None,
) -> list[_Row]:
    """Return a category's row for each level and group. A percentage needs a shown count and a shown group size."""
    is_transposed = by is not None and name < by
    shown, missing = _suppress(counts, sizes, groups, is_transposed=is_transposed)

    rows = []
    for code, level in enumerate(options.levels(name)[: len(counts)]):
        for group, group_name in groups.items():
            count = shown[code][group]
            group_size = shown[_ALL][group]
            row: _Row = {
                "variable": name,
                "level": format_value(level),
                "group": group_name,
                "count": count,
                "missing": missing[group],
            }
            if isinstance(count, int) and isinstance(group_size, int):
                row["percent"] = 100 * count / group_size
            rows.append(row)
    return rows


def _to_columns(rows: list[_Row], keys: tuple[str, ...]) -> dict[str, list[Cell]]:
    """Return a column for each key. A row that lacks the key has None in that column."""
    columns = {}
    for key in keys:
        columns[key] = [row.get(key) for row in rows]
    return columns


def _group_names(options: Options, by: str | None, sizes: NDArray[np.int64]) -> dict[int, str]:
    """Return the groups' names by index: the overall group, each level of ``by``, and any rows without a level."""
    groups = {_ALL: "all"}
    if by is None:
        return groups

    names = options.labels(by)
    rows_without_level = sizes[-1]
    if rows_without_level:
        names.append(f"{by} missing")
    groups.update(enumerate(names))
    return groups


def _size_rows(groups: dict[int, str], sizes: NDArray[np.int64]) -> list[_Row]:
    """Return a row with each group's size, as it may be published."""
    subgroup_count = len(groups) - 1
    total = int(sizes.sum())
    shown = suppress_margin(sizes[:subgroup_count].tolist())
    shown.append(show_count(total))
    return [{"group": name, "count": shown[group]} for group, name in groups.items()]


def _count_values(columns: Columns, name: str, by: str | None) -> NDArray[np.int64]:
    """Count this site's rows, with a column for each group.

    The result has a row for each level of a category, or for each mask of a number's ``Columns.disclosure_masks``.
    """
    if name in columns.options.numbers:
        return np.array([columns.count(by, mask) for mask in columns.disclosure_masks(name)])

    codes, code_count = columns.groups(name)
    groups, group_count = columns.groups(by)
    cells = codes * group_count + groups
    counts = np.bincount(cells, minlength=code_count * group_count).reshape(-1, group_count)
    return counts[:-1]  # without the missing values


def _summable_groups(counts: NDArray[np.int64], groups: list[int]) -> list[int]:
    """Return the groups in which a number may be summed.

    No returned group has only a few rows, and neither has the rest outside of the returned subgroups. Zeros add nothing
    to a sum, and a sum of zeros and ones is a count. So the same rule holds for the rows with other values.
    """

    def has_few(group_counts: NDArray[np.int64]) -> bool:
        return any(is_few(count) for count in group_counts.tolist())

    def is_summable(group_counts: NDArray[np.int64]) -> bool:
        return bool(group_counts[_WITH_VALUE]) and not has_few(group_counts)

    total = counts.sum(axis=1)
    if not is_summable(total):
        return []

    summable = [group for group in groups if group != _ALL and is_summable(counts[:, group])]
    rest = total - counts[:, summable].sum(axis=1)
    while has_few(rest):
        dropped_group = summable.pop()
        rest += counts[:, dropped_group]
    return [_ALL, *summable]


def _suppress(
    present: NDArray[np.int64], sizes: NDArray[np.int64], groups: dict[int, str], *, is_transposed: bool
) -> tuple[list[list[Shown]], list[Shown]]:
    """Return the suppressed table of a variable's counts with its margins, and its row of missing values.

    ``is_transposed`` makes a summary of a by b hide the same cells as a summary of b by a.
    """
    missing = sizes - present.sum(axis=0)
    table = present
    if missing.any():
        table = np.vstack([present, missing])
    width = max(len(groups) - 1, 1)  # a column for each subgroup, or else one column for all rows
    table = table[:, :width]

    if is_transposed:
        transposed = suppress_table(table.T.tolist())
        shown = [list(row) for row in zip(*transposed, strict=True)]
    else:
        shown = suppress_table(table.tolist())

    if missing.any():
        return shown, shown[-2]  # the last row before the margin
    return shown, [0] * (width + 1)


def _describe(values: NDArray[np.float64], count: int, *, has_moments: bool) -> Sums[_Row]:
    """Return the quartiles of all sites' values and, with ``has_moments``, their mean and standard deviation.

    Quartiles are never withheld: they come from counts, so they can't be subtracted from another table's sums.
    """
    parts: dict[str, Sums[Sequence[float]]] = {}
    if has_moments:
        parts["moments"] = _moments(values, count)
    parts["quartiles"] = quartiles(values, count)
    results = yield from together(parts)

    row: _Row = {}
    if has_moments:
        row["mean"], row["sd"] = results["moments"]
    row["q1"], row["median"], row["q3"] = results["quartiles"]
    return row


def _moments(values: NDArray[np.float64], count: int) -> Sums[tuple[float, float]]:
    """Return the mean and the standard deviation, by the corrected two-pass algorithm."""
    (total,) = yield [values.sum()]
    mean = float(total) / count

    deviations = values - mean
    sum_of_deviations, sum_of_squares = yield [deviations.sum(), np.square(deviations).sum()]
    excess = float(sum_of_deviations)  # 0 except for rounding errors
    corrected_squares = float(sum_of_squares) - excess * excess / count
    variance = max(corrected_squares, 0) / (count - 1)
    return mean, math.sqrt(variance)
