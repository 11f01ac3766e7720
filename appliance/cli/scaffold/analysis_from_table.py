"""Drafts an analysis from one site's table: the built-in statistics, or the template of a plug-in."""

import dataclasses
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from appliance.analysis.statistics.option_parsing import MAX_VALUES
from appliance.cli.jobs.job import Ask, Caller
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
from appliance.cli.scaffold.draft_job import DraftJob
from appliance.cli.scaffold.from_code import render_plugin
from appliance.cli.scaffold.from_table import format_columns, group_column
from appliance.cli.scaffold.label import find_positive, infer_label
from appliance.cli.scaffold.questions import ask_categories, ask_event, find_event, find_value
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
    """The user's choices. ``label`` is the outcome, or with ``time`` the event; no ``terms`` means all columns.

    Attributes:
        event: the label's value that is the event.
        references: each as ``COLUMN=VALUE``.
        as_categories, as_numbers: columns of numbers, by how to model them.
    """

    label: str | None = None
    classes: Sequence[str] = ()
    is_regression: bool | None = None
    time: str | None = None
    terms: Sequence[str] = ()
    event: str | None = None
    references: Sequence[str] = ()
    as_categories: Sequence[str] = ()
    as_numbers: Sequence[str] = ()


class StatisticsDraftJob(DraftJob, frozen=True):
    """``asks``: whether to ask for what is ambiguous, instead of failing."""

    choices: AnalysisChoices
    asks: bool

    def run(self, caller: Caller) -> Draft:
        ask = caller.ask if self.asks else None
        return draft_statistics(self.name, self.datasets[0], self.choices, self.target, ask)


class PluginDraftJob(DraftJob, frozen=True):
    code_dir: Path

    def template_files(self) -> dict[Path, str]:
        file, source, _ = render_plugin(self.name, "analysis", self.code_dir)
        return {file: source}

    def run(self, _: Caller) -> Draft:
        return draft_plugin(self.name, self.datasets[0], self.code_dir, self.target)


