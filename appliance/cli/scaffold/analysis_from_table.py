"""Drafts an analysis from one site's table: the built-in statistics, or the template of a plug-in."""

import dataclasses
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from appliance.cli.scaffold.columns import (
    MAX_LISTED_VALUES,
    MIN_VALUE_ROWS,
    Column,
    Kind,
    infer_column,
    sort_values,
    value_counts,
)
from appliance.cli.scaffold.draft import Draft, short_path
from appliance.cli.scaffold.from_code import render_plugin
from appliance.cli.scaffold.from_table import format_columns, group_column
from appliance.cli.scaffold.label import infer_label, order_event_values
from appliance.cli.scaffold.study_text import Target, comment, pair, render_analysis
from appliance.common.errors import OperatorError
from appliance.config.template import Value, format_value
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.table import Table
from appliance.tables.value_matching import normalize_value
from appliance.trainer.tabular.analysis_rows import DOUBTFUL_MARKERS

_MAX_COLUMNS = 40
"""The number of columns that are used if the user names none."""
_TIME_STEPS = 100
_BINARY = ["0", "1"]
_MANY_VALUES = "rare, long or many values"


@dataclass(frozen=True, slots=True)
class AnalysisChoices:
    """The user's choices. ``label`` is the outcome, or with ``time`` the event; no ``terms`` means all columns."""

    label: str | None = None
    time: str | None = None
    terms: Sequence[str] = ()
    classes: Sequence[str] = ()
    is_regression: bool | None = None


class _Columns:
    """Infers the columns of a table for an analysis, in which a category must list all of its values."""

    def __init__(self, data: Data) -> None:
        assert data.path is not None  # noqa: S101 - a table source always has a path
        self.table = Table(data.path, mapping=ColumnMapping(data))
        self.report = [("table", f"{short_path(data.path)}, {self.table.num_rows} rows")]
        self.warnings: list[str] = []

    def infer(self, file_name: str) -> Column:
        column = infer_column(self.table, file_name, self.table.mapping.study_name(file_name))
        if column.kind == Kind.NUMBER and np.isin(self.table.summary(file_name).values, (0, 1)).all():
            return dataclasses.replace(column, kind=Kind.CATEGORY, values=_BINARY, distinct=len(_BINARY))
        return column

    def warn_of_doubtful_values(self, categories: Mapping[str, Sequence[str]]) -> None:
        """Warn of values such as "None", which count as missing unless the study lists them."""
        for name, listed in categories.items():
            values, _ = self.table.categorical_column(name, listed)
            for value in sorted(DOUBTFUL_MARKERS.intersection(values).difference(map(normalize_value, listed))):
                self.warnings.append(
                    f"{name} has the value {value!r}, which is read as missing. If it is a category, add it to the "
                    f"values of {name} in the study."
                )

    def term(self, name: str) -> Column:
        """Return a column that the user has named, whatever its name suggests. Raises OperatorError."""
        file_name = self.table.file_name(name)
        column, summary = self.infer(file_name), self.table.summary(file_name)
        if _is_usable(column):
            return column
        if summary.minimum is not None and column.kind != Kind.CATEGORY:
            self.warnings.append(f"{column.name} is used as a number, although it looks different ({column.kind}).")
            return Column(column.name, Kind.NUMBER)
        counts = value_counts(self.table, file_name, as_text=summary.minimum is None)
        if column.kind not in {Kind.CATEGORY, Kind.CONSTANT} or len(counts) > MAX_LISTED_VALUES:
            reason = f"over {MAX_LISTED_VALUES} values" if column.kind == Kind.CATEGORY else column.kind
            raise OperatorError("; ".join([f"{column.name} can't be a term ({reason})", *self.table.warnings]))
        if rare := sort_values([value for value, count in counts.items() if count < MIN_VALUE_ROWS]):
            self.warnings.append(
                f"fewer than {MIN_VALUE_ROWS} rows here have {column.name} = {', '.join(rare)}. A rare value can "
                "identify a person, or be a typing error."
            )
        return Column(column.name, Kind.CATEGORY, len(counts), values=sort_values([*counts]))

    def outcome(self, name: str, choices: AnalysisChoices) -> Column:
        file_name = self.table.file_name(name)
        name = self.table.mapping.study_name(file_name)
        label = infer_label(self.table, file_name, name, choices.classes, is_regression=choices.is_regression)
        self.warnings += label.warnings
        if len(label.classes) == len(_BINARY):
            values = label.classes
            if choices.time and not choices.classes:
                values = order_event_values(name, values)
                if re.search("cens|alive|surviv", name.casefold()):
                    self.warnings.append(f"check that {name} = {values[1]} is the event; its name suggests otherwise.")
            text = f"{name} = {values[1]} (to reverse it: --class {values[1]} --class {values[0]})"
            self.report.append(("event" if choices.time else "outcome", text))
            return Column(name, Kind.CATEGORY, len(_BINARY), values=values)
        if choices.time:
            raise OperatorError(f"the event {name} must have two values, such as 0 for censored and 1 for an event")
        if label.classes:
            raise OperatorError(
                f"{name} has {len(label.classes)} classes, not two; if it is a number, use --regression"
            )
        self.report.append(("outcome", f"{name}, a number"))
        return Column(name, Kind.NUMBER)

    def time_grid(self, name: str) -> tuple[Column, dict[str, Value]]:
        """Return the time, and a grid for it. That follows from the rounded mean, so it reveals no single row."""
        file_name = self.table.file_name(name)
        column, summary = self.infer(file_name), self.table.summary(file_name)
        if summary.minimum is None or summary.minimum < 0 or not summary.mean or len(summary.values) < MIN_VALUE_ROWS:
            problem = f"the time {column.name} must be a duration of 0 or more, in {MIN_VALUE_ROWS} rows or more"
            raise OperatorError("; ".join([problem, *self.table.warnings]))
        if summary.is_days:
            self.warnings.append(f"{column.name} must be the duration of follow-up. A date gives a wrong result.")
        exponent = math.floor(math.log10(2 * summary.mean))
        until = next(limit for digit in (1, 2, 5, 10) if (limit := float(f"{digit}e{exponent}")) >= 2 * summary.mean)
        grid = {"step": float(f"{until / _TIME_STEPS:g}"), "until": until}
        return Column(column.name, Kind.NUMBER), {key: int(x) if x.is_integer() else x for key, x in grid.items()}

    def draft(self, text: str) -> Draft:
        return Draft(text, self.report, [*self.table.warnings, *self.warnings])


