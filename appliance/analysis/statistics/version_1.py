"""Version 1 of ``statistics``, in which all tables share one cohort. Its sums and results must never change.

Studies that start before protocol 3 use it, and stored ones are recomputed with it.
"""

from dataclasses import dataclass, replace
from typing import Any

import msgspec
import numpy as np

from appliance.analysis.interface import AnalysisError, Sums, together
from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.methods import Count, Cox, Glm, Logistic, Method, Summary
from appliance.analysis.statistics.options import MIN_ROWS, Options
from appliance.analysis.statistics.plans import finish_table, plan_table
from appliance.analysis.statistics.suppression import HIDDEN, is_few, show_count


def model_columns(options: Options) -> list[str]:
    """Return the columns in which a row must have values to be used by any regression or survival curve."""
    return sorted({column for each in options.analyses for column in options.required_columns(each)})


def summary_groupings(options: Options) -> list[str]:
    return sorted({each.by for each in options.analyses if isinstance(each, Summary) and each.by})


def _shared_sums(options: Options) -> list[tuple[str, str | None]]:
    """Return each number that both a summary and a regression sum, with the summary's grouping.

    The grouping matters even if it is no term, because all complete rows may be in one group.
    """
    shared = (
        (column, summary.by)
        for model in options.analyses
        if isinstance(model, Glm)
        for column in options.used_columns(model)
        if column in options.numbers
        for summary in options.analyses
        if isinstance(summary, Summary)
    )
    return list(dict.fromkeys(shared))


def _shared_outcomes(options: Options) -> list[str]:
    """Return the outcomes whose events a regression counts, if a count or a summary may count them too."""
    if not any(isinstance(each, Count | Summary) for each in options.analyses):
        return []
    events = {each.event for each in options.analyses if isinstance(each, Cox)}
    return sorted(events | {each.outcome for each in options.analyses if isinstance(each, Logistic)})


def describe_cohort(options: Options) -> str:
    """Describe the totals that choose the rows."""
    text = "Rows: the number of selected rows"
    if grouping := summary_groupings(options):
        text += f", and of those without a value in {' and in '.join(grouping)}"
    if not model_columns(options):
        return f"{text}."
    text += f". The number of complete rows, which have {', '.join(model_columns(options))}."
    text += " Regressions and curves use only these."
    counts = [f"of rows that have {column}{f' for each {by}' if by else ''}" for column, by in _shared_sums(options)]
    counts += [f"of each value of {outcome}" for outcome in _shared_outcomes(options)]
    return f"{text} Among the incomplete rows, the counts {', '.join(counts)}." if counts else text


@dataclass(frozen=True, slots=True)
class _Cohort:
    """The rows of counts and summaries. Models use the complete ones among them. All numbers are totals.

    Attributes:
        selected: the number of rows that match ``where``.
        dropped: the number of those that every table leaves out, because they lack a value in ``required``.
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
        required = tuple(sorted({*self.required, *model_columns(self.columns.options)}))
        return _Cohort(_complete(self.columns), self.selected, self.dropped + self.incomplete, 0, required)


def _complete(columns: Columns) -> Columns:
    return columns.subset(columns.has_values(model_columns(columns.options)))


def statistics(columns: Columns) -> Sums[dict[str, ResultTable]]:
    cohort = yield from _select_rows(columns)
    analyses, complete = columns.options.analyses, _complete(cohort.columns)
    models = [each for each in analyses if not isinstance(each, Count | Summary)]
    descriptions = _describe(cohort, [each for each in analyses if each not in models])
    parts: dict[str, Sums[Any]] = {
        "descriptions": descriptions,
        "models": together({each.name: _compute(each, complete) for each in models}),
    }
    results = yield from together(parts)
    cohort, tables = results["descriptions"]
    tables |= results["models"]
    return {each.name: _publish(tables[each.name], each, cohort) for each in analyses}


def _select_rows(columns: Columns) -> Sums[_Cohort]:
    """Drop the incomplete rows if they are few, and likewise those that lack a summary's group."""
    grouping = summary_groupings(columns.options)
    lacking = [(~columns.has_values([by])).sum() for by in grouping]
    (totals,) = yield [np.array([len(columns), len(_complete(columns)), *lacking])]
    selected, complete, *lacking = totals.tolist()
    size, required = selected, tuple(by for by, count in zip(grouping, lacking, strict=True) if is_few(count))
    if required:
        columns = columns.subset(columns.has_values(required))
        (totals,) = yield [np.array([len(columns), len(_complete(columns))])]
        size, complete = totals.tolist()
    cohort = _Cohort(columns, selected, selected - size, size - complete, required)
    return cohort.only_complete() if is_few(cohort.incomplete) else cohort


def _settle_cohort(cohort: _Cohort) -> Sums[_Cohort]:
    """Drop the incomplete rows if a summary's sum and a regression's sum would differ by a few of them."""
    options = cohort.columns.options
    incomplete = cohort.columns.subset(~cohort.columns.has_values(model_columns(options)))
    shared, outcomes = _shared_sums(options), _shared_outcomes(options)
    if not cohort.incomplete or not (shared or outcomes):
        return cohort
    totals = yield [
        *(incomplete.count(by, incomplete.has_values([column])) for column, by in shared),
        *(incomplete.count(outcome) for outcome in outcomes),
    ]
    has_few = [any(map(is_few, counts.tolist())) for counts in totals]
    if any(has_few[: len(shared)]):
        return cohort.only_complete()
    revealing = (outcome for outcome, few in zip(outcomes, has_few[len(shared) :], strict=True) if few)
    return replace(cohort, revealing=frozenset(revealing))


def _describe(cohort: _Cohort, analyses: list[Method]) -> Sums[tuple[_Cohort, dict[str, ResultTable]]]:
    if analyses:
        cohort = yield from _settle_cohort(cohort)
    return cohort, (yield from together({each.name: _compute(each, cohort.columns) for each in analyses}))


def _compute(analysis: Method, columns: Columns) -> Sums[ResultTable]:
    try:
        plan = yield from plan_table(analysis, columns)
        return (yield from plan.compute())
    except AnalysisError as error:
        return ResultTable(error=str(error))


def _publish(table: ResultTable, analysis: Method, cohort: _Cohort) -> ResultTable:
    """Add what depends on the study's other tables."""
    table = finish_table(table, analysis)
    if table.error:
        return table
    details = dict(table.details)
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
    rows = show_count(cohort.selected - left_out)
    return msgspec.structs.replace(table, rows=rows, rows_left_out=shown, details=details)
