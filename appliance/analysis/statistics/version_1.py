"""Version 1 of ``statistics``, in which all tables share one cohort. Its sums and results must never change.

It only reads stored data: ``evidence --recompute`` replays the sums of such studies. No site computes it.
"""

from dataclasses import dataclass, replace
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums, together
from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.methods import Count, Cox, Glm, Logistic, Method, Summary, outcome_column
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.plans import finish_table, plan_table
from appliance.analysis.statistics.suppression import HIDDEN, is_few, show_count
from appliance.common.small_counts import MIN_ROWS


def model_columns(options: Options) -> list[str]:
    """Return the columns in which a row must have values to be used by any regression or survival curve."""
    columns: set[str] = set()
    for analysis in options.analyses:
        columns |= options.required_columns(analysis)
    return sorted(columns)


def summary_groupings(options: Options) -> list[str]:
    """Return the columns by which any summary is grouped."""
    summaries = [analysis for analysis in options.analyses if isinstance(analysis, Summary)]
    return sorted({summary.by for summary in summaries if summary.by})


def _shared_sums(options: Options) -> list[tuple[str, str | None]]:
    """Return each number that both a summary and a regression sum, with the summary's grouping.

    The grouping matters even if it is no term, because all complete rows may be in one group.
    """
    models = [analysis for analysis in options.analyses if isinstance(analysis, Glm)]
    groupings = [analysis.by for analysis in options.analyses if isinstance(analysis, Summary)]

    shared = []
    for model in models:
        for column in options.used_columns(model):
            if column in options.numbers:
                shared += [(column, by) for by in groupings]
    return list(dict.fromkeys(shared))


def _shared_outcomes(options: Options) -> list[str]:
    """Return the outcomes whose events a regression counts, if a count or a summary may count them too."""
    if not any(isinstance(analysis, Count | Summary) for analysis in options.analyses):
        return []

    outcomes = {outcome_column(analysis) for analysis in options.analyses if isinstance(analysis, Cox | Logistic)}
    return sorted(outcomes)


def describe_cohort(options: Options) -> str:
    """Describe the totals that choose the rows."""
    text = "Rows: the number of selected rows"
    if grouping := summary_groupings(options):
        text += f", and of those without a value in {' and in '.join(grouping)}"

    required = model_columns(options)
    if not required:
        return f"{text}."
    text += f". The number of complete rows, which have {', '.join(required)}."
    text += " Regressions and curves use only these."

    counts = []
    for column, by in _shared_sums(options):
        scope = f" for each {by}" if by else ""
        counts.append(f"of rows that have {column}{scope}")
    counts += [f"of each value of {outcome}" for outcome in _shared_outcomes(options)]
    if counts:
        text += f" Among the incomplete rows, the counts {', '.join(counts)}."
    return text


@dataclass(frozen=True, slots=True)
class _Cohort:
    """The rows of counts and summaries. Models use only the complete rows. All numbers are totals over all sites.

    Attributes:
        selected: the number of rows that match ``where``.
        dropped: the number of selected rows that every table leaves out, because they lack a value in ``required``.
        incomplete: the number of further rows that only models leave out.
        revealing: the outcomes whose count among the complete rows, with a summary, would give a small count.
    """

    columns: Columns
    selected: int
    dropped: int
    incomplete: int
    required: tuple[str, ...]
    revealing: frozenset[str] = frozenset()

    def only_complete(self) -> "_Cohort":
        required = {*self.required, *model_columns(self.columns.options)}
        return _Cohort(
            columns=_complete_rows(self.columns),
            selected=self.selected,
            dropped=self.dropped + self.incomplete,
            incomplete=0,
            required=tuple(sorted(required)),
        )


def _complete_rows(columns: Columns) -> Columns:
    required = model_columns(columns.options)
    return columns.subset(columns.has_values(required))


def statistics(columns: Columns) -> Sums[dict[str, ResultTable]]:
    cohort = yield from _select_rows(columns)

    analyses = columns.options.analyses
    descriptions: list[Method] = [analysis for analysis in analyses if isinstance(analysis, Count | Summary)]
    models = [analysis for analysis in analyses if not isinstance(analysis, Count | Summary)]
    complete = _complete_rows(cohort.columns)
    parts: dict[str, Sums[Any]] = {
        "descriptions": _describe(cohort, descriptions),
        "models": together({model.name: _compute(model, complete) for model in models}),
    }
    results = yield from together(parts)

    cohort, tables = results["descriptions"]
    tables |= results["models"]
    return {analysis.name: _publish(tables[analysis.name], analysis, cohort) for analysis in analyses}


