"""Result tables as a reader sees them, for the terminal, the plots and the console.

A plug-in may name any method and return any columns. A table that does not suit its method is shown as it is.
"""

import contextlib
from collections.abc import Mapping, Sequence
from datetime import date, timedelta
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.analysis.display.charts import (
    LOWER_BOUND,
    NO_ESTIMATE,
    SURVIVAL,
    UPPER_BOUND,
    Curve,
    Forest,
    Survival,
    build_forest,
    build_survival,
    lacks_estimate,
)
from appliance.analysis.display.numbers import (
    ABSENT,
    format_cell,
    format_estimate,
    format_p,
    format_percent,
    format_spread,
)
from appliance.analysis.result import Cell, Layout, ResultTable, TermTest
from appliance.analysis.result_view import ResultView
from appliance.analysis.statistics.inference import CONCORDANCES
from appliance.analysis.statistics.model_tests import PROPORTIONAL_HAZARDS
from appliance.analysis.statistics.protected_curves import DECIMALS, MEDIANS
from appliance.analysis.statistics.subgroups import HETEROGENEITY

MAX_ROWS = 200
"""The number of rows that are shown of a plug-in's table."""
_ESTIMATE_NAMES = {"linear": "coefficient", "logistic": "odds ratio", "poisson": "rate ratio", "cox": "hazard ratio"}
_REGRESSION_COLUMNS = {"term", "estimate", "std_error", "lower", "upper", "p", "ratio", "ratio_lower", "ratio_upper"}
_GROUP_COLUMNS = {"group", "rows", "residual_df"}
_GROUP_SUFFIXES = {"subgroups", "sites"}
_SURVIVAL_COLUMNS = {"group", "time", "at_risk", "events", "censored", "survival", "std_error", "lower", "upper"}
_SUMMARY_COLUMNS = {"variable", "level", "group", "count", "missing", "percent", "mean", "sd", "q1", "median", "q3"}
_SETTINGS = {"outcome", "time", "event", "by", "by_site", "step", "exposure", "shown_terms"}
"""The details that repeat the study file."""
_INDENT = "  "

_Row = dict[str, Any]


class DisplayTable(Struct, frozen=True):
    """A table as text.

    Attributes:
        facts: the table's numbers of sites, rows and events.
        rows: the cells of each row. A row whose first cell begins with spaces belongs to the unindented row above it.
        notes: lines below the table.
        caption: the note that the plot shows too.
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
    return msgspec.json.encode(display_tables(result.tables, result.sites))


def display_tables(tables: Mapping[str, ResultTable], sites: Sequence[str]) -> list[DisplayTable]:
    """Format a result's tables. Estimates by subgroup or site end with the overall estimate of their regression."""
    shown = []
    for name, table in tables.items():
        regression, _, suffix = name.rpartition("-")
        overall = tables.get(regression) if suffix in _GROUP_SUFFIXES else None
        shown.append(display_table(name, table, sites, overall))
    return shown


def display_table(
    name: str, table: ResultTable, sites: Sequence[str], overall: ResultTable | None = None
) -> DisplayTable:
    """Format a table that has its intervals and p-values. ``overall`` is the fit of all groups' rows together."""
    shown = DisplayTable(
        name=name,
        title=_title(name, table),
        facts=_facts(table, sites),
        error=table.error,
        caption=format_cell(table.details.get("note") or ""),
        plot_title=_layout(table).title,
    )
    if table.error:
        return shown

    rows = table.records()
    columns = set(table.columns)
    if rows:
        with contextlib.suppress(ArithmeticError, LookupError, TypeError, ValueError):
            if table.method in _ESTIMATE_NAMES and columns.issubset(_REGRESSION_COLUMNS | _GROUP_COLUMNS):
                return _regression(shown, table, rows, overall)
            if table.method == "survival" and columns.issubset({*_SURVIVAL_COLUMNS, *MEDIANS}):
                return _survival(shown, table, rows)
            if table.method == "summary" and columns == _SUMMARY_COLUMNS:
                return _summary(shown, table, rows)

    return _plain(shown, table, rows)