def _is_usable(column: Column) -> bool:
    return column.kind == Kind.NUMBER or (column.kind == Kind.CATEGORY and len(column.values) == column.distinct)


def draft_statistics(name: str, data: Data, choices: AnalysisChoices, target: Target) -> Draft:
    """Draft a summary table, and a regression or a survival analysis if there is a label. Raises OperatorError."""
    columns = _Columns(data)
    outcome = columns.outcome(choices.label, choices) if choices.label else None
    time, grid = columns.time_grid(choices.time) if choices.time else (None, {})
    terms = [*map(columns.term, choices.terms)]
    named = [column.name for column in (outcome, time, *terms) if column]
    if len(set(named)) < len(named):
        raise OperatorError(f"{max(named, key=named.count)} is given twice; name each column once")
    others = [each for each in map(columns.infer, columns.table.names) if each.name not in named]
    others += [Column(each, Kind.UNREADABLE) for each in columns.table.unreadable]
    by = terms[0].name if terms and terms[0].kind == Kind.CATEGORY else None
    left_out = [] if terms else [*_left_out(others)]
    if not (terms := terms or [*filter(_is_usable, others)][:_MAX_COLUMNS]) and not time:
        raise OperatorError("; ".join([f"{data.path} has no usable column; name one with --term", *left_out]))
    analyses = [*_analyses(outcome, time, [each.name for each in terms], by, grid)]
    used = [column for column in (*terms, time, outcome) if column]
    categories = {column.name: column.values for column in used if column.kind == Kind.CATEGORY}
    columns.warn_of_doubtful_values(categories)
    columns.report.append(
        ("analyses", ", ".join(str(each["method"]) for each, _ in analyses) + (f"; by {by}" * bool(by)))
    )
    if terms:
        hint = "" if choices.terms else " (to choose them, use --term)"
        columns.report.append(("terms" if outcome else "columns", format_columns(terms) + hint))
    columns.report += [("left out", each) for each in left_out]
    if group := group_column(others):
        columns.warnings.append(
            f"values of {group.name} repeat. Counts and standard errors treat each row as another person."
        )
    draft = columns.draft(render_analysis(name, _render_task(used, analyses, left_out), target))
    given = outcome.name if outcome and choices.classes else None
    draft.copied.update({key: values for key, values in categories.items() if values != _BINARY and key != given})
    return draft


