"""Keeps a study's other tables from dividing the rows that one table withholds.

A table's remainder, its rows outside the shown groups, is safe only as a whole. So tables with the same groups withhold
the same ones. If anything else in the study could divide a remainder, these tables withhold all of their groups, which
leaves the sums of a study without them.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from appliance.analysis.interface import Sums
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import (
    GROUP_MEAN,
    LARGE_PRIME,
    Plan,
    RowSet,
    count_overlaps,
    rank_modulo,
)
from appliance.analysis.statistics.methods import Count, Method, Summary, Survival
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.withholding import COMPLEMENT, GroupedPlan, divided_reason

_FAMILIES = ("remainder",)


@dataclass(frozen=True, slots=True)
class PlannedTable:
    """A table of an entry of ``analyses``, with this site's rows of that entry."""

    analysis: Method
    rows: Columns
    plan: Plan


def protect_remainders(tables: Sequence[PlannedTable]) -> Sums[None]:
    """Withhold further groups and means, until no table divides another table's remainder."""
    hidden = {label for table in tables for label in table.plan.hidden_levels}
    plans_by_column: dict[str | None, list[GroupedPlan]] = {}
    for table in tables:
        if isinstance(table.plan, GroupedPlan):
            table.plan.groups.protect(hidden)
            plans_by_column.setdefault(table.plan.by, []).append(table.plan)

    for plans in plans_by_column.values():
        _withhold_same_groups(plans)

    for by, plans in plans_by_column.items():
        cause = yield from _find_division(by, tables)
        if cause:
            for plan in plans:
                plan.groups.withhold(plan.groups.shown, divided_reason(cause))

    for plans in plans_by_column.values():
        for plan in plans:
            _withhold_means(plan, tables)


def _withhold_same_groups(plans: Sequence[GroupedPlan]) -> None:
    """Repeat until nothing changes, because each table may withhold further groups to protect its own remainder."""
    shared: set[str] = set()
    while True:
        withheld = {label for plan in plans for label in plan.groups.reasons}
        if withheld == shared:
            return

        shared = withheld
        for plan in plans:
            plan.groups.withhold(shared, COMPLEMENT)


def _withhold_means(plan: GroupedPlan, tables: Sequence[PlannedTable]) -> None:
    """Withhold a summary's means within the remainder, for the columns that the shown groups sum too."""
    if not plan.groups.is_partly_shown:
        return

    families = {family for row_set in plan.groups.summed_sets for family in row_set.families}
    for table in tables:
        if not isinstance(table.analysis, Summary) or table.analysis.by != plan.by:
            continue
        for row_set in table.plan.sets:
            is_in_remainder = row_set.dispensability == GROUP_MEAN and row_set.level_label not in plan.groups.shown
            if is_in_remainder and families.intersection(row_set.families):
                row_set.is_withheld = True


def _find_division(by: str | None, tables: Sequence[PlannedTable]) -> Sums[str]:
    """Return what in the study could divide the remainder of a table by a column, or for None, by site; else ""."""
    plans = []
    for table in tables:
        plan = table.plan
        if isinstance(plan, GroupedPlan) and plan.by == by and plan.groups.is_partly_shown:
            plans.append(plan)
            for other in tables:
                if by and (cause := _find_regrouping(by, table.analysis, other.analysis, table.rows.options)):
                    return cause
    if not plans:
        return ""

    # Unrelated columns can coincide too, such as a region and the sites in it. Only their counts show that.
    causes = _known_causes(tables, by)
    known = list(causes)
    divisions = [_divide(plan) for plan in plans]
    parts = [row_set for allowed, hidden in divisions for row_set in (*allowed, *hidden)]
    overlaps = yield from count_overlaps([*known, *parts])
    ((family, gram),) = overlaps.grams.items()
    positions = {row_set: position for position, row_set in enumerate(family)}

    def rank(*sets: RowSet) -> int:
        indices = [positions[row_set] for row_set in sets]
        return rank_modulo(gram[np.ix_(indices, indices)], LARGE_PRIME)

    def is_divided_up_to(last: int) -> bool:
        first_known = known[: last + 1]
        for allowed, hidden in divisions:
            # The hidden sets add fewer dimensions to the known sets if a combination of them is known.
            added_to_table = rank(*allowed, *hidden) - rank(*allowed)
            added_to_study = rank(*first_known, *allowed, *hidden) - rank(*first_known, *allowed)
            if added_to_study < added_to_table:
                return True
        return False

    if not is_divided_up_to(len(known) - 1):
        return ""
    decisive = bisect_left(range(len(known)), True, key=is_divided_up_to)
    return causes[known[decisive]]


