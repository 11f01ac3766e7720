"""Turns a committed result into the one that is shown, from which no hidden count can be computed.

The committed result has ten digits, so that it can be recomputed. Only members and their auditors get it. This step
reads nothing but the result and the study, so it applies to the stored results of every version.
"""

from collections.abc import Iterator, Mapping

from appliance.analysis.result import ResultTable, decode_tables, encode_tables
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
from appliance.analysis.statistics.protected_curves import find_rare_events, protect_curves
from appliance.analysis.statistics.protected_models import protect_model, protect_subgroups
from appliance.analysis.statistics.protected_summary import protect_summary, without_divided_columns
from appliance.analysis.statistics.suppression import HIDDEN
from appliance.common.errors import OperatorError
from appliance.protocol.settings import TaskSettings


def protect_result(content: bytes, task: TaskSettings) -> bytes:
    """Return a committed result as it may be shown; ``content`` itself if nothing changes. Raises OperatorError.

    A plug-in protects its own tables.
    """
    tables = decode_tables(content)
    if task.name != "statistics" or not tables:
        return content

    options = parse_options(task.options)
    try:
        protected = protect_tables(tables, options)
    except (ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise OperatorError(
            f"the result can't be shown, because its tables are not those of its study ({type(error).__name__})",
            remedy="verify it with evidence --totals and evidence --recompute",
        ) from error
    return content if protected == tables else encode_tables(protected)


def protect_tables(tables: Mapping[str, ResultTable], options: Options) -> dict[str, ResultTable]:
    """Return the tables with each figure rounded or withheld from which a count follows that any of them hides."""
    analyses = {name: analysis for analysis in options.analyses for name in table_names(analysis)}
    valid = {name: table for name, table in tables.items() if not table.error}

    cells: list[HiddenCell] = []
    rare_events: list[HiddenCell] = []
    for name, table in valid.items():
        analysis = analyses[name]
        cells += _hidden_cells(table, analysis)
        if isinstance(analysis, Survival):
            rare_events += find_rare_events(table, analysis, options)
    hidden = HiddenCounts(options, cells)
    # A group without a curve says nothing about its events, so only models must protect them.
    hidden_from_models = HiddenCounts(options, cells + rare_events)

    protected = dict(tables)
    for name, table in valid.items():
        analysis = analyses[name]
        if isinstance(analysis, Regression):
            protected[name] = protect_model(table, analysis, options, hidden_from_models)
            if name == analysis.subgroup_table:
                protected[name] = protect_subgroups(protected[name], analysis, options, hidden_from_models)
        elif isinstance(analysis, Survival):
            protected[name] = protect_curves(table, analysis, options, hidden)
        elif isinstance(analysis, Summary):
            rounded = protect_summary(table, analysis, options, hidden)
            protected[name] = without_divided_columns(rounded, analysis, options)
        elif isinstance(analysis, Count):
            protected[name] = without_divided_columns(table, analysis, options)
    return protected


def _hidden_cells(table: ResultTable, analysis: Method) -> Iterator[HiddenCell]:
    if isinstance(analysis, Count | Summary):
        yield from find_hidden_cells(table, analysis)
    elif table.details.get("events") == HIDDEN:
        outcome = outcome_column(analysis)
        yield HiddenCell(value=Value(outcome, outcome), group=None, is_small=False)
