"""What all methods share: the counts that plan a table, and the table's title and rounding."""

from collections.abc import Iterable
from typing import cast

from msgspec.structs import replace

from appliance.analysis.interface import Sums
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan
from appliance.analysis.statistics.methods import (
    Count,
    Cox,
    Glm,
    Method,
    Regression,
    Summary,
    Survival,
    columns_by_key,
    outcome_column,
)
from appliance.analysis.statistics.regression import plan_regression
from appliance.analysis.statistics.summary import plan_count, plan_summary
from appliance.analysis.statistics.survival import plan_survival


def plan_table(analysis: Method, columns: Columns) -> Sums[Plan]:
    """Count a table's rows, and sum no value. Raises AnalysisError if they are too few."""
    if isinstance(analysis, Count):
        return plan_count(analysis, columns)
    if isinstance(analysis, Summary):
        return plan_summary(analysis, columns)
    if isinstance(analysis, Survival):
        return plan_survival(analysis, columns)
    return plan_regression(cast(Regression, analysis), columns)


def finish_table(table: ResultTable, analysis: Method) -> ResultTable:
    """Add the method and the title to a table, and round its numbers."""
    columns = {name: _round_all(cells) for name, cells in table.columns.items()}
    details = {key: _round(value) for key, value in table.details.items()}
    covariance = [_round_all(row) for row in table.covariance]
    tests = [replace(test, statistic=_round(test.statistic)) for test in table.tests]

    title = table.title or title_of(analysis)
    return replace(
        table, method=analysis.method, title=title, columns=columns, details=details, covariance=covariance, tests=tests
    )


def title_of(analysis: Method) -> str:
    subject = outcome_column(analysis) or "rows"
    title = f"{analysis.method}: {subject}"
    if isinstance(analysis, Cox):
        return f"{title}, stratified by site"
    if isinstance(analysis, Glm):
        return f"{title}, with an intercept for each site" if analysis.by_site else title

    by = columns_by_key(analysis).get("by")
    return f"{title} by {by}" if by else title


def _round_all(cells: Iterable[Cell]) -> list[Cell]:
    return [_round(cell) for cell in cells]


def _round(cell: Cell) -> Cell:
    """Round a float to ten significant digits. Return any other cell unchanged."""
    if not isinstance(cell, float):
        return cell

    rounded = float(f"{cell:.9e}")
    return rounded + 0.0  # turns a negative zero into 0.0