def _find_regrouping(by: str, own: Method, other: Method, options: Options) -> str:
    """Return what in two entries selects or groups rows by the sources of ``by`` in different ways; else ""."""
    causes = []
    for entry in (other, own):
        for name in entry.where:
            if own.where.get(name) != other.where.get(name):
                causes.append((name, f"the condition on {name} in the entry {entry.name}"))
    for name in options.used_columns(other):
        if name in options.categories and name != by:
            causes.append((name, _describe_column(name, other)))

    sources = set(options.sources(by))
    for name, cause in causes:
        if sources.intersection(options.sources(name)):
            return cause
    return ""


def _known_causes(tables: Sequence[PlannedTable], by: str | None) -> dict[RowSet, str]:
    """Return the known sets, each with the part of the study that makes it known.

    The sets that most studies have come first. So a later set completes a division, and is named as its cause.
    """
    common = {}
    specific = {}
    for table in tables:
        analysis = table.analysis
        plan = table.plan
        if isinstance(plan, GroupedPlan):
            cause = _describe_column(plan.by, analysis) if plan.by else f"site_estimates in the entry {analysis.name}"
            shown = {_row_set(plan.rows_by_group[label]): cause for label in plan.groups.shown}
            if plan.by == by:
                common.update(shown)
            else:
                specific.update(shown)

        for row_set in _known_sets(table, by):
            if row_set.levels:
                names = " with ".join(name for name, _ in row_set.levels)
                specific[row_set] = _describe_column(names, analysis)
            elif analysis.where:
                specific[row_set] = f"the condition on {', '.join(analysis.where)} in the entry {analysis.name}"
            else:
                common[row_set] = f"the rows of the entry {analysis.name}"
    return common | specific


def _describe_column(name: str, analysis: Method) -> str:
    return f"the column {name} in the entry {analysis.name}"


def _known_sets(table: PlannedTable, by: str | None) -> Iterator[RowSet]:
    """Yield the sets of rows whose values a table sums, or whose size it shows, besides its subgroups or sites.

    The levels of ``by`` in a summary or a term are left out: that table has all of them, under its own minimum counts.
    """
    plan = table.plan
    rows = table.rows
    if isinstance(plan, GroupedPlan) and isinstance(table.analysis, Survival):  # curves have no total
        return

    yield _row_set(rows)
    if isinstance(table.analysis, Count | Summary):
        for name in rows.options.used_columns(table.analysis):
            if name in rows.options.categories and name != by:
                for code in rows.options.codes(name):
                    yield _row_set(rows, levels=((name, code),))
    elif not isinstance(plan, GroupedPlan):
        for row_set in plan.sets:
            if row_set.levels and all(name != by for name, _ in row_set.levels):
                yield _row_set(row_set.columns, levels=row_set.levels)


def _divide(plan: GroupedPlan) -> tuple[list[RowSet], list[RowSet]]:
    """Return the sets of a table's rows that may be known, and those that divide its remainder.

    The smallest groups are not counted: together they are the difference of the other sets.
    """
    allowed = [_row_set(plan.rows)]
    hidden = [_row_set(plan.rows, present=(plan.by,))] if plan.by else []
    for label in plan.groups.countable:
        row_set = _row_set(plan.rows_by_group[label])
        if label in plan.groups.reasons:
            hidden.append(row_set)
        else:
            allowed.append(row_set)
    return allowed, hidden


def _row_set(rows: Columns, levels: tuple[tuple[str, int], ...] = (), present: tuple[str, ...] = ()) -> RowSet:
    return RowSet(columns=rows, families=_FAMILIES, scope="", levels=levels, present=present)
