"""Kaplan-Meier curves with Greenwood's standard errors, and the log-rank test."""

import math
from collections.abc import Iterator
from functools import partial

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.share_comparison import compare_events
from appliance.analysis.interface import AnalysisError, Sums
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.conditions import format_value
from appliance.analysis.statistics.differencing import Plan, RowSet
from appliance.analysis.statistics.methods import Survival
from appliance.analysis.statistics.newton import SingularError, dot, invert, multiply
from appliance.analysis.statistics.shares import value_findings
from appliance.analysis.statistics.suppression import HIDDEN, MERGE, SMALL, Shown, show_count
from appliance.analysis.statistics.withholding import TOO_FEW_ROWS, GroupedPlan, Groups, repetition_warning
from appliance.analysis.versions import WITHHOLDING_VERSION
from appliance.common.small_counts import MIN_ROWS

_COLUMNS = ("group", "time", "at_risk", "events", "censored", "survival", "std_error")
END_NOTE = f" A curve ends where fewer than {MIN_ROWS} rows are at risk."
_MAX_TICK_INTERVALS = 6
_TOLERANCE = 1e-12
"""Keeps a time that is a multiple of the step in its own step: 2.1 / 0.3 is slightly more than 7."""


def plan_survival(analysis: Survival, columns: Columns) -> Sums[Plan]:
    by = analysis.by
    options = columns.options
    names = options.labels(by) if by else ["all"]
    local_sizes = columns.count(by)[: len(names)]  # without the group of missing values
    (sizes,) = yield [local_sizes]

    if sizes.sum() < MIN_ROWS:
        raise AnalysisError(f"fewer than {MIN_ROWS} complete rows are selected; check where, or add sites")

    family = ("curve", options.sources(analysis.time))
    sets = {}
    for code, name in enumerate(names):
        levels = ((by, code),) if by else ()
        if sizes[code] >= MIN_ROWS:
            sets[name] = [RowSet(columns=columns, families=(family,), scope=analysis.name, levels=levels)]
        elif options.version < WITHHOLDING_VERSION:
            remedy = "exclude this value with where" if options.version == 1 else MERGE
            raise AnalysisError(f"{name} has fewer than {MIN_ROWS} complete rows; {remedy}")

    findings: list[str] = []
    if by:
        findings += value_findings(columns, by, sizes)

    if not by or options.version < WITHHOLDING_VERSION:
        compute = partial(_survival_table, analysis, columns, names, sizes, findings)
        return Plan(sets=[row_set for (row_set,) in sets.values()], compute=compute, findings=findings)

    sizes_by_name: dict[str, int] = dict(zip(names, sizes.tolist(), strict=True))

    def is_remainder_safe(shown: list[str]) -> bool:
        return sum(size for name, size in sizes_by_name.items() if name not in shown) >= MIN_ROWS

    groups = Groups(sizes_by_name, sets, is_remainder_safe, reason=TOO_FEW_ROWS)
    compute = partial(_shown_curves, analysis, columns, groups, sizes, findings)
    rows_by_group = {name: columns.subset(columns[by] == code) for code, name in enumerate(names)}
    return GroupedPlan(
        sets=groups.summed_sets,
        compute=compute,
        findings=findings,
        groups=groups,
        by=by,
        rows=columns,
        rows_by_group=rows_by_group,
    )


def _shown_curves(
    analysis: Survival, columns: Columns, groups: Groups, sizes: NDArray[np.int64], findings: list[str]
) -> Sums[ResultTable]:
    """Return the table of curves without the withheld groups, none of whose rows enters a sum."""
    by = analysis.by or ""
    names = columns.options.labels(by)
    is_shown = np.array([name not in groups.reasons for name in names])
    shown_rows = columns.subset(is_shown[columns[by]])
    shown_sizes = np.where(is_shown, sizes, 0)
    table = yield from _survival_table(analysis, shown_rows, names, shown_sizes, findings)
    if not groups.reasons:
        return table

    warnings = [f"No curve for {name}: {groups.reasons[name]}." for name in names if name in groups.reasons]
    if table.details["log_rank"] is not None:
        warnings.append("The log-rank test compares only the groups that have a curve.")
    warnings.append(repetition_warning(by))
    return replace(table, rows=int(shown_sizes.sum()), warnings=warnings)


