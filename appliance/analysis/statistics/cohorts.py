"""Chooses each table's rows from counts alone, so that no sums of values differ by only a few rows.

A table has its own complete rows. If two sums would differ by a few rows, a summary withholds that mean. If two whole
tables or two models would differ by a few rows, each leaves out the rows that the other lacks. If that does not help,
a table of subgroups or sites withholds the groups concerned, and otherwise the study is rejected.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from appliance.analysis.interface import AnalysisError, Sums, together, with_error
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.conditions import describe_conditions
from appliance.analysis.statistics.differencing import Plan, RowSet, count_overlaps
from appliance.analysis.statistics.earlier_studies import EarlierStudies, Withheld
from appliance.analysis.statistics.methods import Cox, Glm, Method, Regression, Summary
from appliance.analysis.statistics.plans import plan_table
from appliance.analysis.statistics.remainders import PlannedTable, protect_remainders
from appliance.analysis.statistics.site_differences import comparison_sets
from appliance.analysis.statistics.subgroups import list_sites, needs_site_names, plan_sites, plan_subgroups
from appliance.analysis.statistics.summary_groups import plan_shown_groups
from appliance.analysis.statistics.withholding import GroupedPlan, Groups
from appliance.common.small_counts import MIN_ROWS

_MAX_NAMED = 4


@dataclass(frozen=True, slots=True)
class Cohorts:
    """The rows that a study's tables use.

    Attributes:
        rows: this site's rows of each analysis.
        required: for each analysis, the columns in which all of its rows have a value.
        plans: the plan of each table, or the error for which its counts reject the table. A table that is too near an
            earlier study's has neither.
        compared: for each column, the rows in which the sites compare the column.
    """

    rows: dict[str, Columns]
    required: dict[str, frozenset[str]]
    plans: dict[str, Plan | str]
    compared: dict[str, RowSet]


def choose_cohorts(columns: Columns, own_site: str, earlier: EarlierStudies | None) -> Sums[Cohorts]:
    """Choose the rows of each analysis, and plan its tables. Raises AnalysisError if sums would disclose a few rows.

    ``earlier`` is None for a stored result whose version made no comparison with earlier studies.
    """
    options = columns.options
    sites: list[str] = []
    withheld: Withheld = {}
    if earlier:
        sites, withheld = earlier.sites, earlier.withheld
    elif needs_site_names(options):
        sites = yield from list_sites(own_site)

    required = {analysis.name: options.required_columns(analysis) for analysis in options.analyses}
    while True:  # each repetition adds a required column
        rows = {analysis.name: _select(columns, analysis, required[analysis.name]) for analysis in options.analyses}

        # Compare whole tables before planning them. Otherwise the detailed counts of a plan, taken before and after
        # a few rows are left out, would describe these rows.
        table_sets = {analysis.name: _table_sets(analysis, rows[analysis.name]) for analysis in options.analyses}
        has_added_columns = yield from _resolve_conflicts(required, table_sets, groups=())
        if has_added_columns:
            continue

        planning = {}
        for analysis in options.analyses:
            planning[analysis.name] = _plan_tables(analysis, rows[analysis.name], sites, own_site, withheld)
        plans_by_analysis = yield from together(planning)
        plans = {name: plan for tables in plans_by_analysis.values() for name, plan in tables.items()}

        definition_sets = list(_definition_sets(columns, rows))
        overlaps = yield from count_overlaps(definition_sets)
        if conflicts := overlaps.find_conflicts():
            raise _conflict_error(conflicts[0])
        if any(isinstance(plan, str) for plan in plans.values()):
            return Cohorts(rows=rows, required=required, plans=plans, compared={})

        tables = list(_planned_tables(options.analyses, rows, plans_by_analysis))
        yield from protect_remainders(tables)

        summed_sets = {name: _planned_sets(analysis_plans) for name, analysis_plans in plans_by_analysis.items()}
        compared = comparison_sets(options, rows)
        for row_set in compared.values():
            summed_sets[row_set.scope].append(row_set)

        groups = [plan.groups for plan in plans.values() if isinstance(plan, GroupedPlan)]
        shown_before = [table_groups.shown for table_groups in groups]
        has_added_columns = yield from _resolve_conflicts(required, summed_sets, groups)
        if has_added_columns:
            continue

        if earlier:
            yield from earlier.check_sums(summed_sets, groups)
        if shown_before != [table_groups.shown for table_groups in groups]:
            yield from protect_remainders(tables)
        if earlier:
            earlier.record()
            plans = {name: plan for name, plan in plans.items() if name not in earlier.errors}
        return Cohorts(rows=rows, required=required, plans=plans, compared=compared)


def _select(columns: Columns, analysis: Method, required: frozenset[str]) -> Columns:
    """Return the rows that have all required values and meet an analysis's conditions, with only its columns."""
    options = columns.options
    needed = set(required)
    for name in (*options.used_columns(analysis), *analysis.require):
        needed.add(name)
        needed.update(options.sources(name))

    columns = columns.only(needed)
    complete = columns.subset(columns.has_values(required))
    return complete.select(analysis.where)