def _left_out(columns: Sequence[Column]) -> Iterator[str]:
    for kind in Kind:
        if found := [column for column in columns if column.kind == kind and not _is_usable(column)]:
            yield f"{format_columns(found)} ({_MANY_VALUES if kind == Kind.CATEGORY else kind})"
    if overflow := [*filter(_is_usable, columns)][_MAX_COLUMNS:]:
        yield f"{format_columns(overflow)} (after the first {_MAX_COLUMNS} columns)"


def _analyses(
    outcome: Column | None, time: Column | None, terms: list[Value], by: str | None, grid: dict[str, Value]
) -> Iterator[tuple[dict[str, Value], str]]:
    """Yield each analysis with its comment."""
    grouping: dict[str, Value] = {"by": by} if by else {}
    yield {"method": "summary", **grouping}, "Counts, means and quartiles. by = a category divides them into groups."
    if outcome and time:
        survival: dict[str, Value] = {"time": time.name, "event": outcome.name}
        yield (
            {"method": "survival", **survival, **grouping, **grid},
            "Kaplan-Meier curves. Times are rounded up to step, and censored after until. Adjust both.",
        )
        if terms:
            yield {"method": "cox", **survival, "terms": terms}, "Cox regression, stratified by site."
    elif outcome:
        method = "logistic" if outcome.values else "linear"
        note = "Regression: linear, logistic, or poisson for counts. by_site = true gives each site its own intercept."
        yield {"method": method, "outcome": outcome.name, "terms": terms}, note


def _render_task(used: Sequence[Column], analyses: list[tuple[dict[str, Value], str]], left_out: list[str]) -> str:
    parts = [pair("name", "statistics"), "\n[task.options]\n"]
    if numbers := [column.name for column in used if column.kind == Kind.NUMBER]:
        parts += [comment("Move a column of numeric codes to the categories."), pair("numbers", [*numbers])]
        parts.append(pair("where", {numbers[0]: {"from": 0}}, "selects the rows of all analyses", is_active=False))
    parts += [comment(f"Left out: {each}") for each in left_out]
    if categories := [column for column in used if column.kind == Kind.CATEGORY]:
        note = "The first value is the reference. Add those of other sites: a value that is not listed is an error."
        parts += ["\n", comment(note), "[task.options.categories]\n"]
        parts += [pair(each.name, [0, 1] if each.values == _BINARY else [*each.values]) for each in categories]
    for analysis, note in analyses:
        parts += ["\n", comment(note), "[[task.options.analyses]]\n", *(pair(*each) for each in analysis.items())]
    return "".join(parts)


def draft_plugin(name: str, data: Data, code_dir: Path, target: Target) -> Draft:
    """Draft an analysis together with its code, for the table's first numeric column. Raises OperatorError."""
    columns = _Columns(data)
    numbers = (each for each in columns.table.names if columns.table.summary(each).minimum is not None)
    column = next((each for each in map(columns.infer, numbers) if each.kind != Kind.IDENTIFIER), None)
    if column is None:
        raise OperatorError(f"{data.path} has no numeric column, which the template needs")
    file, source, task = render_plugin(name, "analysis", code_dir)
    task += f"\n[task.options]\n{pair('column', column.name, 'your own settings, passed to analysis')}"
    columns.report.append(("code", f"{short_path(file)}: it computes the mean of {format_value(column.name)}"))
    draft = columns.draft(render_analysis(name, task, target))
    draft.code[file] = source
    return draft