def _grid(analysis: Survival) -> list[float]:
    """Return the ends of the steps: 0, the multiples of the step, and the times that the study names."""
    ends = [min(step * analysis.step, analysis.until) for step in range(analysis.steps + 1)]
    if not analysis.times:
        return ends

    # Rounding merges a named time with a multiple of the step that differs from it only in the last bits.
    rounded = {float(f"{time:.15g}") for time in (*ends, *analysis.times)}
    return sorted(rounded)


def _survival_table(
    analysis: Survival, columns: Columns, names: list[str], sizes: NDArray[np.int64], findings: list[str]
) -> Sums[ResultTable]:
    """Return the curves of the groups in ``names``, whose total numbers of rows are ``sizes``. Adds to ``findings``."""
    grid = _grid(analysis)
    totals = yield _count_exits(analysis, columns, grid, group_count=len(names))
    exits_by_kind = totals[0]
    exits = exits_by_kind.sum(axis=2)
    at_risk = sizes[:, None] - exits.cumsum(axis=1) + exits  # at the start of each step

    findings.extend(_event_findings(analysis, columns, grid[-1], exits_by_kind.sum(axis=(0, 1)), int(sizes.sum())))

    if columns.options.version > 1:
        exits_at_end = totals[1]  # the rows that leave at exactly a step's end are still at risk then
        at_risk_at_end = at_risk - exits + exits_at_end
        shown_at_risk = []
        for counts in at_risk_at_end.tolist():
            shown_at_risk.append([show_count(count) for count in counts])
    else:
        shown_at_risk = _version_1_at_risk(at_risk, exits)

    rows = []
    for group, name in enumerate(names):
        curve = _curve(at_risk[group], exits_by_kind[group])
        for step, cells in enumerate(curve):
            rows.append((name, grid[step], shown_at_risk[group][step], *cells))
    table_columns = {}
    for index, key in enumerate(_COLUMNS):
        table_columns[key] = [row[index] for row in rows]

    event_label = columns.options.labels(analysis.event)[1]
    note = f"Event: {event_label}."
    if at_risk.min() < MIN_ROWS:
        note += END_NOTE

    details: dict[str, Cell] = {
        "time": analysis.time,
        "event": analysis.event,
        "by": analysis.by,
        "step": analysis.step,
        "note": note,
    }
    if analysis.by:
        details["log_rank"], details["log_rank_df"] = _log_rank(at_risk, events=exits_by_kind[:, :, 1])
    return ResultTable(columns=table_columns, details=details)


def _event_findings(analysis: Survival, columns: Columns, end: float, exits: NDArray[np.int64], rows: int) -> list[str]:
    """Compare this site's events up to the curves' end with the totals of the censored rows and the events."""
    is_observed = columns[analysis.time] * (1 - _TOLERANCE) <= end
    observed = columns.subset(is_observed)
    if findings := list(value_findings(observed, analysis.event, exits)):
        return findings

    # All rows count here, because at a site without events, none may leave before the end.
    events = int(observed[analysis.event].sum())
    other_events = int(exits[1]) - events
    own = [len(columns) - events, events]
    others = [rows - len(columns) - other_events, other_events]
    values = [format_value(level) for level in columns.options.levels(analysis.event)]
    return list(compare_events(analysis.event, values, own, others))


def _count_exits(analysis: Survival, columns: Columns, grid: list[float], group_count: int) -> list[NDArray[np.int64]]:
    """Count this site's rows that leave the risk set, by group and step.

    The first array has the shape (groups, steps, 2): the censored rows, and the events. After version 1, a second array
    of shape (groups, steps) counts the rows that leave at exactly the end of a step.
    """
    times = columns[analysis.time]
    groups, _ = columns.groups(analysis.by)
    steps = np.searchsorted(grid, times * (1 - _TOLERANCE))
    is_observed = steps < len(grid)

    cell_count = group_count * len(grid)
    cells = groups[is_observed] * len(grid) + steps[is_observed]
    event_codes = columns[analysis.event][is_observed]
    exits = np.bincount(cells * 2 + event_codes, minlength=2 * cell_count)
    arrays: list[NDArray[np.int64]] = [exits.reshape(group_count, len(grid), 2)]

    if columns.options.version > 1:
        step_ends = np.array(grid)[steps[is_observed]]
        is_at_end = times[is_observed] * (1 + _TOLERANCE) >= step_ends
        exits_at_end = np.bincount(cells[is_at_end], minlength=cell_count)
        arrays.append(exits_at_end.reshape(group_count, len(grid)))
    return arrays