def _plain(shown: DisplayTable, table: ResultTable, rows: list[_Row]) -> DisplayTable:
    """Return a table with its columns as they are, and at most ``MAX_ROWS`` rows."""
    is_count = table.method == "count"
    cells = []
    for row in rows[:MAX_ROWS]:
        texts = [format_cell(cell, digits=6) for cell in row.values()]
        if is_count:
            texts = [_label(table, text) for text in texts]
        cells.append(texts)

    notes = []
    if len(rows) > MAX_ROWS:
        notes.append(f"The first {MAX_ROWS} of {len(rows):,} rows; study result --out writes all.")
    omitted = _SETTINGS if is_count else set()
    notes += _notes(table, omitted)
    return replace(shown, headings=list(table.columns), rows=cells, notes=notes)


def _layout(table: ResultTable) -> Layout:
    return table.layout or Layout()


def _title(name: str, table: ResultTable) -> str:
    """Return a title that begins with the table's name. A built-in table's own title has the form "method: subject"."""
    method, _, subject = table.title.partition(": ")
    begins_with_method = method != "" and method in {name, table.method}
    name_stem, _, _ = name.partition("-")

    if not begins_with_method:
        parts = [name, table.title]
    elif method in {name, name_stem}:
        parts = [name, subject]
    else:
        parts = [f"{name} ({method})", subject]
    return ": ".join(part for part in parts if part)


def _facts(table: ResultTable, sites: Sequence[str]) -> str:
    """Return the table's numbers of sites, rows and events as one line."""
    facts = []
    site_count = len(sites) if sites else table.sites
    if site_count:
        noun = "site" if site_count == 1 else "sites"
        if table.sites is None or table.sites == site_count:
            facts.append(f"{site_count} {noun}")
        else:
            facts.append(f"{table.sites} of {site_count} {noun}")

    counts = {"rows": table.rows, "left out": table.rows_left_out, "events": table.details.get("events")}
    facts += [f"{format_cell(count)} {noun}" for noun, count in counts.items() if count is not None]
    if table.rows is None and not table.error:
        facts.append("rows not stated")
    return ", ".join(facts)


def _notes(table: ResultTable, omitted: set[str]) -> list[str]:
    """Return lines with the table's details, note and warnings. The details in ``omitted`` are shown elsewhere."""
    omitted = omitted | {"events"}  # ``_facts`` shows the number of events
    details = {key: value for key, value in table.details.items() if key not in omitted and value is not None}
    note = details.pop("note", "")
    values = [f"{key} = {format_cell(value, digits=6)}" for key, value in details.items()]

    lines = [", ".join(values), format_cell(note)]
    lines += [f"Warning: {text}" for text in table.warnings]
    return [line for line in lines if line]


def _label(table: ResultTable, cell: Cell) -> str:
    """Return the study's label for a column or a value; without a label, the cell as text."""
    text = format_cell(cell)
    return _layout(table).labels.get(text, text)


def _p_text(p: float | None) -> str:
    """Return a p-value in the form "p = 0.25" or "p < 0.001"."""
    text = format_p(p)
    if text.startswith(("<", ">")):
        return f"p {text[0]} {text[1:]}"
    return f"p = {text}"


def _describe_test(table: ResultTable, test: TermTest) -> str:
    text = f"chi-squared {format_cell(test.statistic)}, {test.df} df, {_p_text(test.p)}"
    if test.kind == HETEROGENEITY:
        fraction_by_chance = test.df / max(test.statistic, test.df)
        i_squared = 100 * (1 - fraction_by_chance)
        text += f", I\N{SUPERSCRIPT TWO} = {i_squared:.0f} %"

    capitalized_kind = test.kind[:1].upper() + test.kind[1:]
    name = f"{capitalized_kind} test"
    if test.kind == PROPORTIONAL_HAZARDS and "ph_time_transform" not in table.details:  # before the score test
        name += " (approximation)"
    return f"{name}, {_label(table, test.term)}: {text}"


