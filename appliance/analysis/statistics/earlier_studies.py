"""Keeps an analysis from differing from an earlier one by a few persons, whom the two results would reveal.

Three checks follow each other, so that each comes before the sums that it protects:

1. the study's cohort, before anything else is summed;
2. the rows that each entry selects, and their groups, before any value is counted;
3. the complete rows of each model, curve and mean, before any value is summed.

The first fails the study, and the others an entry, a group or a mean.

A study is recorded only once it has passed all three, so one that has failed for too few rows can be corrected.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from appliance.analysis.history import History, SummedRows
from appliance.analysis.interface import AnalysisError, Sums, together
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.complements import find_complements
from appliance.analysis.statistics.conditions import describe_conditions
from appliance.analysis.statistics.differencing import INDISPENSABLE, RowSet
from appliance.analysis.statistics.methods import (
    Count,
    Glm,
    Method,
    Regression,
    Summary,
    Survival,
    columns_by_key,
    table_names,
)
from appliance.analysis.statistics.near_sets import (
    WAIT,
    Comparison,
    Pair,
    compare_sets,
    describe_refusal,
    report_own_persons,
)
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.subgroups import list_sites, needs_site_names
from appliance.analysis.statistics.withholding import NEAR_COMPLEMENT, NEAR_EARLIER, Groups
from appliance.common.small_counts import MIN_ROWS

Withheld = dict[str, dict[str, str]]
"""For each table, the groups that it must withhold, with the reasons."""

_SAME_ROWS = f"{WAIT}, or select the same rows"
_SAME_COMPLETE_ROWS = f"{WAIT}. If a few rows lack a term, drop it, or leave out {MIN_ROWS} more persons with where"


class EarlierStudies:
    """The checks of one analysis, and the sets that it records.

    Attributes:
        sites: the names of the sites, if an entry has ``site_estimates``.
        withheld: the groups that ``check_selections`` has withheld.
        errors: for each table that must not be computed, the reason.
    """

    def __init__(self, history: History, cohort: Columns, options: Options) -> None:
        self._history = history
        self._rows = cohort
        self._options = options
        self._entries = options.analyses
        self.sites: list[str] = []
        self.withheld: Withheld = {}
        self.errors: dict[str, str] = {}
        self._table_size = int(cohort.index.max(initial=0)) + 1
        self._columns = _sources(options, options.analyses)
        self._new_sets: dict[SummedRows, int] = {}
        self._summed_sets: dict[RowSet, SummedRows] = {}

        families = cohort_families(self._columns)
        self._cohort = self._summed(cohort, families, definition=describe_conditions(options.where))

    def check_cohort(self) -> Sums[None]:
        """Raise AnalysisError if the rows of the whole study are near an earlier study's."""
        if not self._columns:  # a plain count sums no column
            return

        comparison = yield from self._compare([self._cohort])
        if pair := comparison.near.get(self._cohort):
            refusal = yield from describe_refusal(self._history, pair, "the study's rows", _SAME_ROWS)
            raise AnalysisError(refusal)
        self._keep(comparison, [self._cohort])

    def check_selections(self, own_site: str) -> Sums[list[Method]]:
        """Set ``withheld``, add to ``errors``, and return the entries that may be computed.

        A summary or a table of curves whose groups are all withheld is returned without its ``by``.
        """
        if needs_site_names(self._options):
            self.sites = yield from list_sites(own_site)

        selections: dict[str, SummedRows] = {}
        groups_by_table: dict[str, dict[str, SummedRows]] = {}
        for analysis in self._entries:
            if families := tuple(f"selection {name}" for name in _sources(self._options, [analysis])):
                selected = _select(self._rows, analysis)
                selections[analysis.name] = self._summed(selected, families, self._define(analysis))
                for table, label, group in _list_groups(analysis, selected, self.sites, own_site):
                    groups = groups_by_table.setdefault(table, {})
                    groups[label] = self._summed(group, families, self._define(analysis, label))
        if not selections:
            return self._entries

        all_groups = [rows for groups in groups_by_table.values() for rows in groups.values()]
        comparison = yield from self._compare([*selections.values(), *all_groups])
        partitions = [list(groups.values()) for groups in groups_by_table.values()]
        complements = yield from find_complements(comparison, partitions)

        near = {name: comparison.near[rows] for name, rows in selections.items() if rows in comparison.near}
        yield from self._refuse_entries(near, "its rows", _SAME_ROWS)
        for analysis in self._entries:
            if selections.get(analysis.name) in complements:
                self._fail(analysis, NEAR_COMPLEMENT)

        self._entries = [analysis for analysis in self._entries if analysis.name not in self.errors]
        for analysis in self._entries:
            if analysis.name in selections:
                self._keep(comparison, [selections[analysis.name]])
            for table in table_names(analysis):
                self._withhold_groups(table, groups_by_table.get(table, {}), comparison, complements)

        # A later study of only such a set would leave the near sets as the rest, so it is near as well.
        for rows, hidden_persons in complements.items():
            self._new_sets[replace(rows, own_hidden_persons=hidden_persons)] = comparison.persons[rows]

        self._entries = [self._without_empty_grouping(analysis) for analysis in self._entries]
        return self._entries

    def check_sums(self, sets: Mapping[str, list[RowSet]], groups: Sequence[Groups]) -> Sums[None]:
        """Withhold the means and the groups that are near earlier ones, and add whole tables that are to ``errors``.

        ``sets`` has the sets of each entry.
        """
        summed = self._summed_sets
        entry_of = {}
        for analysis in self._entries:
            for row_set in sets[analysis.name]:
                if rows := self._describe_sum(analysis, row_set):
                    summed[row_set] = rows
                    entry_of[row_set] = analysis.name
        if not summed:
            return

        comparison = yield from self._compare(list(summed.values()))
        near: dict[str, Pair] = {}
        for row_set, rows in summed.items():
            pair = comparison.near.get(rows)
            if pair is None or row_set.is_withheld:
                continue
            if rows.is_dispensable:
                _withhold_means(row_set, summed)
            elif any(table_groups.resolve([row_set], NEAR_EARLIER) for table_groups in groups):
                report_own_persons(self._history, pair)
            else:
                near[entry_of[row_set]] = pair

        yield from self._refuse_entries(near, "its complete rows or their values", _SAME_COMPLETE_ROWS)
        for name in near:
            for row_set in sets[name]:
                row_set.is_withheld = True
        self._keep(comparison, summed.values())

    def record(self) -> None:
        """Record all sets that have passed, except for those that were withheld since."""
        withheld = {rows for row_set, rows in self._summed_sets.items() if row_set.is_withheld}
        sets = {rows: persons for rows, persons in self._new_sets.items() if rows not in withheld}
        if sets or self._history.allows_difference:  # the record uses up the permission
            self._history.record(self._cohort, sets)

    def _refuse_entries(self, near: Mapping[str, Pair], subject: str, remedy: str) -> Sums[None]:
        parts = {name: describe_refusal(self._history, pair, subject, remedy) for name, pair in near.items()}
        refusals = yield from together(parts)
        for analysis in self._entries:
            if analysis.name in refusals:
                self._fail(analysis, refusals[analysis.name])

    def _fail(self, analysis: Method, error: str) -> None:
        self.errors |= dict.fromkeys(table_names(analysis), f"not computed; see {analysis.name}")
        self.errors[analysis.name] = error

    def _withhold_groups(
        self, table: str, groups: Mapping[str, SummedRows], comparison: Comparison, complements: Collection[SummedRows]
    ) -> None:
        """Withhold a table's near groups and their complements, and keep the others for the record."""
        reasons = {}
        for label, rows in groups.items():
            if pair := comparison.near.get(rows):
                report_own_persons(self._history, pair)
                reasons[label] = NEAR_EARLIER
            elif rows in complements:
                reasons[label] = NEAR_COMPLEMENT
            else:
                self._keep(comparison, [rows])
        if reasons:
            self.withheld[table] = reasons

    def _without_empty_grouping(self, analysis: Method) -> Method:
        if not isinstance(analysis, Summary | Survival) or analysis.by is None:
            return analysis

        labels = self._options.restricted(analysis.where).labels(analysis.by)
        is_any_shown = any(label not in self.withheld.get(analysis.name, ()) for label in labels)
        return analysis if is_any_shown else self._options.ungrouped(analysis)

    def _compare(self, sets: Sequence[SummedRows]) -> Sums[Comparison]:
        return compare_sets(self._history, sets, self._cohort)

    def _keep(self, comparison: Comparison, sets: Iterable[SummedRows]) -> None:
        for rows in sets:
            persons = comparison.persons[rows]
            if persons > 0 and rows not in comparison.repeated:
                self._new_sets[rows] = persons

    def _summed(self, rows: Columns, families: tuple[str, ...], definition: str) -> SummedRows:
        bits = RowSet(columns=rows, families=(), scope="").bits(self._table_size)
        return SummedRows(bits=bits, families=families, columns=self._columns, definition=definition)

    def _define(self, analysis: Method, group: str = "") -> str:
        parts = [describe_conditions(self._options.where), describe_conditions(analysis.where), group]
        return "; ".join(part for part in parts if part)

    def _describe_sum(self, analysis: Method, row_set: RowSet) -> SummedRows | None:
        """Return the rows of a model, a curve or a mean; None for another set.

        The levels of a model's terms are not compared, because nearly every new export changes one of them by a few.
        """
        is_dispensable = row_set.dispensability != INDISPENSABLE
        is_term_level = isinstance(analysis, Regression) and bool(row_set.levels)
        families = tuple(repr(family) for family in dict.fromkeys(row_set.families) if _is_additive(family))
        if "cox" in row_set.families:  # risk sets mix the rows, so only the sums of the same model can be compared
            families = (repr(("cox", *_sources(self._options, [analysis]))),)
        if row_set.is_withheld or is_term_level or not families:
            return None

        columns = self._columns
        if is_dispensable:
            (name,) = row_set.present
            columns = self._options.sources(name)
        elif isinstance(analysis, Glm):  # its estimates can give sums of its columns, however the other columns change
            columns = _sources(self._options, [analysis])

        group = row_set.level_label or row_set.scope.partition(" for ")[2]
        return SummedRows(
            bits=row_set.bits(self._table_size),
            families=families,
            columns=columns,
            definition=self._define(analysis, group),
            is_dispensable=is_dispensable,
        )


