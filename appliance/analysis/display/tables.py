"""Result tables as a reader sees them, for the terminal, the plots and the console.

A plug-in may name any method and return any columns. A table that does not suit its method is shown as it is.
"""

import contextlib
from collections.abc import Sequence
from datetime import date, timedelta
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.analysis.display.charts import Forest, Survival, build_forest, build_survival
from appliance.analysis.display.numbers import format_cell, format_estimate, format_p, format_percent, format_spread
from appliance.analysis.result import Layout, ResultTable, TermTest
from appliance.analysis.result_view import ResultView
from appliance.analysis.statistics.subgroups import HETEROGENEITY

MAX_ROWS = 200
"""The number of rows that are shown of a plug-in's table."""
_ESTIMATE_NAMES = {"linear": "coefficient", "logistic": "odds ratio", "poisson": "rate ratio", "cox": "hazard ratio"}
_REGRESSION_COLUMNS = {"term", "estimate", "std_error", "lower", "upper", "p", "ratio", "ratio_lower", "ratio_upper"}
_GROUP_COLUMNS = {"group", "rows", "residual_df"}
_SURVIVAL_COLUMNS = {"group", "time", "at_risk", "events", "censored", "survival", "std_error", "lower", "upper"}
_SUMMARY_COLUMNS = {"variable", "level", "group", "count", "missing", "percent", "mean", "sd", "q1", "median", "q3"}
_SETTINGS = {"outcome", "time", "event", "by", "by_site", "step", "exposure", "shown_terms"}
"""The details that repeat the study file."""
_INDENT = "  "

_Row = dict[str, Any]


class DisplayTable(Struct, frozen=True):
    """A table as text.

    Attributes:
        facts: its numbers of sites, rows and events.
        rows: a first cell that begins with spaces belongs to the row above.
        notes: lines below the table.
        caption: the one among them that a plot needs too.
        plot_title: the study's title for the plot, which replaces the title, the facts and the caption.
    """

    name: str
    title: str
    facts: str
    headings: list[str] = []
    rows: list[list[str]] = []
    notes: list[str] = []
    error: str = ""
    survival: Survival | None = None
    forest: Forest | None = None
    caption: str = ""
    plot_title: str | None = None


def encode_display(result: ResultView) -> bytes:
    """Return the tables as a JSON array of ``DisplayTable``."""
    return msgspec.json.encode([display_table(name, table, result.sites) for name, table in result.tables.items()])


def display_table(name: str, table: ResultTable, sites: Sequence[str]) -> DisplayTable:
    """Format a table that has its intervals and p-values."""
    shown = DisplayTable(
        name,
        _title(name, table),
        _facts(table, sites),
        error=table.error,
        caption=format_cell(table.details.get("note") or ""),
        plot_title=(table.layout or Layout()).title,
    )
    if table.error:
        return shown
    rows = [dict(zip(table.columns, cells, strict=True)) for cells in zip(*table.columns.values(), strict=True)]
    with contextlib.suppress(ArithmeticError, LookupError, TypeError, ValueError):
        if table.method in _ESTIMATE_NAMES and rows and table.columns.keys() <= _REGRESSION_COLUMNS | _GROUP_COLUMNS:
            return _regression(shown, table, rows)
        if table.method == "survival" and rows and table.columns.keys() <= _SURVIVAL_COLUMNS:
            return _survival(shown, table, rows)
        if table.method == "summary" and rows and table.columns.keys() == _SUMMARY_COLUMNS:
            return _summary(shown, table, rows)
    cells = [[format_cell(cell, digits=6) for cell in row.values()] for row in rows[:MAX_ROWS]]
    if table.method == "count":
        cells = [[_label(table, cell) for cell in row] for row in cells]
    cut = [f"The first {MAX_ROWS} of {len(rows):,} rows; study result --out writes all."] * (len(rows) > MAX_ROWS)
    notes = [*cut, *_notes(table, _SETTINGS if table.method == "count" else set())]
    return replace(shown, headings=list(table.columns), rows=cells, notes=notes)


def _title(name: str, table: ResultTable) -> str:
    """Return a title that begins with the table's name. That of a built-in table begins with its method."""
    method, _, subject = table.title.partition(": ")
    if not method or method not in {name, table.method}:
        return ": ".join(filter(None, (name, table.title)))
    label = name if name.partition("-")[0] == method or name == method else f"{name} ({method})"
    return ": ".join(filter(None, (label, subject)))


