"""Chooses each table's rows from counts alone, so that no sums of values differ by only a few rows.

A table has its own complete rows. If two sums would differ by a few rows, a summary withholds that mean. If whole
tables or two models would, both leave out the rows that either lacks. If that does not help, the study is refused.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from appliance.analysis.interface import AnalysisError, Sums, together, with_error
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.conditions import describe_conditions
from appliance.analysis.statistics.differencing import Plan, RowSet, find_conflicts
from appliance.analysis.statistics.methods import Method, Regression, Summary
from appliance.analysis.statistics.options import MIN_ROWS
from appliance.analysis.statistics.plans import plan_table
from appliance.analysis.statistics.site_differences import comparison_sets
from appliance.analysis.statistics.subgroups import list_sites, plan_sites, plan_subgroups

_MAX_NAMED = 4


@dataclass(frozen=True, slots=True)
class Cohorts:
    """
    Attributes:
        rows, required: by analysis, its rows, and the columns in which all of them have a value.
        plans: by table, its plan, or why its counts refuse it.
        compared: by column, the rows in which the sites compare it.
    """

    rows: dict[str, Columns]
    required: dict[str, frozenset[str]]
    plans: dict[str, Plan | str]
    compared: dict[str, RowSet]


def choose_cohorts(columns: Columns, own: str) -> Sums[Cohorts]:
    """``own`` is this site's name. Raises AnalysisError."""
    options = columns.options
    has_site_estimates = any(isinstance(each, Regression) and each.site_estimates for each in options.analyses)
    sites = (yield from list_sites(own)) if has_site_estimates else []
    required = {each.name: options.required_columns(each) for each in options.analyses}
    while True:  # each repetition adds a required column
        rows = {each.name: _select(columns, each, required[each.name]) for each in options.analyses}
        sets = {each.name: [*_table_sets(each, rows[each.name])] for each in options.analyses}
        # On their own first, because the further counts would describe the few rows that are left out.
        if (yield from _widen(required, sets)):
            continue
        parts = {
            each.name: together({name: with_error(plan) for name, plan in _plans(each, rows[each.name], sites, own)})
            for each in options.analyses
        }
        planned = yield from together(parts)
        cohorts = Cohorts(rows, required, {name: plan for each in planned.values() for name, plan in each.items()}, {})
        for conflict in (yield from find_conflicts([*_definition_sets(columns, rows)])):
            raise _refusal(conflict)
        if any(isinstance(plan, str) for plan in cohorts.plans.values()):
            return cohorts
        sets = {
            name: [each for plan in plans.values() if isinstance(plan, Plan) for each in plan.sets]
            for name, plans in planned.items()
        }
        compared = comparison_sets(options, rows)
        for each in compared.values():
            sets[each.scope].append(each)
        if not (yield from _widen(required, sets)):
            return replace(cohorts, compared=compared)


def _select(columns: Columns, analysis: Method, required: frozenset[str]) -> Columns:
    options = columns.options
    needed = {
        source
        for name in (*options.used_columns(analysis), *analysis.require)
        for source in (name, *options.sources(name))
    }
    columns = columns.only(needed | required)
    return columns.subset(columns.has_values(required)).select(analysis.where)


def _plans(analysis: Method, rows: Columns, sites: list[str], own: str) -> Iterator[tuple[str, Sums[Plan]]]:
    yield analysis.name, plan_table(analysis, rows)
    if isinstance(analysis, Regression) and analysis.by:
        yield analysis.subgroup_table, plan_subgroups(analysis, rows)
    if isinstance(analysis, Regression) and analysis.site_estimates:
        yield analysis.site_table, plan_sites(analysis, rows, sites, own)


def _table_sets(analysis: Method, rows: Columns) -> Iterator[RowSet]:
    yield RowSet(rows, ("table",), analysis.name)
    if isinstance(analysis, Summary | Regression) and analysis.by:
        yield RowSet(rows, ("table",), analysis.name, present=(analysis.by,))


def _definition_sets(columns: Columns, rows: Mapping[str, Columns]) -> Iterator[RowSet]:
    """Yield the groups that the study defines by one column, in the rows of any table: even their counts are shown."""
    options = columns.options
    columns = columns.subset(np.isin(columns.index, np.concatenate([each.index for each in rows.values()])))
    used = {name for each in options.analyses for name in options.used_columns(each)} & options.categories.keys()
    sources = {options.sources(name) for name in used if name in options.derived}
    for name in sorted(name for name in used if options.sources(name) in sources):
        for code in range(len(options.levels(name))):
            yield RowSet(columns, (options.sources(name),), "", ((name, code),))
    for analysis in options.analyses:
        for name, condition in analysis.where.items():
            if options.sources(name) in sources:
                where = {name: condition}
                yield RowSet(
                    columns.subset(columns.matches(where)), (options.sources(name),), describe_conditions(where)
                )


def _widen(required: dict[str, frozenset[str]], sets: Mapping[str, list[RowSet]]) -> Sums[bool]:
    """Give conflicting tables the same required columns, and return whether any changed. Raises AnalysisError."""
    owners = {each: name for name, own in sets.items() for each in own}
    conflicts = yield from find_conflicts([*owners], ignores_small=True)
    before = dict(required)
    for conflict in conflicts:
        union = frozenset[str]().union(*(before[owners[each]].union(each.present) for each in conflict))
        for each in conflict:
            required[owners[each]] |= union
    if conflicts and required == before:
        raise _refusal(conflicts[0])
    return bool(conflicts)


def _refusal(conflict: Sequence[RowSet]) -> AnalysisError:
    labels = [*dict.fromkeys(each.label for each in conflict)]
    names = "; ".join(labels[:_MAX_NAMED]) + f"; and {len(labels) - _MAX_NAMED} more" * (len(labels) > _MAX_NAMED)
    finding = ("has", "differ in", "add up to a rest, such as a site without an estimate, of")[
        min(len(conflict), 3) - 1
    ]
    return AnalysisError(
        f"{names} {finding} fewer than {MIN_ROWS} rows, which sums would disclose. No value was summed; use wider or "
        "equal groups, or remove a by, where, ph_test or site_estimates"
    )