def cohort_families(columns: Iterable[str]) -> tuple[str, ...]:
    return tuple(f"cohort {name}" for name in columns)


def _sources(options: Options, analyses: Iterable[Method]) -> tuple[str, ...]:
    """Return the declared columns whose values some entries use."""
    sources: set[str] = set()
    for analysis in analyses:
        for name in options.used_columns(analysis):
            sources.update(options.sources(name))
    return tuple(sorted(sources))


def _is_additive(family: object) -> bool:
    """Return whether a family is that of the sums of one column, or of the curves of one time."""
    return isinstance(family, tuple) and family[0] in ("column", "curve")


def _select(cohort: Columns, analysis: Method) -> Columns:
    """Return the rows that meet an entry's conditions, with only the columns that select and group them."""
    needed = set(analysis.where)
    if by := columns_by_key(analysis).get("by"):
        needed.add(by)
    return cohort.only(needed).select(analysis.where)


def _list_groups(
    analysis: Method, rows: Columns, sites: Sequence[str], own_site: str
) -> Iterator[tuple[str, str, Columns]]:
    """Yield the table, the label and the rows of each group of an entry. The rows without a value of ``by`` are one."""
    by = columns_by_key(analysis).get("by")
    if by and not isinstance(analysis, Count):  # a count shows nothing of a group but its size
        table = analysis.subgroup_table if isinstance(analysis, Regression) else analysis.name
        for code, label in enumerate([*rows.options.labels(by), f"{by} missing"]):
            yield table, label, rows.subset(rows[by] == code)

    if isinstance(analysis, Regression) and analysis.site_estimates:
        for site in sites:
            yield analysis.site_table, site, rows.subset(np.full(len(rows), site == own_site))


def _withhold_means(near: RowSet, row_sets: Iterable[RowSet]) -> None:
    """Withhold a mean, with those of the same table and column from which it would follow."""
    for row_set in row_sets:
        is_same_column = (row_set.scope, row_set.present) == (near.scope, near.present)
        if is_same_column and row_set.dispensability >= near.dispensability:
            row_set.is_withheld = True