def _facts(table: ResultTable, sites: Sequence[str]) -> str:
    counts = {"rows": table.rows, "left out": table.rows_left_out, "events": table.details.get("events")}
    facts = [f"{format_cell(count)} {noun}" for noun, count in counts.items() if count is not None]
    facts += ["rows not stated"] * (table.rows is None and not table.error)
    size = len(sites) or table.sites or 0
    part = f"{table.sites} of " * (table.sites not in {None, size})
    return ", ".join([f"{part}{size} site{'s' * (size != 1)}"] * bool(size) + facts)


def _notes(table: ResultTable, shown: set[str]) -> list[str]:
    """Return the details that are not ``shown`` elsewhere."""
    details = {
        key: value for key, value in table.details.items() if key not in {*shown, "events"} and value is not None
    }
    note = format_cell(details.pop("note", ""))
    values = ", ".join(f"{key} = {format_cell(value, digits=6)}" for key, value in details.items())
    return [line for line in (values, note, *(f"Warning: {text}" for text in table.warnings)) if line]


def _label(table: ResultTable, cell: Any) -> str:
    return (table.layout or Layout()).labels.get(format_cell(cell), format_cell(cell))


def _p_text(p: float | None) -> str:
    text = format_p(p)
    return f"p {text[0]} {text[1:]}" if text[0] in "<>" else f"p = {text}"


def _describe_test(table: ResultTable, test: TermTest) -> str:
    text = f"chi-squared {format_cell(test.statistic)}, {test.df} df, {_p_text(test.p)}"
    if test.kind == HETEROGENEITY:
        text += f", I\N{SUPERSCRIPT TWO} = {100 * (1 - test.df / max(test.statistic, test.df)):.0f} %"
    return f"{test.kind[:1].upper()}{test.kind[1:]} test, {_label(table, test.term)}: {text}"


def _regression(shown: DisplayTable, table: ResultTable, rows: list[_Row]) -> DisplayTable:
    name, is_ratio = _ESTIMATE_NAMES[table.method], table.method != "linear"
    if table.method == "poisson" and not table.details.get("exposure"):
        name = "ratio of means"
    is_grouped, tests, cells, keys, heading = "group" in table.columns, table.tests, [], ["term"], "term"
    if is_grouped:  # the first term is the one of interest, and the others adjust it
        terms = [*dict.fromkeys(table.columns["term"])][: int(format_cell(table.details["shown_terms"]))]
        rows, tests = [row for row in rows if row["term"] in terms], [test for test in tests if test.term in terms]
        keys, heading = (["term", "group"], heading) if terms[1:] else (["group"], _label(table, terms[0]))
    names = [", ".join(_label(table, row[key]) for key in keys) for row in rows]
    for term, row in zip(names, rows, strict=True):
        estimate, interval = format_estimate(row["estimate"], row["lower"], row["upper"], is_ratio=is_ratio)
        size, error = [format_cell(row.get("rows"))] * is_grouped, [format_cell(row["std_error"])] * (not is_ratio)
        cells.append([term, *size, estimate, *error, interval, format_p(row["p"])])
    headings = [heading, *["rows"] * is_grouped, name, *["std. error"] * (not is_ratio), "95 % interval", "p"]
    forest = build_forest(
        [row | {"term": term} for term, row in zip(names, rows, strict=True)], name, is_ratio=is_ratio
    )
    notes = [_describe_test(table, test) for test in tests]
    forest = forest and replace(forest, note="\n".join(notes) * is_grouped)
    notes += ["The files of study result --out have the other terms too."] * (len(rows) < len(table.columns["term"]))
    return replace(shown, headings=headings, rows=cells, notes=notes + _notes(table, _SETTINGS), forest=forest)