def tick_steps(steps: int) -> int:
    """Return the steps between two numbers at risk: 1, 2 or 5 times a power of ten, for at most six intervals."""
    power_of_ten = 1
    while True:
        for factor in (1, 2, 5):
            spacing = factor * power_of_ten
            if _MAX_TICK_INTERVALS * spacing >= steps:
                return spacing
        power_of_ten *= 10


def _version_1_at_risk(at_risk: NDArray[np.int64], exits: NDArray[np.int64]) -> list[list[Shown]]:
    """Return the numbers of rows that are followed beyond each time, at a few times that differ by enough rows."""
    has_curve = (at_risk >= MIN_ROWS).any(axis=0)
    last_step = int(has_curve.sum()) - 1
    spacing = tick_steps(last_step)

    followed = at_risk - exits
    followed[:, 0] = at_risk[:, 0]  # time 0 shows all rows

    shown_by_group = []
    for counts in followed.tolist():
        shown = []
        last_shown = math.inf
        for step, count in enumerate(counts):
            is_tick = step % spacing == 0
            if is_tick and count <= last_shown - MIN_ROWS:
                shown.append(show_count(count))
                last_shown = count
            else:
                shown.append(HIDDEN)
        shown_by_group.append(shown)
    return shown_by_group


def _curve(at_risk: NDArray[np.int64], exits: NDArray[np.int64]) -> Iterator[tuple[Cell, ...]]:
    """Yield the events, the censored rows, the survival and its standard error for each step of one curve.

    The curve ends before only a few rows are at risk, so it does not show the longest time.
    """
    survival = 1.0
    greenwood = 0.0
    for count, (censored, events) in zip(at_risk.tolist(), exits.tolist(), strict=True):
        if count < MIN_ROWS:
            return

        survivors = count - events
        survival *= survivors / count
        if survivors > 0:
            greenwood += events / (count * survivors)
        std_error = survival * math.sqrt(greenwood)

        if min(events, censored) >= MIN_ROWS:
            yield events, censored, survival, std_error
        else:
            shown_events = SMALL if events < MIN_ROWS else HIDDEN
            shown_censored = SMALL if censored < MIN_ROWS else HIDDEN
            yield shown_events, shown_censored, survival, std_error


def _log_rank(at_risk: NDArray[np.int64], events: NDArray[np.int64]) -> tuple[float | None, int | None]:
    """Return the log-rank statistic and its degrees of freedom; both are None if the groups can't be compared.

    The arguments have the shape (groups, steps). A group that is not at risk at any event is left out.
    """
    total_events = events.sum(axis=0).astype(float)
    total_at_risk = np.maximum(at_risk.sum(axis=0), 1).astype(float)
    fractions = at_risk / total_at_risk
    weights = total_events * (total_at_risk - total_events) / np.maximum(total_at_risk - 1, 1)

    variances = [dot(fraction * (1 - fraction), weights) for fraction in fractions]
    informative_groups = [group for group, variance in enumerate(variances) if variance > 0]
    groups = informative_groups[:-1]  # the last group's excess of events follows from the other groups
    if not groups:
        return None, None

    expected_events = fractions * total_events
    excess = np.array([math.fsum(events[group] - expected_events[group]) for group in groups])
    covariance = np.empty((len(groups), len(groups)))
    for row, group in enumerate(groups):
        for column, other_group in enumerate(groups):
            kronecker_delta = 1 if group == other_group else 0
            covariance[row, column] = dot(fractions[group] * (kronecker_delta - fractions[other_group]), weights)

    try:
        precision = invert(covariance)
    except SingularError:
        return None, None
    statistic = dot(excess, multiply(precision, excess))
    return statistic, len(groups)
