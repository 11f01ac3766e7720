"""Kaplan-Meier curves as they are shown. Each step of a committed curve gives its events and its rows at risk."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.curve_points import Curve, Gaps, choose_points, count_gaps
from appliance.analysis.statistics.curve_steps import recover_counts, round_at_risk
from appliance.analysis.statistics.hidden_counts import HiddenCell, HiddenCounts, Value
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.statistics.methods import Summary, Survival, columns_by_key
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.rounding import decimals_for, round_to, with_note
from appliance.analysis.statistics.suppression import HIDDEN, SMALL
from appliance.analysis.statistics.survival import END_NOTE, tick_steps
from appliance.common.small_counts import MIN_ROWS

DECIMALS = "decimals"
"""The detail that only a table of merged curves has: the decimals of its survival and standard errors."""
MEDIANS = {"median": "survival", "median_lower": "lower", "median_upper": "upper"}
"""The further columns of merged curves. A curve's first row has the time at which each source reaches a half."""
_MIN_DECIMALS = 3
_EVENTS_PER_UNIT = 5
_TEST_DIGITS = 3
_Row = dict[str, Any]


def find_rare_events(table: ResultTable, analysis: Survival, options: Options) -> Iterator[HiddenCell]:
    """Yield a cell for each group with few events in all, if other tables use them, and no summary counts them."""
    others = [other for other in options.analyses if other.name != analysis.name]
    others = [other for other in others if analysis.event in options.used_columns(other)]
    if analysis.by is None or not others:
        return
    for other in others:
        is_summary = isinstance(other, Summary) and other.where == analysis.where
        if is_summary and columns_by_key(other).get("by") == analysis.by:
            return

    event = Value(analysis.event, label=options.labels(analysis.event)[1])
    for group, rows in _rows_by_group(table).items():
        if _has_few_events(rows):
            yield HiddenCell(value=event, group=Value(analysis.by, group), is_small=True)


def precedence(table: ResultTable, analysis: Survival) -> tuple[bool, ...]:
    """Return a key by which the tables that have most to lose choose their points first."""
    needs_merging = not all(_has_no_small_count(rows) for rows in _rows_by_group(table).values())
    return needs_merging, analysis.by is None, not analysis.times


def protect_curves(
    table: ResultTable, analysis: Survival, options: Options, hidden: HiddenCounts, earlier: Sequence[ResultTable]
) -> ResultTable:
    """Merge the steps of a table's curves, and round their figures, unless none of their counts is hidden.

    ``earlier`` has the protected tables of the same rows, time and event.
    """
    by = analysis.by
    curves = _rows_by_group(with_inference(table))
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

    ticks = _choose_ticks(analysis, max(curves.values(), key=len))
    grids = {group: _read_curve(rows, analysis, ticks, hides_events=hides_events) for group, rows in curves.items()}
    most_decimals = _choose_decimals(curves, hides_sizes=hides_sizes)
    ends, decimals = choose_points(grids, [_read_gaps(other) for other in earlier], most_decimals)

    shown_rows = []
    warnings = list(table.warnings)
    for group, rows in curves.items():
        merged = _merge(rows, grids[group], ends[group], decimals)
        if hides_sizes:
            merged[0]["at_risk"] = HIDDEN
        if not ends[group]:
            reason = "too few events" if _has_few_events(rows) else "its points would give a hidden count"
            warnings.append(f"No curve for {group}: {reason}.")
        shown_rows += merged

    columns = {name: [row.get(name) for row in shown_rows] for name in (*table.columns, *MEDIANS)}
    note = str(table.details.get("note") or "").removesuffix(END_NOTE)  # a merged curve may end earlier
    details = table.details | {DECIMALS: decimals, "note": note}
    table = replace(table, columns=columns, details=details, warnings=warnings)
    table = with_note(table, "Steps are merged and figures rounded to hide small counts.")
    if any(curve.ends_early for curve in grids.values()):
        table = with_note(table, "Curves end early to hide a number of events.")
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


def _read_curve(rows: list[_Row], analysis: Survival, ticks: list[int], *, hides_events: bool) -> Curve:
    counts = recover_counts(rows)
    last = len(counts.events) - 1
    ticks = [tick for tick in ticks if tick <= last]

    # If a curve ends because its rows run out, nobody knows how many of the last ones have an event.
    has_few_left = last < 0 or counts.entering[last] - counts.events[last] < 2 * MIN_ROWS
    runs_out = has_few_left and rows[-1]["time"] < analysis.until
    return Curve(
        times=[row["time"] for row in rows[: last + 1]],
        counts=counts,
        ticks=ticks,
        preferred=[*ticks, last] if analysis.times else [last, *ticks],
        ends_early=hides_events and not runs_out,
    )


def _read_gaps(table: ResultTable) -> Gaps:
    times = []
    for rows in _rows_by_group(table).values():
        times.append([row["time"] for row in rows[1:] if row["survival"] is not None])
    return count_gaps(times)


def _merge(rows: list[_Row], curve: Curve, ends: list[int], decimals: int) -> list[_Row]:
    """Return a curve's start, the end of each merged step, and the ticks between them, which have no estimate."""
    counts = curve.counts
    empty = dict.fromkeys(rows[0]) | {"group": rows[0]["group"]}
    start = empty | {"time": rows[0]["time"], "at_risk": rows[0]["at_risk"]}
    if not ends:
        return [start]

    ticks = [tick for tick in curve.ticks if tick <= ends[-1]]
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
    for name, source in MEDIANS.items():
        start[name] = next((row["time"] for row in rows if row[source] <= 0.5), None)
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