def _survival(shown: DisplayTable, table: ResultTable, rows: list[_Row]) -> DisplayTable:
    details, times = table.details, (table.layout or Layout()).times
    chart = build_survival(rows, _label(table, details.get("time") or "time"), details.get("step"), times)
    chart = replace(chart, curves=[replace(curve, group=_label(table, curve.group)) for curve in chart.curves])
    cells, notes = [], []
    for curve in chart.curves:
        cells.append([curve.group, "", "", ""])
        for (time, label), at_risk in zip(chart.ticks, curve.at_risk, strict=True):
            if point := curve.at(time):
                estimate, lower, upper = map(format_percent, point[1:])
                cells.append([_INDENT + label, at_risk, estimate, f"{lower} to {upper}" if point[1] < 1 else ""])
        median, lower, upper = (curve.median(index) for index in (1, 2, 3))
        upper = upper or (f"over {format_cell(curve.points[-1][0], digits=6)}" if lower else "")
        interval = f" (95 % interval {lower} to {upper})" if lower else ""
        if curve.points and not median:
            median = f"not reached by {format_cell(curve.points[-1][0], digits=6)}"
        notes.append(
            f"Median survival, {curve.group}: {median}{interval}" if curve.points else f"No curve: {curve.group}"
        )
    test = ""
    if isinstance(p := details.get("log_rank_p"), float):
        test = _p_text(p)
        statistic, df = format_cell(details["log_rank"]), format_cell(details["log_rank_df"])
        notes.append(f"Log-rank test: chi-squared {statistic}, {df} df, {test}")
    notes += [chart.note] * bool(chart.note)
    notes += _notes(table, _SETTINGS | ({"log_rank", "log_rank_df", "log_rank_p"} if test else set()))
    headings = [chart.time, "at risk", "survival, %", "95 % interval"]
    chart = replace(chart, test=test and f"log-rank {test}")
    return replace(shown, headings=headings, rows=cells, notes=notes, survival=chart if chart.is_drawable else None)


def _summary(shown: DisplayTable, table: ResultTable, rows: list[_Row]) -> DisplayTable:
    """Return a "Table 1": one column for each group."""
    groups = list(dict.fromkeys(row["group"] for row in rows))
    keys = {(row["variable"], row["level"], row["missing"] is None, row["group"]) for row in rows}
    if not len(rows) == len(keys) >= len(groups) * len({key[:2] for key in keys}):
        raise ValueError("the rows do not fill each cell once")
    variables: dict[str, dict[tuple[str, bool], dict[object, str]]] = {}
    sizes, first_sds = {}, {row["variable"]: row["sd"] for row in reversed(rows) if row["sd"]}
    for row in rows:
        if row["variable"] == "rows" and row["level"] is None and row["group"] not in sizes:
            sizes[row["group"]] = format_cell(row["count"])
            continue
        lines = variables.setdefault(format_cell(row["variable"]), {})
        for label, text in _summary_cells(table, row, first_sds.get(row["variable"], 0)).items():
            lines.setdefault((label, False), {})[row["group"]] = text
        lines.setdefault(("(missing)", True), {})[row["group"]] = format_cell(row["missing"])
    cells = [["rows", *(sizes.get(group, "") for group in groups)]] * bool(sizes)
    for variable, lines in variables.items():
        is_number = ("mean (SD)", False) in lines
        cells.append([_label(table, variable) + ", n (%)" * (not is_number), *[""] * len(groups)])
        for (label, is_missing), texts in sorted(lines.items(), key=lambda line: line[0][1]):
            if not is_missing or set(texts.values()) != {"0"}:
                cells.append([_INDENT + label, *(texts.get(group, "") for group in groups)])
    return replace(
        shown,
        headings=["variable", *(_label(table, each) for each in groups)],
        rows=cells,
        notes=_notes(table, _SETTINGS),
    )


def _summary_cells(table: ResultTable, row: _Row, overall_sd: float) -> dict[str, str]:
    if row["level"] is not None:
        percent = "" if row["percent"] is None else f" ({format_percent(row['percent'] / 100)})"
        level, variable = format_cell(row["level"]), _label(table, row["variable"])
        label = _label(table, name := f"{row['variable']}={level}")
        return {level if label == name else label.removeprefix(f"{variable}: "): format_cell(row["count"]) + percent}
    mean, sd, q1, median, q3 = (format_cell(row[key]) for key in ("mean", "sd", "q1", "median", "q3"))
    if row["mean"] is not None and row["sd"]:
        mean, sd = format_spread(row["mean"], row["sd"], overall_sd)
    if row["median"] is not None and row["variable"] in (table.layout or Layout()).dates:
        q1, median, q3 = (_format_day(row[key]) for key in ("q1", "median", "q3"))
        if row["mean"] is not None:
            mean, sd = _format_day(row["mean"]), f"{row['sd']:.0f} days"
    return {
        "mean (SD)": mean if row["mean"] is None else f"{mean} ({sd})",
        "median [Q1, Q3]": median if row["median"] is None else f"{median} [{q1}, {q3}]",
    }


def _format_day(days: float) -> str:
    return str(date(1970, 1, 1) + timedelta(days))
