"""Turns a committed result into the one that is shown, from which no hidden count can be computed.

The committed result has ten digits, so that it can be recomputed. Only members and their auditors get it. This step
reads nothing but the result and the study, so it applies to the stored results of every version.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from appliance.analysis.result import ResultTable, decode_tables
from appliance.analysis.statistics.hidden_counts import HiddenCell, HiddenCounts, Value, find_hidden_cells
from appliance.analysis.statistics.methods import (
    Count,
    Method,
    Regression,
    Summary,
    Survival,
    outcome_column,
    table_names,
)
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.protected_curves import find_rare_events, precedence, protect_curves
from appliance.analysis.statistics.protected_models import protect_model, protect_subgroups
from appliance.analysis.statistics.protected_summary import protect_summary, without_divided_columns
from appliance.analysis.statistics.suppression import HIDDEN
from appliance.common.errors import OperatorError
from appliance.protocol.settings import TaskSettings


class ShownResult(NamedTuple):
    """A result's tables as they may be shown. ``is_exact`` says that no figure is rounded or withheld."""

    tables: dict[str, ResultTable]
    is_exact: bool


def protect_result(content: bytes, task: TaskSettings) -> ShownResult:
    """Return a committed result of the built-in analysis as it may be shown. Raises OperatorError."""
    tables = decode_tables(content)
    if not tables:
        return ShownResult(tables, is_exact=True)

    tables = without_salt(tables)
    options = parse_options(task.options)
    try:
        protected = protect_tables(tables, options)
    except (ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise OperatorError(
            f"the result can't be shown, because its tables are not those of its study ({type(error).__name__})",
            remedy="verify it with evidence --totals and evidence --recompute",
        ) from error
    return ShownResult(protected, is_exact=protected == tables)


def without_salt(tables: Mapping[str, ResultTable]) -> dict[str, ResultTable]:
    """Remove the detail that keeps the signed digest of a result from confirming a guess of its figures."""
    unsalted = {}
    for name, table in tables.items():
        details = {key: value for key, value in table.details.items() if key != "salt"}
        unsalted[name] = replace(table, details=details)
    return unsalted


def protect_tables(tables: Mapping[str, ResultTable], options: Options) -> dict[str, ResultTable]:
    """Return the tables with each figure rounded or withheld from which a count follows that any of them hides."""
    analyses = {name: analysis for analysis in options.analyses for name in table_names(analysis)}
    valid = {name: table for name, table in tables.items() if not table.error}
    for name, table in valid.items():
        analysis = analyses[name]
        if isinstance(analysis, Summary | Survival) and table.details.get("by") is None:  # it may withhold all groups
            analyses[name] = options.ungrouped(analysis)
    options = replace(options, analyses=[analyses[analysis.name] for analysis in options.analyses])

    cells: list[HiddenCell] = []
    for name, table in valid.items():
        analysis = analyses[name]
        if isinstance(analysis, Count | Summary):
            cells += find_hidden_cells(table, analysis)
        elif isinstance(analysis, Survival):
            cells += find_rare_events(table, analysis, options)

    protected = dict(tables)
    curves: dict[tuple[object, ...], list[ResultTable]] = {}
    for name in sorted(valid, key=lambda name: _precedence(valid[name], analyses[name])):
        table = valid[name]
        analysis = analyses[name]
        hidden_events = _hidden_events(valid, analyses, rows=tables[analysis.name].rows)
        hidden = HiddenCounts(options, [*cells, *hidden_events])
        if isinstance(analysis, Survival):
            earlier = curves.setdefault((table.rows, analysis.time, analysis.event), [])
            protected[name] = protect_curves(table, analysis, options, hidden, earlier)
            earlier.append(protected[name])
        else:
            protected[name] = _protect_table(name, table, analysis, options, hidden)
    return protected


def _precedence(table: ResultTable, analysis: Method) -> tuple[bool, ...]:
    return precedence(table, analysis) if isinstance(analysis, Survival) else ()


def _hidden_events(
    tables: Mapping[str, ResultTable], analyses: Mapping[str, Method], rows: int | str | None
) -> Iterator[HiddenCell]:
    """Yield the hidden events of the models with this number of rows. Tables of other rows have other events."""
    for name, table in tables.items():
        if table.rows == rows and table.details.get("events") == HIDDEN:
            outcome = outcome_column(analyses[name])
            yield HiddenCell(value=Value(outcome, outcome), group=None, is_small=False)


def _protect_table(
    name: str, table: ResultTable, analysis: Method, options: Options, hidden: HiddenCounts
) -> ResultTable:
    if isinstance(analysis, Regression):
        table = protect_model(table, analysis, options, hidden)
        if name == analysis.subgroup_table:
            table = protect_subgroups(table, analysis, options, hidden)
    if isinstance(analysis, Summary):
        table = protect_summary(table, analysis, options, hidden)
    if isinstance(analysis, Count | Summary):
        table = without_divided_columns(table, analysis, options)
    return table