def _plan_tables(
    analysis: Method, rows: Columns, sites: list[str], own_site: str, withheld: Withheld
) -> Sums[dict[str, Plan | str]]:
    """Return the plan or the error of each of an analysis's tables."""
    parts = {}
    if isinstance(analysis, Summary) and analysis.by and analysis.name in withheld:
        parts[analysis.name] = plan_shown_groups(analysis, rows, withheld[analysis.name])
    else:
        parts[analysis.name] = plan_table(analysis, rows)

    if isinstance(analysis, Glm | Cox):
        if analysis.by:
            table = analysis.subgroup_table
            parts[table] = plan_subgroups(analysis, rows, withheld.get(table, ()))
        if analysis.site_estimates:
            table = analysis.site_table
            parts[table] = plan_sites(analysis, rows, sites, own_site, withheld.get(table, ()))

    plans = yield from together({name: with_error(part) for name, part in parts.items()})
    for name, plan in plans.items():
        if isinstance(plan, GroupedPlan):
            plan.groups.exclude(withheld.get(name, {}))
    return plans


def _planned_tables(
    analyses: Sequence[Method], rows: Mapping[str, Columns], plans: Mapping[str, Mapping[str, Plan | str]]
) -> Iterator[PlannedTable]:
    for analysis in analyses:
        for plan in plans[analysis.name].values():
            if isinstance(plan, Plan):
                yield PlannedTable(analysis=analysis, rows=rows[analysis.name], plan=plan)


def _planned_sets(plans: Mapping[str, Plan | str]) -> list[RowSet]:
    sets = []
    for plan in plans.values():
        if isinstance(plan, Plan):
            sets += plan.sets
    return sets


def _table_sets(analysis: Method, rows: Columns) -> list[RowSet]:
    """Return the set of all rows of an analysis and, if it sums by groups, the set of the rows that have a group."""
    sets = [RowSet(columns=rows, families=("table",), scope=analysis.name)]
    if isinstance(analysis, Summary | Regression) and analysis.by:
        sets.append(RowSet(columns=rows, families=("table",), scope=analysis.name, present=(analysis.by,)))
    return sets


def _definition_sets(columns: Columns, rows: Mapping[str, Columns]) -> Iterator[RowSet]:
    """Yield the groups that categories and conditions define on the source columns of any derived category.

    The groups cover the rows of all tables. They must not differ by a few rows, because even their counts are shown.
    """
    options = columns.options
    used_positions = np.concatenate([analysis_rows.index for analysis_rows in rows.values()])
    used_rows = columns.subset(np.isin(columns.index, used_positions))

    categories: set[str] = set()
    for analysis in options.analyses:
        categories.update(name for name in options.used_columns(analysis) if name in options.categories)
    regrouped_sources = {options.sources(name) for name in categories if name in options.derived}

    for name in sorted(categories):
        sources = options.sources(name)
        if sources in regrouped_sources:
            for code in options.codes(name):
                yield RowSet(columns=used_rows, families=(sources,), scope="", levels=((name, code),))

    for analysis in options.analyses:
        for name, condition in analysis.where.items():
            sources = options.sources(name)
            if sources in regrouped_sources:
                where = {name: condition}
                matching_rows = used_rows.subset(used_rows.matches(where))
                yield RowSet(columns=matching_rows, families=(sources,), scope=describe_conditions(where))


def _resolve_conflicts(
    required: dict[str, frozenset[str]], sets: Mapping[str, list[RowSet]], groups: Sequence[Groups]
) -> Sums[bool]:
    """Give conflicting analyses the same columns in ``required``, and return whether ``required`` has changed.

    If there is no column to add, withhold conflicting ``groups``. Raises AnalysisError if a conflict remains.
    """
    analysis_of = {}
    for name, row_sets in sets.items():
        for row_set in row_sets:
            analysis_of[row_set] = name

    overlaps = yield from count_overlaps(list(analysis_of))
    conflicts = overlaps.find_conflicts(ignores_small=True)
    if not conflicts:
        return False

    before = dict(required)
    for conflict in conflicts:
        shared_columns: set[str] = set()
        for row_set in conflict:
            shared_columns.update(before[analysis_of[row_set]])
            shared_columns.update(row_set.present)
        for row_set in conflict:
            required[analysis_of[row_set]] |= shared_columns

    if required != before:
        return True

    while conflicts:
        conflict = conflicts[0]
        # A study's later tables give way first, and any() stops at the first table that withholds a group.
        is_resolved = any(table_groups.resolve(conflict) for table_groups in reversed(groups))
        if not is_resolved:
            raise _conflict_error(conflict)
        conflicts = overlaps.find_conflicts(ignores_small=True)
    return False


def _conflict_error(conflict: Sequence[RowSet]) -> AnalysisError:
    labels = list(dict.fromkeys(row_set.label for row_set in conflict))
    names = "; ".join(labels[:_MAX_NAMED])
    unnamed = len(labels) - _MAX_NAMED
    if unnamed > 0:
        names += f"; and {unnamed} more"

    if len(conflict) == 1:
        finding = "has"
    elif len(conflict) == 2:
        finding = "differ in"
    else:
        finding = "add up to a rest, such as a site without an estimate, of"

    return AnalysisError(
        f"{names} {finding} fewer than {MIN_ROWS} rows, which sums would disclose. No value was summed; use wider or "
        "equal groups, or remove a by, where, ph_test or site_estimates"
    )
