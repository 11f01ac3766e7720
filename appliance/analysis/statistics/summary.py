"""Counts of rows, and the summary table ("Table 1")."""

import math
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums, together
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.conditions import format_value
from appliance.analysis.statistics.differencing import Plan, RowSet, column_families
from appliance.analysis.statistics.methods import Count, Summary
from appliance.analysis.statistics.options import MIN_ROWS, Options
from appliance.analysis.statistics.quartiles import quartiles
from appliance.analysis.statistics.suppression import Shown, is_few, show_count, suppress_margin, suppress_table

_STATISTICS = ("mean", "sd", "q1", "median", "q3")
_COLUMNS = ("variable", "level", "group", "count", "missing", "percent", *_STATISTICS)
_ALL = -1
"""The index of the overall group: margins come last in a suppressed table."""
_Row = dict[str, Cell]


def plan_count(analysis: Count, columns: Columns) -> Sums[Plan]:
    (sizes,) = yield [columns.count(analysis.by)]

    def compute() -> Sums[ResultTable]:
        yield from ()
        rows = _size_rows(_group_names(columns.options, analysis.by, sizes), sizes)
        return ResultTable({key: [row[key] for row in rows] for key in ("group", "count")}, details={"by": analysis.by})

    return Plan([], compute)


def plan_summary(analysis: Summary, columns: Columns) -> Sums[Plan]:
    options, by, variables = columns.options, analysis.by, columns.options.variables(analysis)
    sizes, *totals = yield [columns.count(by), *(_count_values(columns, name, by) for name in variables)]
    if sizes.sum() < MIN_ROWS:
        raise AnalysisError(f"fewer than {MIN_ROWS} rows are selected; check where, or add sites")
    counts, groups = dict(zip(variables, totals, strict=True)), [*_group_names(options, by, sizes)]
    sets = {
        (name, group): RowSet(
            columns,
            column_families(columns, [name]),
            analysis.name,
            ((by, group),) if by and group != _ALL else (),
            (name,),
            dispensability=1 if group == _ALL else 2,
        )
        for name in variables
        if name in options.numbers
        for group in _summable_groups(counts[name], groups)
    }
    return Plan([*sets.values()], partial(_summary_table, analysis, columns, sizes, counts, sets))


def _summary_table(
    analysis: Summary,
    columns: Columns,
    sizes: NDArray[np.int64],
    counts: dict[str, NDArray[np.int64]],
    sets: dict[tuple[str, int], RowSet],
) -> Sums[ResultTable]:
    options, by = columns.options, analysis.by
    groups, codes = _group_names(options, by, sizes), columns.groups(by)[0]
    described = yield from together(
        {
            (name, group): _describe(
                columns[name][columns.has_values([name]) & ((codes == group) | (group == _ALL))],
                int(counts[name][0].sum() if group == _ALL else counts[name][0, group]),
                has_moments=not each.is_withheld,
            )
            for (name, group), each in sets.items()
        }
    )
    rows = [{"variable": "rows", **row} for row in _size_rows(groups, sizes)]
    for name, own in counts.items():
        is_number = name in options.numbers
        present = own[:1] if is_number else own
        shown, missing = _suppress(
            present, sizes, len(groups) - 1 or 1, is_transposed=not is_number and name < (by or "")
        )
        for index, level in enumerate([None] if is_number else map(format_value, options.levels(name))):
            for group, group_name in groups.items():
                count = shown[index][group]
                row: _Row = {"variable": name, "level": level, "group": group_name, "count": count}
                if not is_number and isinstance(count, int) and isinstance(size := shown[-1][group], int):
                    row["percent"] = 100 * count / size
                rows.append(row | {"missing": missing[group]} | described.get((name, group), {}))
    details: dict[str, Cell] = {"by": by}
    if any(row["variable"] in options.numbers and "mean" not in row for row in rows[len(groups) :]):
        details["note"] = f"A mean is withheld if it, or its difference from others, covers under {MIN_ROWS} rows."
    return ResultTable({key: [row.get(key) for row in rows] for key in _COLUMNS}, details=details)


def _group_names(options: Options, by: str | None, sizes: NDArray[np.int64]) -> dict[int, str]:
    names = [] if by is None else options.labels(by) + ([f"{by} missing"] if sizes[-1] else [])
    return {_ALL: "all"} | dict(enumerate(names))


def _size_rows(groups: dict[int, str], sizes: NDArray[np.int64]) -> list[_Row]:
    shown = [*suppress_margin(sizes[: len(groups) - 1].tolist()), show_count(int(sizes.sum()))]
    return [{"group": name, "count": shown[group]} for group, name in groups.items()]


def _count_values(columns: Columns, name: str, by: str | None) -> NDArray[np.int64]:
    """Count, in each group, the rows of each level. For a number: with a value, with another than 0, and than 1."""
    values = columns[name]
    if name in columns.options.numbers:
        return np.array([columns.count(by, mask) for mask in columns.telling_rows(name)])
    groups, size = columns.groups(by)
    return np.bincount(values * size + groups, minlength=columns.groups(name)[1] * size).reshape(-1, size)[:-1]


def _summable_groups(counts: NDArray[np.int64], groups: list[int]) -> list[int]:
    """Return the groups in which a number may be summed: neither they nor all other rows together are a few rows.

    Zeros add nothing to a sum, and a sum of zeros and ones is a count. So the rows with other values are counted too.
    """

    def has_few(cell: NDArray[np.int64]) -> bool:
        return any(map(is_few, cell.tolist()))

    total = counts.sum(axis=1)
    if not total[0] or has_few(total):
        return []
    summable = [group for group in groups if group != _ALL and counts[0, group] and not has_few(counts[:, group])]
    while has_few(total - counts[:, summable].sum(axis=1)):
        summable.pop()
    return [_ALL, *summable]


def _suppress(
    present: NDArray[np.int64], sizes: NDArray[np.int64], groups: int, *, is_transposed: bool
) -> tuple[list[list[Shown]], list[Shown]]:
    """Return the table of a variable's counts with its margins, and its row of missing values.

    ``is_transposed`` makes a summary of a by b hide the same cells as one of b by a.
    """
    missing = sizes - present.sum(axis=0)
    table = (np.vstack([present, missing]) if missing.any() else present)[:, :groups]
    shown = suppress_table((table.T if is_transposed else table).tolist())
    if is_transposed:
        shown = [list(row) for row in zip(*shown, strict=True)]
    return shown, shown[-2] if missing.any() else [0] * (groups + 1)


def _describe(values: NDArray[np.float64], count: int, *, has_moments: bool) -> Sums[_Row]:
    """Quartiles come from counts, so they can't be subtracted from another table's sums."""
    parts: dict[str, Sums[Any]] = {"moments": _moments(values, count)} if has_moments else {}
    results = yield from together(parts | {"quartiles": quartiles(values, count)})
    found = [each for part in results.values() for each in part]
    return dict(zip(_STATISTICS[-len(found) :], found, strict=True))


def _moments(values: NDArray[np.float64], count: int) -> Sums[tuple[float, float]]:
    """Return the mean and the standard deviation, by the corrected two-pass algorithm."""
    (total,) = yield [values.sum()]
    deviations = values - (mean := float(total) / count)
    excess, squares = map(float, (yield [deviations.sum(), np.square(deviations).sum()]))
    return mean, math.sqrt(max(squares - excess * excess / count, 0) / (count - 1))