class _Columns:
    """Infers the columns of a table for an analysis, in which a category must list all of its values."""

    def __init__(self, data: Data, target: Target, ask: Ask | None = None) -> None:
        self._ask = ask
        assert data.path is not None  # noqa: S101 - a table source always has a path
        self.table = Table(data.path, mapping=ColumnMapping(data).with_rules(is_legacy=not target.has_protocol_3))
        self.report = [("table", f"{short_path(data.path)}, {self.table.num_rows} rows")]
        self.warnings: list[str] = []
        self.derived: dict[str, Value] = {}

    def infer(self, file_name: str) -> Column:
        column = infer_column(self.table, file_name, self.table.mapping.study_name(file_name))
        if column.kind == Kind.NUMBER and np.isin(self.table.summary(file_name).values, (0, 1)).all():
            return dataclasses.replace(column, kind=Kind.CATEGORY, values=_BINARY, distinct=len(_BINARY))
        return column

    def warn_of_doubtful_values(self, categories: Mapping[str, Sequence[str]]) -> None:
        """Warn of values such as "None", which count as missing unless the study lists them."""
        for name, listed in categories.items():
            values, _ = self.table.categorical_column(name, listed)
            self.warnings += [f"{name} {text} in the study." for text in self.table.merged_spellings(name, listed)]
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
        return self._category(column, counts)

    def _category(self, column: Column, counts: Counter[str]) -> Column:
        if rare := sort_values([value for value, count in counts.items() if count < MIN_VALUE_ROWS]):
            self.warnings.append(
                f"fewer than {MIN_VALUE_ROWS} rows here have {column.name} = {', '.join(rare)}. A rare value can "
                "identify a person, or be a typing error."
            )
        return Column(column.name, Kind.CATEGORY, len(counts), values=sort_values([*counts]))

    def settle_codes(self, terms: Sequence[Column], choices: AnalysisChoices) -> list[Column]:
        """Make categories of the numbers that are codes. Two values give the same model either way."""
        known = {column.name: column for column in terms}
        categories, numbers = ({*map(self._study_name, each)} for each in (choices.as_categories, choices.as_numbers))
        for name in sorted((categories | numbers) - known.keys() | categories & numbers):
            raise OperatorError(f"--category and --number: {name} must be a term, and can have only one of them")
        categories |= {self._study_name(each.partition("=")[0]) for each in choices.references} & known.keys() - numbers
        few = {name: self._codes(name) for name, each in known.items() if each.kind == Kind.NUMBER}
        few = {name: counts for name, counts in few.items() if counts and name not in categories | numbers}
        # Without a regression, no estimate depends on it, and a rare value is not copied without need.
        common = {name for name, counts in few.items() if min(counts.values()) >= MIN_VALUE_ROWS}
        clear = {name for name in common if len(few[name]) == len(_BINARY) or not choices.label}
        categories |= clear.union(ask_categories([x for x in few if x not in clear and choices.label], self._ask))
        for name in sorted(categories):
            if len(counts := value_counts(self.table, self.table.file_name(name))) > MAX_VALUES:
                raise OperatorError(f"--category: {name} has over {MAX_VALUES} values")
            known[name] = self._category(known[name], counts) if known[name].kind == Kind.NUMBER else known[name]
        for name in sorted(numbers):
            if self.table.summary(self.table.file_name(name)).minimum is None:
                raise OperatorError("; ".join([f"--number: {name} does not hold numbers", *self.table.warnings]))
            known[name] = Column(name, Kind.NUMBER)
        return [*known.values()]

    def _study_name(self, name: str) -> str:
        return self.table.mapping.study_name(self.table.file_name(name))

    def _codes(self, name: str) -> Counter[str]:
        """Count a column's values if they are a few whole numbers."""
        summary = self.table.summary(self.table.file_name(name))
        is_few = summary.distinct <= min(MAX_LISTED_VALUES, len(summary.values) // 3) and not summary.is_days
        return (
            value_counts(self.table, self.table.file_name(name))
            if is_few and not (summary.values % 1).any()
            else Counter()
        )

    def settle_references(self, terms: Sequence[Column], choices: AnalysisChoices) -> list[Column]:
        """Put each category's reference first. It changes the comparisons but not the model, so it has a default."""
        known, given = {column.name: column for column in terms}, {}
        for text in choices.references:
            name, equals, value = text.partition("=")
            if not equals or not (column := known.get(self._study_name(name))) or not column.values:
                raise OperatorError(f"--reference: must be COLUMN=VALUE, of a term that is a category; not {text}")
            given[column.name] = find_value(column.values, value, "--reference")
        for column in (each for each in terms if each.values and (choices.label or each.name in given)):
            positive = find_positive(column.values) if len(column.values) == len(_BINARY) else None
            first = given.get(column.name) or next(value for value in column.values if value != positive)
            if self._ask and choices.terms and positive is None and column.name not in given:
                first = self._ask(f"Which value of {column.name} is the reference?", column.values, first)
            known[column.name] = dataclasses.replace(column, values=sorted(column.values, key=lambda x: x != first))
        if choices.label and (texts := [f"{x.name}={x.values[0]}" for x in known.values() if x.values]):
            self.report.append(("reference", f"{', '.join(texts)} (to change one: --reference COLUMN=VALUE)"))
        return [*known.values()]

    def outcome(self, name: str, choices: AnalysisChoices) -> Column:
        file_name, name = self.table.file_name(name), self._study_name(name)
        label = infer_label(
            self.table, file_name, name, choices.classes, is_regression=choices.is_regression, is_analysis=True
        )
        self.warnings += label.warnings
        if len(values := label.classes) == len(_BINARY):
            event = values[1] if choices.classes else choices.event and find_value(values, choices.event, "--event")
            if not event:
                event, is_certain = find_event(name, values, has_time=bool(choices.time))
                if event and not is_certain:
                    self.warnings.append(f"check that {name} = {event} is the event, and does not mean censored.")
            event = event or ask_event(name, values, self._ask)
            values = sorted(values, key=lambda each: each == event)
            self.report.append(("event", f"{name} = {event} (to reverse it: --event {values[0]})"))
            return Column(name, Kind.CATEGORY, len(_BINARY), values=values)
        if choices.event and label.classes:
            return self._merged_event(name, values, find_value(values, choices.event, "--event"))
        if choices.event:
            raise OperatorError(f"--event: {name} is a number; if its values are classes, add --classification")
        if choices.time and not label.classes:
            raise OperatorError(f"the event {name} must have two values, such as 0 for censored and 1 for an event")
        if label.classes and (choices.time or self.table.summary(file_name).minimum is None) and self._ask:
            return self._merged_event(name, values, ask_event(name, values, self._ask))
        if label.classes:
            raise OperatorError(
                f"{name} has {len(values)} classes, not two values; name the event with --event VALUE"
                + ", or if it is a number, use --regression" * (not choices.time)
            )
        self.report.append(("outcome", f"{name}, a number"))
        return Column(name, Kind.NUMBER)

    def _merged_event(self, name: str, values: list[str], event: str) -> Column:
        """Return the column of a status with several values, and derive from it whether it is the event."""
        if self.table.mapping.is_legacy:
            raise OperatorError("an event among several values needs protocol 3; upgrade all nodes, and finalize")
        others = [value for value in values if value != event]
        self.derived[f"{name} {event}"] = {
            "of": name,
            "merge": [_typed(others), _typed([event])],
            "names": ["no", "yes"],
        }
        self.report.append(("event", f"{name} = {event}; its other values count as no event"))
        return Column(name, Kind.CATEGORY, len(values), values=values)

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


def _typed(values: Sequence[str]) -> list[Value]:
    """Return plain whole numbers as numbers, which is how a study's other keys will name them."""
    return [int(value) if re.fullmatch(r"0|-?[1-9][0-9]{0,14}", value) else value for value in values]


def _is_usable(column: Column) -> bool:
    return column.kind == Kind.NUMBER or (column.kind == Kind.CATEGORY and len(column.values) == column.distinct)


def draft_statistics(name: str, data: Data, choices: AnalysisChoices, target: Target, ask: Ask | None = None) -> Draft:
    """Draft a summary table, and a regression or a survival analysis if there is a label. Raises OperatorError."""
    columns = _Columns(data, target, ask)
    outcome = columns.outcome(choices.label, choices) if choices.label else None
    time, grid = columns.time_grid(choices.time) if choices.time else (None, {})
    terms = [*map(columns.term, choices.terms)]
    named = [column.name for column in (outcome, time, *terms) if column]
    if len(set(named)) < len(named):
        raise OperatorError(f"{max(named, key=named.count)} is given twice; name each column once")
    others = [each for each in map(columns.infer, columns.table.names) if each.name not in named]
    others += [Column(each, Kind.UNREADABLE) for each in columns.table.unreadable]
    left_out = [] if terms else [*_left_out(others)]
    if not (terms := terms or [*filter(_is_usable, others)][:_MAX_COLUMNS]) and not time:
        raise OperatorError("; ".join([f"{data.path} has no usable column; name one with --term", *left_out]))
    terms = columns.settle_references(columns.settle_codes(terms, choices), choices)
    by = terms[0].name if choices.terms and terms[0].kind == Kind.CATEGORY else None
    modelled = outcome and dataclasses.replace(outcome, name=next(iter(columns.derived), outcome.name))
    analyses = [*_analyses(modelled, time, [each.name for each in terms], by, grid)]
    if target.has_protocol_3:
        if variables := [each.name for each in (*terms, time, modelled) if each and each.name != by]:
            analyses[0][0]["variables"] = [*variables]
        if time and terms:
            analyses[-1][0]["ph_test"] = True
    used = [column for column in (*terms, time, outcome) if column]
    categories = {column.name: column.values for column in used if column.kind == Kind.CATEGORY}
    columns.warn_of_doubtful_values(categories)
    columns.report.append(
        ("analyses", ", ".join(str(each["method"]) for each, _ in analyses) + (f"; by {by}" * bool(by)))
    )
    if terms:
        for heading, kind in (("numbers", Kind.NUMBER), ("categories", Kind.CATEGORY)):
            columns.report += [
                (heading, text) for text in [format_columns([x for x in terms if x.kind == kind])] if text
            ]
        columns.report += [("", "to choose them, use --term")] * (not choices.terms)
    columns.report += [("left out", each) for each in left_out]
    if group := group_column(others):
        columns.warnings.append(
            f"values of {group.name} repeat. Counts and standard errors treat each row as another person."
        )
    draft = columns.draft(render_analysis(name, _render_task(used, columns.derived, analyses, left_out), target))
    given = outcome.name if outcome and choices.classes else None
    draft.copied.update(
        {key: values for key, values in categories.items() if sorted(values) != _BINARY and key != given}
    )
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


def _render_task(
    used: Sequence[Column],
    derived: Mapping[str, Value],
    analyses: list[tuple[dict[str, Value], str]],
    left_out: list[str],
) -> str:
    parts = [pair("name", "statistics"), "\n[task.options]\n"]
    if numbers := [column.name for column in used if column.kind == Kind.NUMBER]:
        parts += [comment("Move a column of numeric codes to the categories."), pair("numbers", [*numbers])]
        parts.append(pair("where", {numbers[0]: {"from": 0}}, "selects the rows of all analyses", is_active=False))
    parts += [comment(f"Left out: {each}") for each in left_out]
    if categories := [column for column in used if column.kind == Kind.CATEGORY]:
        note = "The first value is the reference. Add those of other sites: a value that is not listed is an error."
        parts += ["\n", comment(note), "[task.options.categories]\n"]
        parts += [pair(each.name, _typed(each.values)) for each in categories]
    if derived:
        parts += ["\n[task.options.derived]\n", *(pair(*each) for each in derived.items())]
    for analysis, note in analyses:
        parts += ["\n", comment(note), "[[task.options.analyses]]\n", *(pair(*each) for each in analysis.items())]
    return "".join(parts)


def draft_plugin(name: str, data: Data, code_dir: Path, target: Target) -> Draft:
    """Draft an analysis together with its code, for the table's first numeric column. Raises OperatorError."""
    columns = _Columns(data, target)
    numbers = (each for each in columns.table.names if columns.table.summary(each).minimum is not None)
    column = next((each for each in map(columns.infer, numbers) if each.kind != Kind.IDENTIFIER), None)
    if column is None:
        raise OperatorError(f"{data.path} has no numeric column, which the template needs")
    file, _, task = render_plugin(name, "analysis", code_dir)
    task += f"\n[task.options]\n{pair('column', column.name, 'your own settings, passed to analysis')}"
    columns.report.append(("code", f"{short_path(file)}: it computes the mean of {format_value(column.name)}"))
    return columns.draft(render_analysis(name, task, target))
