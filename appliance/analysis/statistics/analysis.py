"""The generator of the built-in analysis."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from appliance.analysis.interface import AnalysisError, Rows, Sums, together
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.cohort import Cohort, Columns, select_rows, settle_cohort
from appliance.analysis.statistics.options import MIN_ROWS, Count, Cox, Glm, Method, Summary, parse_options
from appliance.analysis.statistics.regression import cox_table, glm_table
from appliance.analysis.statistics.summary import count_table, summary_table
from appliance.analysis.statistics.suppression import HIDDEN, is_few, show_count
from appliance.analysis.statistics.survival import survival_table

_TABLES: dict[str, Callable[[Any, Columns], Sums[ResultTable]]] = {
    "count": count_table,
    "summary": summary_table,
    "survival": survival_table,
    "cox": cox_table,
    **dict.fromkeys(("linear", "logistic", "poisson"), glm_table),
}


def statistics(rows: Rows, options: dict[str, Any]) -> Sums[dict[str, ResultTable]]:
    """Compute one table for each entry of ``analyses``. Raises OperatorError for an invalid value in ``rows``."""
    parsed = parse_options(options)
    cohort = yield from select_rows(rows, parsed)
    complete = cohort.columns.subset(cohort.columns.is_complete)
    models = [each for each in parsed.analyses if not isinstance(each, Count | Summary)]
    parts: dict[str, Sums[Any]] = {
        "descriptions": _describe(cohort, [each for each in parsed.analyses if each not in models]),
        "models": together({each.name: _compute(each, complete) for each in models}),
    }
    results = yield from together(parts)
    cohort, tables = results["descriptions"]
    tables |= results["models"]
    return {each.name: _publish(tables[each.name], each, cohort) for each in parsed.analyses}


def _describe(cohort: Cohort, analyses: list[Method]) -> Sums[tuple[Cohort, dict[str, ResultTable]]]:
    if analyses:
        cohort = yield from settle_cohort(cohort)
    return cohort, (yield from together({each.name: _compute(each, cohort.columns) for each in analyses}))


def _compute(analysis: Method, columns: Columns) -> Sums[ResultTable]:
    try:
        return (yield from _TABLES[analysis.method](analysis, columns))
    except AnalysisError as error:
        return ResultTable(error=str(error))


def _title(analysis: Method) -> str:
    subject = getattr(analysis, "outcome", getattr(analysis, "event", "rows"))
    title = f"{analysis.method}: {subject}"
    if isinstance(analysis, Cox):
        return f"{title}, stratified by site"
    if isinstance(analysis, Glm):
        return f"{title}, with an intercept for each site" if analysis.by_site else title
    return f"{title} by {by}" if (by := getattr(analysis, "by", None)) else title


def _publish(table: ResultTable, analysis: Method, cohort: Cohort) -> ResultTable:
    """Round a table, and add what depends on the study's other tables."""
    table = replace(table, method=analysis.method, title=_title(analysis))
    if table.error:
        return table
    details = {key: _round(value) for key, value in table.details.items()}
    is_model = not isinstance(analysis, Count | Summary)
    left_out = cohort.dropped + (cohort.incomplete if is_model else 0)
    shown: int | str = show_count(left_out) if left_out else 0
    if is_few(cohort.dropped) and left_out > cohort.dropped:
        shown = HIDDEN
    if "events" in details and details.get("event", details.get("outcome")) in cohort.revealing:
        details["events"] = HIDDEN
    if cohort.dropped:
        details["note"] = (
            f"All tables leave out the rows that lack any of {', '.join(cohort.required)}, so that no two totals "
            f"differ by fewer than {MIN_ROWS} rows. {details.get('note', '')}"
        ).strip()
    return replace(
        table,
        columns={name: [_round(cell) for cell in column] for name, column in table.columns.items()},
        rows=show_count(cohort.selected - left_out),
        rows_left_out=shown,
        details=details,
    )


def _round(cell: Cell) -> Cell:
    """Round to ten significant digits, and never to a negative zero."""
    return float(f"{cell:.9e}") + 0.0 if isinstance(cell, float) else cell
