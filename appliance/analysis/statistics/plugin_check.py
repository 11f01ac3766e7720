"""The rule of ``earlier_studies`` for an analysis with its own code."""

from collections.abc import Generator, Mapping
from dataclasses import replace
from typing import Any, cast

from appliance.analysis.history import SummedRows
from appliance.analysis.interface import Analysis, AnalysisError, Rows, SiteRows, Sums
from appliance.analysis.run import require_summable
from appliance.analysis.statistics.earlier_studies import cohort_families
from appliance.analysis.statistics.near_sets import WAIT, compare_sets, describe_refusal


def check_plugin(analysis: Analysis, rows: Rows, options: dict[str, Any]) -> Sums[Mapping[str, Any]]:
    """Run a plug-in, unless the whole table is near an earlier study's cohort.

    Its own choice of rows is unknown. The check covers the columns that it has read before its first sum.
    """
    sums = analysis(rows, options)
    if not isinstance(sums, Generator):
        raise AnalysisError("it is not a generator: yield a list of arrays, and return the tables")

    history = cast(SiteRows, rows).history
    try:
        arrays = next(sums)
        require_summable(arrays)  # while the site can still correct its table

        table = _as_cohort(history.whole_table())
        comparison = yield from compare_sets(history, [table], table)
        if pair := comparison.near.get(table):
            refusal = yield from describe_refusal(history, pair, "the table's rows", WAIT)
            raise AnalysisError(refusal)
        persons = comparison.persons[table]

        needs_record = table not in comparison.repeated or history.allows_difference
        recorded_columns = None if needs_record else table.columns
        while True:
            table = _as_cohort(history.whole_table())
            if table.columns != recorded_columns:
                history.record(table, {table: persons})
                recorded_columns = table.columns

            totals = yield arrays
            arrays = sums.send(totals)
    except StopIteration as end:
        return cast(Mapping[str, Any], end.value)


def _as_cohort(table: SummedRows) -> SummedRows:
    return replace(table, families=cohort_families(table.columns))