def _regression(shown: DisplayTable, table: ResultTable, rows: list[_Row], overall: ResultTable | None) -> DisplayTable:
    """Return a regression's estimates, with their forest plot."""
    measure = _ESTIMATE_NAMES[table.method]
    if table.method == "poisson" and not table.details.get("exposure"):
        measure = "ratio of means"
    is_ratio = table.method != "linear"
    is_grouped = "group" in table.columns

    tests = table.tests
    label_columns = ["term"]
    headings = ["term"]
    subject = ""
    has_other_terms = False
    if is_grouped:  # the first term is the term of interest, and the other terms adjust it
        all_terms = list(dict.fromkeys(table.columns["term"]))
        shown_count = int(format_cell(table.details["shown_terms"]))
        terms = all_terms[:shown_count]
        has_other_terms = len(terms) < len(all_terms)
        rows = _group_rows(rows, terms, overall)
        tests = [test for test in tests if test.term in terms]
        if len(terms) > 1:
            label_columns = ["term", "group"]
        else:
            label_columns = ["group"]
            subject = _label(table, terms[0])
            headings = [subject]
            shown = replace(shown, title=f"{shown.title}; {measure} of {subject}")
        headings.append("rows")

    headings.append(measure)
    if not is_ratio:
        headings.append("std. error")
    headings += ["95 % interval", "p"]

    labelled_rows = []
    for row in rows:
        labels = [_label(table, row[column]) for column in label_columns]
        labelled_rows.append(row | {"term": ", ".join(labels)})
    cells = [_regression_cells(row, is_grouped=is_grouped, is_ratio=is_ratio) for row in labelled_rows]
    forest = build_forest(labelled_rows, measure, is_ratio=is_ratio)

    notes = [_describe_test(table, test) for test in tests]
    if forest is not None and is_grouped:
        forest = replace(forest, note="\n".join(notes), subject=subject)
    if has_other_terms:
        notes.append("The files of study result --out have the other terms too.")

    omitted = set(_SETTINGS)
    if "validation_note" in table.details:
        notes += _describe_validation(table)
        omitted.add("validation_note")
        omitted.update(key for key in table.details if key.startswith(CONCORDANCES))
    notes += _notes(table, omitted)
    return replace(shown, headings=headings, rows=cells, notes=notes, forest=forest)


def _describe_validation(table: ResultTable) -> list[str]:
    details = table.details
    measure = "C-index" if table.method == "cox" else "AUROC"
    lines = []
    for name, label in zip(CONCORDANCES, ("apparent", "each site left out"), strict=True):
        if name not in details:
            continue

        line = f"{measure}, {label}: {details[name]:.3f}"
        if f"{name}_lower" in details:
            lower = details[f"{name}_lower"]
            upper = details[f"{name}_upper"]
            line += f" (95 % interval {lower:.3f} to {upper:.3f})"
        lines.append(line)
    return [*lines, format_cell(details["validation_note"])]


def _group_rows(rows: list[_Row], terms: list[Cell], overall: ResultTable | None) -> list[_Row]:
    """Return for each of the terms the rows of its groups, and then its row of the overall fit, if there is one."""
    overall_rows = []
    if overall is not None and "lower" in overall.columns:
        added = {"group": "overall", "rows": overall.rows, "is_overall": True}
        overall_rows = [row | added for row in overall.records()]

    ordered = []
    for term in terms:
        ordered += [row for row in rows + overall_rows if row["term"] == term]
    return ordered


def _regression_cells(row: _Row, *, is_grouped: bool, is_ratio: bool) -> list[str]:
    if lacks_estimate(row):
        labels = [row["term"], ""] if is_grouped else [row["term"]]
        empty_cells = 2 if is_ratio else 3
        return [*labels, NO_ESTIMATE] + [""] * empty_cells

    estimate, interval = format_estimate(row["estimate"], row["lower"], row["upper"], is_ratio=is_ratio)
    std_error = format_cell(row["std_error"])

    cells = [row["term"]]
    if is_grouped:
        cells.append(format_cell(row.get("rows")))
    cells.append(estimate)
    if not is_ratio:
        cells.append(std_error)
    return [*cells, interval, format_p(row["p"])]


