"""Drafts an analysis from one site's table: the built-in statistics, or the template of a plug-in."""

import dataclasses
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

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
from appliance.cli.scaffold.from_table import format_columns
from appliance.cli.scaffold.group_column import find_group, repeats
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
_MIN_ROWS_PER_CODE = 3
_PLAIN_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,14}")


@dataclass(frozen=True, slots=True)
class AnalysisChoices:
    """The user's choices for an analysis.

    Attributes:
        label: the column of the outcome; with ``time``, the column that says whether the event occurred.
        terms: the columns to describe and to model; empty for all usable columns.
        event: the label's value that is the event.
        references: the reference values of categories, each as ``COLUMN=VALUE``.
        as_categories: the numeric columns to model as categories.
        as_numbers: the numeric columns to model as numbers.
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


class _Analysis(NamedTuple):
    """One ``[[task.options.analyses]]`` table, and the comment above it."""

    options: dict[str, Value]
    note: str


class StatisticsDraftJob(DraftJob, frozen=True):
    """Drafts the built-in statistics. With ``asks``, an ambiguity is a question to the user instead of an error."""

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
        mapping = ColumnMapping(data).with_rules(is_legacy=not target.has_protocol_3)
        self.table = Table(data.path, mapping=mapping)
        self.report = [("table", f"{short_path(data.path)}, {self.table.num_rows} rows")]
        self.warnings: list[str] = []
        self.derived: dict[str, Value] = {}

    def infer(self, file_name: str) -> Column:
        """Infer a column's kind. A column of only zeros and ones is a category."""
        column = infer_column(self.table, file_name, self.table.mapping.name_in_study(file_name))
        if column.kind == Kind.NUMBER:
            values = self.table.summary(file_name).values
            if np.isin(values, (0, 1)).all():
                return dataclasses.replace(column, kind=Kind.CATEGORY, values=_BINARY, distinct=len(_BINARY))
        return column

    def warn_of_doubtful_values(self, categories: Mapping[str, Sequence[str]]) -> None:
        """Warn of values such as "None", which count as missing unless the study lists them."""
        for name, listed in categories.items():
            values, _ = self.table.categorical_column(name, listed)
            self.warnings += [f"{name} {text} in the study." for text in self.table.merged_spellings(name, listed)]

            normalized = {normalize_value(value) for value in listed}
            doubtful = DOUBTFUL_MARKERS.intersection(values) - normalized
            for value in sorted(doubtful):
                self.warnings.append(
                    f"{name} has the value {value!r}, which is read as missing. If it is a category, add it to the "
                    f"values of {name} in the study."
                )

    def term(self, name: str) -> Column:
        """Return a column that the user has named, whatever its name suggests. Raises OperatorError."""
        file_name = self.table.column_name_in_file(name)
        column = self.infer(file_name)
        is_numeric = self.table.summary(file_name).minimum is not None
        if _is_usable(column):
            return column
        if is_numeric and column.kind != Kind.CATEGORY:
            self.warnings.append(f"{column.name} is used as a number, although it looks different ({column.kind}).")
            return Column(name=column.name, kind=Kind.NUMBER)

        counts = value_counts(self.table, file_name, as_text=not is_numeric)
        if column.kind in {Kind.CATEGORY, Kind.CONSTANT} and len(counts) <= MAX_LISTED_VALUES:
            return self._category(column, counts)
        if column.kind == Kind.CATEGORY:
            raise self._error(f"{column.name} can't be a term (over {MAX_LISTED_VALUES} values)")
        raise self._error(f"{column.name} can't be a term ({column.kind})")

    def remaining_columns(self, named: Sequence[str]) -> list[Column]:
        """Return the columns that the user has not named, including the unreadable columns."""
        readable = [self.infer(file_name) for file_name in self.table.names]
        others = [column for column in readable if column.name not in named]
        others += [Column(name=name, kind=Kind.UNREADABLE) for name in self.table.unreadable]
        return others

    def first_numeric(self) -> Column | None:
        """Return the first numeric column that is no identifier, if there is one."""
        for file_name in self.table.names:
            if self.table.summary(file_name).minimum is None:
                continue
            column = self.infer(file_name)
            if column.kind not in {Kind.IDENTIFIER, Kind.ROW_NUMBER, Kind.EXPORT_DATE}:
                return column
        return None

    def _error(self, problem: str) -> OperatorError:
        """Return an error that states the problem, followed by the table's warnings."""
        return OperatorError("; ".join([problem, *self.table.warnings]))

    def _category(self, column: Column, counts: Counter[str]) -> Column:
        """Return the column as a category that lists all of its values, and warn of rare values."""
        rare = [value for value, count in counts.items() if count < MIN_VALUE_ROWS]
        if rare:
            rare_text = ", ".join(sort_values(rare))
            self.warnings.append(
                f"fewer than {MIN_VALUE_ROWS} rows here have {column.name} = {rare_text}. A rare value can "
                "identify a person, or be a typing error."
            )
        return Column(name=column.name, kind=Kind.CATEGORY, distinct=len(counts), values=sort_values([*counts]))

    def categorize_codes(self, terms: Sequence[Column], choices: AnalysisChoices) -> list[Column]:
        """Return the terms, with each numeric column that holds codes as a category. Raises OperatorError."""
        terms_by_name = {column.name: column for column in terms}
        categories, numbers = self._chosen_kinds(set(terms_by_name), choices)

        chosen = categories | numbers
        undecided = [name for name, term in terms_by_name.items() if term.kind == Kind.NUMBER and name not in chosen]
        categories.update(self._find_categories(undecided, has_regression=bool(choices.label)))

        for name in sorted(categories):
            counts = value_counts(self.table, self.table.column_name_in_file(name))
            if len(counts) > MAX_VALUES:
                raise OperatorError(f"--category: {name} has over {MAX_VALUES} values")
            if terms_by_name[name].kind == Kind.NUMBER:
                terms_by_name[name] = self._category(terms_by_name[name], counts)

        for name in sorted(numbers):
            summary = self.table.summary(self.table.column_name_in_file(name))
            if summary.minimum is None:
                raise self._error(f"--number: {name} does not hold numbers")
            terms_by_name[name] = Column(name=name, kind=Kind.NUMBER)
        return [*terms_by_name.values()]

    def _chosen_kinds(self, terms: set[str], choices: AnalysisChoices) -> tuple[set[str], set[str]]:
        """Return the terms that the user's options make categories, and the terms that they make numbers."""
        categories = {self._study_name(name) for name in choices.as_categories}
        numbers = {self._study_name(name) for name in choices.as_numbers}
        for name in sorted(categories | numbers):
            has_both_options = name in categories and name in numbers
            if name not in terms or has_both_options:
                raise OperatorError(f"--category and --number: {name} must be a term, and can have only one of them")

        for reference in choices.references:
            given_name, _, _ = reference.partition("=")
            name = self._study_name(given_name)
            if name in terms and name not in numbers:
                categories.add(name)
        return categories, numbers

    def _find_categories(self, numeric_terms: Sequence[str], *, has_regression: bool) -> list[str]:
        """Return the numeric terms that are categories. Asks the user if a regression depends on the answer."""
        categories = []
        ambiguous = []
        for name in numeric_terms:
            counts = self._count_codes(name)
            if not counts:
                continue

            are_all_common = min(counts.values()) >= MIN_VALUE_ROWS
            if are_all_common and len(counts) == len(_BINARY):  # two values give the same model either way
                categories.append(name)
            elif has_regression:
                ambiguous.append(name)
            elif are_all_common:  # no estimate depends on the kind, so a rare value is not copied without need
                categories.append(name)
        return categories + ask_categories(ambiguous, self._ask)

    def _study_name(self, name: str) -> str:
        return self.table.mapping.name_in_study(self.table.column_name_in_file(name))

    def _count_codes(self, name: str) -> Counter[str]:
        """Count a column's values if they are a few whole numbers. For any other column, the result is empty."""
        file_name = self.table.column_name_in_file(name)
        summary = self.table.summary(file_name)
        max_codes = min(MAX_LISTED_VALUES, len(summary.values) // _MIN_ROWS_PER_CODE)
        if summary.distinct > max_codes or summary.is_days:
            return Counter()

        has_fractions = (summary.values % 1).any()
        if has_fractions:
            return Counter()
        return value_counts(self.table, file_name)

    def put_references_first(self, terms: Sequence[Column], choices: AnalysisChoices) -> list[Column]:
        """Return the terms, with each category's reference as its first value. Raises OperatorError."""
        terms_by_name = {column.name: column for column in terms}
        given = dict(self._parse_reference(text, terms_by_name) for text in choices.references)

        for column in terms:
            if column.name in given:
                reference = given[column.name]
            elif column.values and choices.label:
                reference = self._choose_reference(column, may_ask=bool(choices.terms))
            else:
                continue
            terms_by_name[column.name] = dataclasses.replace(column, values=_move_first(column.values, reference))

        settled = [*terms_by_name.values()]
        references = ", ".join(f"{column.name}={column.values[0]}" for column in settled if column.values)
        if choices.label and references:
            self.report.append(("reference", f"{references} (to change one: --reference COLUMN=VALUE)"))
        return settled

    def _parse_reference(self, text: str, terms_by_name: Mapping[str, Column]) -> tuple[str, str]:
        """Return the term and the value that ``COLUMN=VALUE`` names, as the study spells them."""
        name, equals, value = text.partition("=")
        if equals:
            column = terms_by_name.get(self._study_name(name))
            if column and column.values:
                return column.name, find_value(column.values, value, "--reference")
        raise OperatorError(f"--reference: must be COLUMN=VALUE, of a term that is a category; not {text}")

    def _choose_reference(self, column: Column, *, may_ask: bool) -> str:
        """Return a category's reference value. It changes the comparisons but not the model, so it has a default."""
        if len(column.values) == len(_BINARY):
            positive = find_positive(column.values)
            if positive is not None:
                return next(value for value in column.values if value != positive)

        default = column.values[0]
        if self._ask and may_ask:
            return self._ask(f"Which value of {column.name} is the reference?", column.values, default)
        return default

    def outcome(self, name: str, choices: AnalysisChoices) -> Column:
        """Return the outcome's column. Of two values, the event is the last. Raises OperatorError."""
        file_name = self.table.column_name_in_file(name)
        name = self._study_name(name)
        label = infer_label(
            self.table, file_name, name, choices.classes, is_regression=choices.is_regression, is_analysis=True
        )
        self.warnings += label.warnings

        values = label.classes
        if not values:
            return self._numeric_outcome(name, choices)
        if len(values) == len(_BINARY):
            return self._binary_outcome(name, values, choices)
        if choices.event:
            event = find_value(values, choices.event, "--event")
            return self._merged_event(name, values, event)

        is_text = self.table.summary(file_name).minimum is None
        needs_event = bool(choices.time) or is_text
        if needs_event and self._ask:
            event = ask_event(name, values, self._ask)
            return self._merged_event(name, values, event)

        problem = f"{name} has {len(values)} classes, not two values; name the event with --event VALUE"
        if not choices.time:
            problem += ", or if it is a number, use --regression"
        raise OperatorError(problem)

    def _numeric_outcome(self, name: str, choices: AnalysisChoices) -> Column:
        if choices.event:
            raise OperatorError(f"--event: {name} is a number; if its values are classes, add --classification")
        if choices.time:
            raise OperatorError(f"the event {name} must have two values, such as 0 for censored and 1 for an event")

        self.report.append(("outcome", f"{name}, a number"))
        return Column(name=name, kind=Kind.NUMBER)

    def _binary_outcome(self, name: str, values: list[str], choices: AnalysisChoices) -> Column:
        first, last = values
        event = None
        if choices.classes:
            event = last
        elif choices.event:
            event = find_value(values, choices.event, "--event")

        if not event:
            event, is_certain = find_event(name, values, has_time=bool(choices.time))
            if event and not is_certain:
                self.warnings.append(f"check that {name} = {event} is the event, and does not mean censored.")
        if not event:
            event = ask_event(name, values, self._ask)

        if first == event:
            first, last = last, first
        self.report.append(("event", f"{name} = {event} (to reverse it: --event {first})"))
        return Column(name=name, kind=Kind.CATEGORY, distinct=len(_BINARY), values=[first, last])

    def _merged_event(self, name: str, values: list[str], event: str) -> Column:
        """Return the column of a status with several values, and add a derived yes/no column for the event."""
        if self.table.mapping.is_legacy:
            raise OperatorError("an event among several values needs protocol 3; upgrade all nodes, and finalize")

        others = [value for value in values if value != event]
        self.derived[f"{name} {event}"] = {
            "of": name,
            "merge": [_parse_integers(others), _parse_integers([event])],
            "names": ["no", "yes"],
        }
        self.report.append(("event", f"{name} = {event}; its other values count as no event"))
        return Column(name=name, kind=Kind.CATEGORY, distinct=len(values), values=values)

    def time_grid(self, name: str) -> tuple[Column, dict[str, Value]]:
        """Return the time's column, and the options ``step`` and ``until`` of its grid. Raises OperatorError.

        The grid follows from the rounded mean, so it reveals no single row.
        """
        file_name = self.table.column_name_in_file(name)
        column = self.infer(file_name)
        summary = self.table.summary(file_name)

        is_duration = summary.minimum is not None and summary.minimum >= 0
        has_enough_rows = len(summary.values) >= MIN_VALUE_ROWS
        if not is_duration or not has_enough_rows or not summary.mean:
            problem = f"the time {column.name} must be a duration of 0 or more, in {MIN_VALUE_ROWS} rows or more"
            raise self._error(problem)
        if summary.is_days:
            self.warnings.append(f"{column.name} must be the duration of follow-up. A date gives a wrong result.")

        until = _round_up(2 * summary.mean)
        exact_step = until / _TIME_STEPS
        step = float(f"{exact_step:g}")  # removes the rounding error of the division
        grid: dict[str, Value] = {"step": _int_if_whole(step), "until": _int_if_whole(until)}
        return Column(name=column.name, kind=Kind.NUMBER), grid

    def draft(self, text: str) -> Draft:
        return Draft(text=text, report=self.report, warnings=[*self.table.warnings, *self.warnings])


def _round_up(number: float) -> float:
    """Round a positive number up to 1, 2 or 5 times a power of ten."""
    exponent = math.floor(math.log10(number))
    limits = [float(f"{factor}e{exponent}") for factor in (1, 2, 5, 10)]
    return next(limit for limit in limits if limit >= number)


def _int_if_whole(number: float) -> int | float:
    return int(number) if number.is_integer() else number


def _move_first(values: Sequence[str], first: str) -> list[str]:
    return sorted(values, key=lambda value: value != first)  # False sorts first, and the other values keep their order


def _parse_integers(values: Sequence[str]) -> list[Value]:
    """Return plain whole numbers as numbers, which is how a study's other keys will name them."""
    return [int(value) if _PLAIN_INTEGER.fullmatch(value) else value for value in values]


def _is_usable(column: Column) -> bool:
    """Return whether a column is a number, or a category that lists all of its values."""
    if column.kind == Kind.CATEGORY:
        return len(column.values) == column.distinct
    return column.kind == Kind.NUMBER


def draft_statistics(name: str, data: Data, choices: AnalysisChoices, target: Target, ask: Ask | None = None) -> Draft:
    """Draft a summary table, and a regression or a survival analysis if there is a label. Raises OperatorError."""
    columns = _Columns(data, target, ask)
    outcome = columns.outcome(choices.label, choices) if choices.label else None
    time = None
    grid: dict[str, Value] = {}
    if choices.time:
        time, grid = columns.time_grid(choices.time)
    terms = [columns.term(term) for term in choices.terms]

    named = [column.name for column in (outcome, time, *terms) if column]
    _require_distinct(named)
    others = columns.remaining_columns(named)
    group = find_group(columns.table, [*others, *terms])
    if group and group in others:
        others[others.index(group)] = dataclasses.replace(group, kind=Kind.IDENTIFIER)

    left_out = []
    if not terms:
        usable = [column for column in others if _is_usable(column)]
        terms = usable[:_MAX_COLUMNS]
        left_out = list(_describe_left_out(others))
    if not terms and not time:
        raise OperatorError("; ".join([f"{data.path} has no usable column; name one with --term", *left_out]))
    terms = columns.categorize_codes(terms, choices)
    terms = columns.put_references_first(terms, choices)

    by = None
    if choices.terms and terms[0].kind == Kind.CATEGORY:
        by = terms[0].name
    modelled = outcome
    if outcome and columns.derived:  # an event among several values is modelled by its derived yes/no column
        (derived_event,) = columns.derived
        modelled = dataclasses.replace(outcome, name=derived_event)
    analyses = _analyses(modelled, time, terms, by=by, grid=grid, target=target)

    used = [column for column in (*terms, time, outcome) if column]
    categories = {column.name: column.values for column in used if column.kind == Kind.CATEGORY}
    columns.warn_of_doubtful_values(categories)
    columns.report += _report(analyses, terms, by, choices)
    columns.report += [("left out", text) for text in left_out]
    if group and repeats(group):
        columns.warnings.append(
            f"values of {group.name} repeat. Counts and standard errors treat each row as another person."
        )

    task = _render_task(used, columns.derived, analyses, left_out)
    draft = columns.draft(render_analysis(name, task, target))
    draft.copied.update(_copied_values(categories, outcome, choices))
    return draft


def _require_distinct(names: Sequence[str]) -> None:
    if len(set(names)) < len(names):
        repeated = max(names, key=names.count)
        raise OperatorError(f"{repeated} is given twice; name each column once")


def _copied_values(
    categories: Mapping[str, list[str]], outcome: Column | None, choices: AnalysisChoices
) -> dict[str, list[str]]:
    """Return the values that the study copies from the table, by column. Columns of 0 and 1 don't count."""
    copied = {name: values for name, values in categories.items() if sorted(values) != _BINARY}
    if outcome and choices.classes:  # these values come from the user
        copied.pop(outcome.name, None)
    return copied


def _report(
    analyses: Sequence[_Analysis], terms: Sequence[Column], by: str | None, choices: AnalysisChoices
) -> Iterator[tuple[str, str]]:
    methods = ", ".join(str(analysis.options["method"]) for analysis in analyses)
    if by:
        methods += f"; by {by}"
    yield "analyses", methods

    for heading, kind in (("numbers", Kind.NUMBER), ("categories", Kind.CATEGORY)):
        names = format_columns([term for term in terms if term.kind == kind])
        if names:
            yield heading, names
    if terms and not choices.terms:
        yield "", "to choose them, use --term"


def _describe_left_out(columns: Sequence[Column]) -> Iterator[str]:
    """Yield the names of the columns that are not used by default, in one text for each reason."""
    for kind in Kind:
        unusable = [column for column in columns if column.kind == kind and not _is_usable(column)]
        if unusable:
            reason = _MANY_VALUES if kind == Kind.CATEGORY else kind
            yield f"{format_columns(unusable)} ({reason})"

    usable = [column for column in columns if _is_usable(column)]
    if overflow := usable[_MAX_COLUMNS:]:
        yield f"{format_columns(overflow)} (after the first {_MAX_COLUMNS} columns)"


def _analyses(
    outcome: Column | None,
    time: Column | None,
    terms: Sequence[Column],
    *,
    by: str | None,
    grid: dict[str, Value],
    target: Target,
) -> list[_Analysis]:
    """Return a summary, followed by the survival analyses or the regression that the outcome allows."""
    grouping: dict[str, Value] = {"by": by} if by else {}
    summary: dict[str, Value] = {"method": "summary", **grouping}
    variables: list[Value] = [column.name for column in (*terms, time, outcome) if column and column.name != by]
    if variables and target.has_protocol_3:
        summary["variables"] = variables
    note = "Counts, means and quartiles. by = a category divides them into groups."
    analyses = [_Analysis(options=summary, note=note)]

    term_names: list[Value] = [term.name for term in terms]
    if outcome and time:
        survival: dict[str, Value] = {"time": time.name, "event": outcome.name}
        note = "Kaplan-Meier curves. Times are rounded up to step, and censored after until. Adjust both."
        analyses.append(_Analysis(options={"method": "survival", **survival, **grouping, **grid}, note=note))
        if terms:
            note = "Cox regression, stratified by site."
            analyses.append(_Analysis(options={"method": "cox", **survival, "terms": term_names}, note=note))
    elif outcome:
        method = "logistic" if outcome.values else "linear"
        note = "Regression: linear, logistic, or poisson for counts. by_site = true gives each site its own intercept."
        analyses.append(_Analysis(options={"method": method, "outcome": outcome.name, "terms": term_names}, note=note))

    ends_with_cox = time is not None and bool(terms)
    if ends_with_cox and target.has_protocol_3:
        analyses[-1].options["ph_test"] = True
    return analyses


def _render_task(
    used: Sequence[Column], derived: Mapping[str, Value], analyses: Sequence[_Analysis], left_out: list[str]
) -> str:
    parts = [pair("name", "statistics"), "\n[task.options]\n"]
    numbers = [column.name for column in used if column.kind == Kind.NUMBER]
    if numbers:
        parts += [comment("Move a column of numeric codes to the categories."), pair("numbers", [*numbers])]
        parts.append(pair("where", {numbers[0]: {"from": 0}}, "selects the rows of all analyses", is_active=False))
    parts += [comment(f"Left out: {text}") for text in left_out]

    categories = [column for column in used if column.kind == Kind.CATEGORY]
    if categories:
        note = "The first value is the reference. Add those of other sites: a value that is not listed is an error."
        parts += ["\n", comment(note), "[task.options.categories]\n"]
        parts += [pair(column.name, _parse_integers(column.values)) for column in categories]

    if derived:
        parts.append("\n[task.options.derived]\n")
        parts += [pair(name, definition) for name, definition in derived.items()]

    for analysis in analyses:
        parts += ["\n", comment(analysis.note), "[[task.options.analyses]]\n"]
        parts += [pair(key, value) for key, value in analysis.options.items()]
    return "".join(parts)


def draft_plugin(name: str, data: Data, code_dir: Path, target: Target) -> Draft:
    """Draft an analysis together with its code, for the table's first numeric column. Raises OperatorError."""
    columns = _Columns(data, target)
    column = columns.first_numeric()
    if column is None:
        raise OperatorError(f"{data.path} has no numeric column, which the template needs")

    file, _, task = render_plugin(name, "analysis", code_dir)
    task += "\n[task.options]\n"
    task += pair("column", column.name, "your own settings, passed to analysis")
    columns.report.append(("code", f"{short_path(file)}: it computes the mean of {format_value(column.name)}"))
    return columns.draft(render_analysis(name, task, target))
