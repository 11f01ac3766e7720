"""Keeps a study's other tables from dividing the rows that one table withholds.

A table's remainder, its rows outside the shown groups, is safe only as a whole. So tables with the same groups withhold
the same ones. If anything else in the study could divide a remainder, these tables withhold all of their groups, which
leaves the sums of a study without them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from appliance.analysis.interface import Sums
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import GROUP_MEAN, Integers, Plan, RowSet, count_overlaps
from appliance.analysis.statistics.methods import Count, Method, Summary, Survival
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.withholding import COMPLEMENT, DIVIDED, GroupedPlan

_FAMILIES = ("remainder",)
_PRIME = 2**31 - 1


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
        is_divided = yield from _is_any_divided(by, tables)
        if is_divided:
            for plan in plans:
                plan.groups.withhold(plan.groups.shown, DIVIDED)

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


def _is_any_divided(by: str | None, tables: Sequence[PlannedTable]) -> Sums[bool]:
    """Return whether the study could divide the remainder of a table by a column, or for None, by site."""
    plans = []
    for table in tables:
        plan = table.plan
        if isinstance(plan, GroupedPlan) and plan.by == by and plan.groups.is_partly_shown:
            plans.append(plan)
            if by and any(_regroups(by, table.analysis, other.analysis, table.rows.options) for other in tables):
                return True
    if not plans:
        return False

    # Unrelated columns can coincide too, such as a region and the sites in it. Only their counts show that.
    known = [row_set for table in tables for row_set in _known_sets(table, by)]
    divisions = [_divide(plan) for plan in plans]
    parts = [row_set for allowed, hidden in divisions for row_set in (*allowed, *hidden)]
    overlaps = yield from count_overlaps([*known, *parts])
    ((family, gram),) = overlaps.grams.items()
    positions = {row_set: position for position, row_set in enumerate(family)}

    def rank(*sets: RowSet) -> int:
        indices = [positions[row_set] for row_set in sets]
        return _rank(gram[np.ix_(indices, indices)])

    for allowed, hidden in divisions:
        # The hidden sets add fewer dimensions to the known sets if a combination of them is known.
        added_to_table = rank(*allowed, *hidden) - rank(*allowed)
        added_to_study = rank(*known, *allowed, *hidden) - rank(*known, *allowed)
        if added_to_study < added_to_table:
            return True
    return False


def _regroups(by: str, own: Method, other: Method, options: Options) -> bool:
    """Return whether an entry selects or groups rows by the sources of ``by``, in another way than ``own``."""
    conditions = own.where.keys() | other.where.keys()
    columns = [name for name in conditions if own.where.get(name) != other.where.get(name)]
    columns += [name for name in options.used_columns(other) if name in options.categories and name != by]

    sources = set(options.sources(by))
    return any(sources.intersection(options.sources(name)) for name in columns)


def _known_sets(table: PlannedTable, by: str | None) -> Iterator[RowSet]:
    """Yield the sets of rows whose values a table sums, or whose size it shows.

    The levels of ``by`` in a summary or a term are left out: that table has all of them, under its own minimum counts.
    """
    plan = table.plan
    rows = table.rows
    if isinstance(plan, GroupedPlan):
        for label in plan.groups.shown:
            yield _row_set(plan.rows_by_group[label])
        if isinstance(table.analysis, Survival):  # curves have no total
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


def _rank(gram: Integers) -> int:
    """Return a matrix's rank by elimination modulo a large prime, which gives the same result on every machine."""
    matrix = gram % _PRIME
    rank = 0
    while matrix.size:
        candidates = np.flatnonzero(matrix[:, 0])
        if len(candidates) > 0:
            pivot_row = matrix[candidates[0]]
            matrix = (matrix * pivot_row[0] - np.outer(matrix[:, 0], pivot_row)) % _PRIME
            rank += 1
        matrix = matrix[:, 1:]
    return rank