def _survival(shown: DisplayTable, table: ResultTable, rows: list[_Row]) -> DisplayTable:
    """Return each group's survival at the ticks of the time axis, with the chart of the curves."""
    details = table.details
    time_column = details.get("time") or "time"
    is_merged = DECIMALS in details
    chart = build_survival(
        rows,
        time=_label(table, time_column),
        step=details.get("step"),
        chosen=_layout(table).times,
        is_merged=is_merged,
    )
    labelled_curves = [replace(curve, group=_label(table, curve.group)) for curve in chart.curves]
    chart = replace(chart, curves=labelled_curves)

    headings = [chart.time, "at risk", "survival, %", "95 % interval"]
    percent_decimals = 0 if details.get(DECIMALS) == 2 else 1
    cells = []
    for curve in chart.curves:
        cells += _curve_cells(chart, curve, percent_decimals)

    if is_merged:
        starts = [row for row in rows if not row["time"]]
        pairs = zip(chart.curves, starts, strict=True)
        notes = [_describe_median(curve, start) for curve, start in pairs if curve.points]
        if any(survival == ABSENT for _, _, survival, _ in cells):
            notes.append(f"{ABSENT} marks an estimate that would give a hidden count.")
    else:
        notes = [_describe_median(curve, start=None) for curve in chart.curves]
    omitted = {*_SETTINGS, DECIMALS}
    p = details.get("log_rank_p")
    if isinstance(p, float):
        p_text = _p_text(p)
        statistic = format_cell(details["log_rank"])
        df = format_cell(details["log_rank_df"])
        notes.append(f"Log-rank test: chi-squared {statistic}, {df} df, {p_text}")
        omitted |= {"log_rank", "log_rank_df", "log_rank_p"}
        chart = replace(chart, test=f"log-rank {p_text}")

    if chart.note:
        notes.append(chart.note)
    notes += _notes(table, omitted)

    drawable_chart = chart if chart.is_drawable else None
    return replace(shown, headings=headings, rows=cells, notes=notes, survival=drawable_chart)


def _curve_cells(chart: Survival, curve: Curve, decimals: int) -> list[list[str]]:
    """Return a row with the curve's group, and then a row for each tick that the curve reaches."""
    cells = [[curve.group, "", "", ""]]
    if chart.is_merged and not curve.points:
        return [*cells, [_INDENT + "0", curve.at_risk[0], ABSENT, ""]]

    for (time, label), at_risk in zip(chart.ticks, curve.at_risk, strict=True):
        point = curve.at(time)
        if point is None:
            continue

        point_time, survival, lower, upper = point
        if chart.is_merged and point_time != time:  # the last point's value would be too high
            cells.append([_INDENT + label, at_risk, ABSENT, ""])
            continue

        interval = ""
        if survival < 1:
            interval = f"{format_percent(lower, decimals)} to {format_percent(upper, decimals)}"
        cells.append([_INDENT + label, at_risk, format_percent(survival, decimals), interval])
    return cells


def _describe_median(curve: Curve, start: _Row | None) -> str:
    """Describe a curve's median. A merged curve has too few points for that, so its ``start`` has the times."""
    if not curve.points:
        return f"No curve: {curve.group}"

    if start is None:
        median, lower, upper = (curve.median(column) for column in (SURVIVAL, LOWER_BOUND, UPPER_BOUND))
    else:
        median, lower, upper = ("" if start[name] is None else format_cell(start[name], digits=6) for name in MEDIANS)

    last_time = format_cell(curve.last_time, digits=6)
    median = median or f"not reached by {last_time}"
    upper = upper or ("not reached" if start else f"over {last_time}")  # a merged curve may end before its median

    text = f"Median survival, {curve.group}: {median}"
    if lower:
        text += f" (95 % interval {lower} to {upper})"
    return text


def _summary(shown: DisplayTable, table: ResultTable, rows: list[_Row]) -> DisplayTable:
    """Return a "Table 1": one column for each group."""
    groups = list(dict.fromkeys(row["group"] for row in rows))
    _require_full_grid(rows, group_count=len(groups))

    # A variable's first standard deviation is the overall value, which sets the decimals of all its groups.
    overall_sds: dict[Cell, float] = {}
    for row in rows:
        if row["sd"]:
            overall_sds.setdefault(row["variable"], row["sd"])

    sizes = {}
    rows_by_variable: dict[str, list[_Row]] = {}
    for row in rows:
        is_group_size = row["variable"] == "rows" and row["level"] is None
        if is_group_size and row["group"] not in sizes:
            sizes[row["group"]] = format_cell(row["count"])
        else:
            variable = format_cell(row["variable"])
            rows_by_variable.setdefault(variable, []).append(row)

    cells = []
    if sizes:
        cells.append(_summary_line("rows", sizes, groups))
    for variable, variable_rows in rows_by_variable.items():
        cells += _variable_lines(table, variable, rows=variable_rows, groups=groups, overall_sds=overall_sds)

    headings = ["variable"] + [_label(table, group) for group in groups]
    return replace(shown, headings=headings, rows=cells, notes=_notes(table, omitted=_SETTINGS))