def _select_rows(columns: Columns) -> Sums[_Cohort]:
    """Drop the rows that lack a summary's group if they are few, and then the incomplete rows if they are few."""
    groupings = summary_groupings(columns.options)
    local_ungrouped = [np.count_nonzero(~columns.has_values([by])) for by in groupings]
    local_complete = len(_complete_rows(columns))
    (totals,) = yield [np.array([len(columns), local_complete, *local_ungrouped])]
    selected, complete, *ungrouped = totals.tolist()

    size = selected
    required = tuple(by for by, count in zip(groupings, ungrouped, strict=True) if is_few(count))
    if required:
        columns = columns.subset(columns.has_values(required))
        local_complete = len(_complete_rows(columns))
        (totals,) = yield [np.array([len(columns), local_complete])]
        size, complete = totals.tolist()

    cohort = _Cohort(
        columns=columns, selected=selected, dropped=selected - size, incomplete=size - complete, required=required
    )
    if is_few(cohort.incomplete):
        return cohort.only_complete()
    return cohort


def _settle_cohort(cohort: _Cohort) -> Sums[_Cohort]:
    """Drop the incomplete rows if a summary's sum and a regression's sum would differ by a few of them."""
    options = cohort.columns.options
    shared = _shared_sums(options)
    outcomes = _shared_outcomes(options)
    if not cohort.incomplete:
        return cohort
    if not shared and not outcomes:
        return cohort

    is_complete = cohort.columns.has_values(model_columns(options))
    incomplete = cohort.columns.subset(~is_complete)
    value_counts = [incomplete.count(by, incomplete.has_values([column])) for column, by in shared]
    outcome_counts = [incomplete.count(outcome) for outcome in outcomes]
    totals = yield value_counts + outcome_counts

    value_totals = totals[: len(shared)]
    if any(_has_few(counts) for counts in value_totals):
        return cohort.only_complete()

    outcome_totals = totals[len(shared) :]
    revealing = [outcome for outcome, counts in zip(outcomes, outcome_totals, strict=True) if _has_few(counts)]
    return replace(cohort, revealing=frozenset(revealing))


def _has_few(counts: NDArray[np.int64]) -> bool:
    return any(is_few(count) for count in counts.tolist())


def _describe(cohort: _Cohort, analyses: list[Method]) -> Sums[tuple[_Cohort, dict[str, ResultTable]]]:
    """Compute the counts and summaries. Return their final cohort, and their tables by name."""
    if analyses:
        cohort = yield from _settle_cohort(cohort)

    tables = yield from together({analysis.name: _compute(analysis, cohort.columns) for analysis in analyses})
    return cohort, tables


def _compute(analysis: Method, columns: Columns) -> Sums[ResultTable]:
    try:
        plan = yield from plan_table(analysis, columns)
        return (yield from plan.compute())
    except AnalysisError as error:
        return ResultTable(error=str(error))


def _publish(table: ResultTable, analysis: Method, cohort: _Cohort) -> ResultTable:
    """Finish a table, and add its numbers of rows, which depend on the study's other tables."""
    table = finish_table(table, analysis)
    if table.error:
        return table

    left_out = cohort.dropped
    is_model = not isinstance(analysis, Count | Summary)
    if is_model:
        left_out += cohort.incomplete
    shown: int | str = show_count(left_out) if left_out else 0
    if is_few(cohort.dropped) and left_out > cohort.dropped:
        shown = HIDDEN

    details = dict(table.details)
    if "events" in details and outcome_column(analysis) in cohort.revealing:
        details["events"] = HIDDEN
    if cohort.dropped:
        details["note"] = (
            f"All tables leave out the rows that lack any of {', '.join(cohort.required)}, so that no two totals "
            f"differ by fewer than {MIN_ROWS} rows. {details.get('note', '')}"
        ).strip()

    rows = show_count(cohort.selected - left_out)
    return msgspec.structs.replace(table, rows=rows, rows_left_out=shown, details=details)
