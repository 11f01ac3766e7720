"""What all methods share: the counts that plan a table, and the table's title and rounding."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from appliance.analysis.interface import Sums
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan
from appliance.analysis.statistics.methods import Cox, Glm, Method
from appliance.analysis.statistics.regression import plan_regression
from appliance.analysis.statistics.summary import plan_count, plan_summary
from appliance.analysis.statistics.survival import plan_survival

_PLANS: dict[str, Callable[[Any, Columns], Sums[Plan]]] = {
    "count": plan_count,
    "summary": plan_summary,
    "survival": plan_survival,
}


def plan_table(analysis: Method, columns: Columns) -> Sums[Plan]:
    """Count a table's rows, and sum no value. Raises AnalysisError if they are too few."""
    return _PLANS.get(analysis.method, plan_regression)(analysis, columns)


def finish_table(table: ResultTable, analysis: Method) -> ResultTable:
    """Add the method and the title, and round."""
    return replace(
        table,
        method=analysis.method,
        title=table.title or title_of(analysis),
        columns={name: [*map(_round, column)] for name, column in table.columns.items()},
        details={key: _round(value) for key, value in table.details.items()},
        covariance=[[*map(_round, row)] for row in table.covariance],
        tests=[replace(test, statistic=_round(test.statistic)) for test in table.tests],
    )


def title_of(analysis: Method) -> str:
    subject = getattr(analysis, "outcome", getattr(analysis, "event", "rows"))
    title = f"{analysis.method}: {subject}"
    if isinstance(analysis, Cox):
        return f"{title}, stratified by site"
    if isinstance(analysis, Glm):
        return f"{title}, with an intercept for each site" if analysis.by_site else title
    return f"{title} by {by}" if (by := getattr(analysis, "by", None)) else title


def _round(cell: Cell) -> Any:
    """Round to ten significant digits, and never to a negative zero."""
    return float(f"{cell:.9e}") + 0.0 if isinstance(cell, float) else cell
