"""Kaplan-Meier curves as they are shown. Each step of a committed curve gives its events and its rows at risk."""

import math
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.curve_steps import CurveCounts, choose_ends, recover_counts, round_at_risk
from appliance.analysis.statistics.hidden_counts import HiddenCell, HiddenCounts, Value
from appliance.analysis.statistics.methods import Summary, Survival, columns_by_key
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.rounding import decimals_for, round_to, with_note
from appliance.analysis.statistics.suppression import HIDDEN, SMALL
from appliance.analysis.statistics.survival import tick_steps
from appliance.common.small_counts import MIN_ROWS

DECIMALS = "decimals"
"""The detail that only a table of merged curves has: the decimals of its survival and standard errors."""
_MIN_DECIMALS = 3
_EVENTS_PER_UNIT = 5
_TEST_DIGITS = 3
_Row = dict[str, Any]


def find_rare_events(table: ResultTable, analysis: Survival, options: Options) -> Iterator[HiddenCell]:
    """Yield a cell for each group whose curve has few events in all, unless a summary counts the groups' events."""
    if analysis.by is None:
        return
    for other in options.analyses:
        is_summary = isinstance(other, Summary) and other.where == analysis.where
        if (
            is_summary
            and columns_by_key(other).get("by") == analysis.by
            and analysis.event in options.used_columns(other)
        ):
            return

    event = Value(analysis.event, label=options.labels(analysis.event)[1])
    for group, rows in _rows_by_group(table).items():
        if _has_few_events(rows):
            yield HiddenCell(value=event, group=Value(analysis.by, group), is_small=True)


def protect_curves(table: ResultTable, analysis: Survival, options: Options, hidden: HiddenCounts) -> ResultTable:
    """Merge the steps of a table's curves, and round their figures, unless none of their counts is hidden."""
    by = analysis.by
    curves = _rows_by_group(table)
    if not curves:  # all groups are withheld
        return table

    hides_events = hidden.has_values(analysis.event)
    hides_sizes = False
    if by is not None:
        hides_events |= hidden.has_values(analysis.event, by)
        hides_sizes = hidden.has_group_sizes(options.required_columns(analysis), by)

    if not hides_events and not hides_sizes and all(_has_no_small_count(rows) for rows in curves.values()):
        for rows in curves.values():
            rows[0] |= {"events": 0, "censored": 0}
        return table.with_records([row for rows in curves.values() for row in rows])

    counts = {group: recover_counts(rows) for group, rows in curves.items()}
    decimals = _choose_decimals(curves, hides_sizes=hides_sizes)
    ticks = _choose_ticks(analysis, max(curves.values(), key=len))

    shown_rows = []
    warnings = list(table.warnings)
    for group, rows in curves.items():
        merged = _merge(rows, counts[group], analysis, ticks=ticks, decimals=decimals, ends_early=hides_events)
        if hides_sizes:
            merged[0]["at_risk"] = HIDDEN
        if len(merged) == 1:
            warnings.append(f"No curve for {group}: too few events.")
        shown_rows += merged

    table = table.with_records(shown_rows)
    table = replace(table, details=table.details | {DECIMALS: decimals}, warnings=warnings)
    table = with_note(table, "To hide small counts, steps are merged, and figures and numbers at risk are rounded.")
    if hides_events:
        table = with_note(table, "Each curve lacks its last step, which would give a hidden number of events.")
    return _protect_log_rank(table, has_rare_events=any(_has_few_events(rows) for rows in curves.values()))


def _rows_by_group(table: ResultTable) -> dict[str, list[_Row]]:
    curves: dict[str, list[_Row]] = {}
    for row in table.records():
        curves.setdefault(row["group"], []).append(row)
    return curves


def _has_few_events(rows: list[_Row]) -> bool:
    if any(row["events"] != SMALL for row in rows):
        return False
    return int(recover_counts(rows).events.sum()) < MIN_ROWS


def _has_no_small_count(rows: list[_Row]) -> bool:
    """Return whether no row leaves a curve at time 0, and each later step shows its counts."""
    start, *steps = rows
    counts = [row[key] for row in steps for key in ("at_risk", "events", "censored")]
    if not steps or start["survival"] < 1 or not all(isinstance(count, int) for count in counts):
        return False

    entering = steps[0]["events"] / (1 - steps[0]["survival"])
    return bool(round(entering) == start["at_risk"])


def _choose_decimals(curves: dict[str, list[_Row]], *, hides_sizes: bool) -> int:
    """Return enough decimals to show a few events in the largest group; one less if they must not give its size."""
    largest = max(rows[0]["at_risk"] for rows in curves.values())
    decimals = max(_MIN_DECIMALS, len(str(largest // _EVENTS_PER_UNIT)))
    return decimals - 1 if hides_sizes else decimals


def _choose_ticks(analysis: Survival, rows: list[_Row]) -> list[int]:
    """Return the steps after time 0 at which the curves are printed: those that the study names, or regular ones."""
    steps = range(1, len(rows))
    if not analysis.times:
        spacing = tick_steps(len(steps))
        return [step for step in steps if step % spacing == 0]

    ticks = []
    for step in steps:
        if any(math.isclose(rows[step]["time"], time) for time in analysis.times):
            ticks.append(step)
    return ticks


def _merge(
    rows: list[_Row], counts: CurveCounts, analysis: Survival, *, ticks: list[int], decimals: int, ends_early: bool
) -> list[_Row]:
    """Return a curve's start, the end of each merged step, and the ticks between them, which have no estimate."""
    last = len(counts.events) - 1
    ticks = [tick for tick in ticks if tick <= last]
    preferred = [*ticks, last] if analysis.times else [last, *ticks]
    ends = choose_ends(counts, preferred, ticks, decimals)
    if ends_early:
        ends = ends[:-1]

    empty = dict.fromkeys(rows[0]) | {"group": rows[0]["group"]}
    start = empty | {"time": rows[0]["time"], "at_risk": rows[0]["at_risk"]}
    if not ends:
        return [start]

    ticks = [tick for tick in ticks if tick <= ends[-1]]
    shown = {step: empty | {"time": rows[step]["time"]} for step in sorted({*ticks, *ends})}
    rounded_at_risk = round_at_risk(counts.at_risk).tolist()
    for tick in ticks:
        shown[tick]["at_risk"] = rounded_at_risk[tick] or HIDDEN

    first = 0
    for end in ends:
        std_error = round_to(rows[end]["std_error"], decimals)
        shown[end]["events"] = int(counts.events[first : end + 1].sum())
        shown[end]["survival"] = round_to(rows[end]["survival"], decimals)
        shown[end]["std_error"] = max(std_error, 1 / 10**decimals)
        first = end + 1

    start |= {"survival": 1.0, "std_error": 0.0}
    return [start, *shown.values()]


def _protect_log_rank(table: ResultTable, *, has_rare_events: bool) -> ResultTable:
    """Round the statistic, which could confirm a guess of all counts. Withhold it if it gives a group's few events."""
    statistic = table.details.get("log_rank")
    if not isinstance(statistic, float):
        return table

    if has_rare_events:
        table = replace(table, details=table.details | {"log_rank": None, "log_rank_df": None})
        return with_note(table, "The log-rank test is withheld, because a group has too few events.")

    rounded = round_to(statistic, decimals_for(statistic, _TEST_DIGITS))
    return replace(table, details=table.details | {"log_rank": rounded})