def _require_full_grid(rows: list[_Row], group_count: int) -> None:
    """Raise ValueError if a summary's rows repeat a cell, or are too few for a cell in each line and group."""
    lines = {(row["variable"], row["level"]) for row in rows}
    # Only the groups' sizes lack a missing count, which tells them from a variable that is named "rows".
    cells = {(row["variable"], row["level"], row["missing"] is None, row["group"]) for row in rows}

    has_duplicates = len(cells) < len(rows)
    has_gaps = len(cells) < group_count * len(lines)
    if has_duplicates or has_gaps:
        raise ValueError("the rows do not fill each cell once")


def _variable_lines(
    table: ResultTable, variable: str, rows: list[_Row], groups: list[Cell], overall_sds: dict[Cell, float]
) -> list[list[str]]:
    """Return a variable's heading, a line for each level or statistic, and a line for any missing values."""
    texts_by_label: dict[str, dict[Cell, str]] = {}
    missing = {}
    for row in rows:
        if row["level"] is None:
            overall_sd = overall_sds.get(row["variable"], 0)
            cells = _number_cells(table, row, overall_sd)
        else:
            cells = _level_cells(table, row)
        for label, text in cells.items():
            texts = texts_by_label.setdefault(label, {})
            texts[row["group"]] = text
        missing[row["group"]] = format_cell(row["missing"])

    heading = _label(table, variable)
    is_category = "mean (SD)" not in texts_by_label
    if is_category:
        heading += ", n (%)"

    lines = [_summary_line(heading, texts={}, groups=groups)]
    for label, texts in texts_by_label.items():
        lines.append(_summary_line(_INDENT + label, texts, groups))
    if any(count != "0" for count in missing.values()):
        lines.append(_summary_line(_INDENT + "(missing)", missing, groups))
    return lines


def _summary_line(label: str, texts: dict[Cell, str], groups: list[Cell]) -> list[str]:
    return [label] + [texts.get(group, "") for group in groups]


def _level_cells(table: ResultTable, row: _Row) -> dict[str, str]:
    """Return the count and percentage of a category's level in one group, by the label of its line."""
    text = format_cell(row["count"])
    if row["percent"] is not None:
        percent = format_percent(row["percent"] / 100)
        text += f" ({percent})"

    level = format_cell(row["level"])
    name = f"{row['variable']}={level}"
    label = _label(table, name)
    if label == name:  # the study has no label for the level
        return {level: text}

    variable = _label(table, row["variable"])
    return {label.removeprefix(f"{variable}: "): text}


def _number_cells(table: ResultTable, row: _Row, overall_sd: float) -> dict[str, str]:
    """Return the mean and the median of a number in one group, by the labels of their lines."""
    has_mean = row["mean"] is not None
    has_median = row["median"] is not None
    is_date = has_median and row["variable"] in _layout(table).dates

    mean = format_cell(row["mean"])
    sd = format_cell(row["sd"])
    if has_mean and row["sd"]:
        mean, sd = format_spread(row["mean"], row["sd"], overall_sd)
    if has_mean and is_date:
        mean = _format_day(row["mean"])
        sd = f"{row['sd']:.0f} days"

    format_quartile = _format_day if is_date else format_cell
    q1 = format_quartile(row["q1"])
    median = format_quartile(row["median"])
    q3 = format_quartile(row["q3"])

    return {
        "mean (SD)": f"{mean} ({sd})" if has_mean else mean,
        "median [Q1, Q3]": f"{median} [{q1}, {q3}]" if has_median else median,
    }


def _format_day(days: float) -> str:
    return str(date(1970, 1, 1) + timedelta(days))
