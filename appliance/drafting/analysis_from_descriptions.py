"""Drafts the built-in statistics from the sites' published descriptions. It reads no row."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.drafting.analysis_columns import ZERO_ONE, AnalysisChoices, AnalysisColumns
from appliance.drafting.cohort import Cohort
from appliance.drafting.columns import Column, Kind
from appliance.drafting.described_columns import PooledColumn, PooledColumns
from appliance.drafting.described_label import described_label
from appliance.drafting.described_sites import DescribedSites
from appliance.drafting.described_split import described_person
from appliance.drafting.draft import Draft
from appliance.drafting.draft_job import DraftJob
from appliance.drafting.label import Label
from appliance.drafting.site_differences import code_warnings
from appliance.drafting.statistics_plan import draft_analyses
from appliance.drafting.study_text import comment
from appliance.tables.value_matching import normalize_value
from appliance.trainer_jobs.job import Ask, Caller

_UNCHECKED = "rare values, missing values and ranges"


class DescribedStatisticsJob(DraftJob, frozen=True):
    """With ``asks``, an ambiguity is a question to the user instead of an error."""

    sites: DescribedSites
    choices: AnalysisChoices
    asks: bool

    def run(self, caller: Caller) -> Draft:
        if sites := self.sites.with_budget:
            raise OperatorError(
                f"{self.sites.dataset} has a privacy budget at {format_names(sites)}, which allows no analysis",
                remedy="choose other sites with --site",
            )

        ask = caller.ask if self.asks else None
        columns = _DescribedColumns(self.sites, ask)
        draft = draft_analyses(self.name, columns, self.choices, self.target)
        return replace(draft, copied={})  # all members can already read the values


class _DescribedColumns(AnalysisColumns):
    def __init__(self, sites: DescribedSites, ask: Ask | None) -> None:
        super().__init__(f"the dataset {sites.dataset}", ask)
        self._columns = PooledColumns(sites)
        self.report += sites.report()
        self.warnings += sites.warnings()

    def study_name(self, name: str) -> str:
        return self._columns.require(name).name

    def term(self, name: str) -> Column:
        column = self._columns.require(name)
        kind = column.common_kind()
        if kind == Kind.CATEGORY:
            return self.as_category(column.category)
        if kind not in {Kind.NUMBER, Kind.DATE}:
            raise OperatorError(f"an analysis can't use {column.name} ({column.describe_types()}); leave it out")
        if kind == Kind.DATE:
            self.report.append(("in days", f"{column.name} (dates count from 1970)"))
        return column.as_kind(Kind.NUMBER)

    def remaining_columns(self, named: Sequence[str]) -> list[Column]:
        others = [column for column in self._columns if column.name not in named]
        return [_default_term(column, needs_all_values=self.needs_all_values(column.name)) for column in others]

    def label(self, name: str, choices: AnalysisChoices) -> Label:
        column = self._columns.require(name)
        label = described_label(column, choices.classes, is_regression=choices.is_regression)
        if label.classes:
            self.report += column.report_undescribed()
        return label

    def duration(self, name: str, until: float | None) -> tuple[Column, float]:
        column = self._columns.require(name)
        if not column.may_hold_numbers:
            raise OperatorError(f"the time {column.name} must be a duration ({column.describe_types()})")
        if until is None:
            raise OperatorError(
                f"descriptions don't show the range of {column.name}; say where the curves end, with --until TIME"
            )
        if Kind.DATE in column.kinds:
            self.warnings.append(f"{column.name} must be the duration of follow-up. A date gives a wrong result.")
        return column.as_kind(Kind.NUMBER), until

    def holds_numbers(self, name: str) -> bool:
        return self._columns.find(name).may_hold_numbers

    def as_category(self, column: Column) -> Column:
        name = column.name
        pooled = self._columns.find(name)
        if not pooled.category.values:
            raise OperatorError(f"an analysis must list the values of {name}, which are not described; leave it out")
        if not self.needs_all_values(name):
            return pooled.category

        self.report += pooled.report_undescribed()
        sites = pooled.incomplete_sites
        is_complete_somewhere = len(sites) < len(pooled.detailed)
        if is_complete_somewhere:
            sites = pooled.sites_with_more_values(len(pooled.category.values))
        if sites:
            self.warnings.append(
                f"not all values of {name} are described at {format_names(sites)}. A site with a value that the "
                f"study does not list can't run it; leave the column out, or have such values mapped there."
            )
        return pooled.category

    def default_reference(self, column: Column) -> str:
        """Return the first of the values that most sites list. One site's own value would make a poor baseline."""
        listings = Counter[str]()
        for version in self._columns.find(column.name).detailed.values():
            listings.update(map(normalize_value, version.values))
        return max(column.values, key=lambda value: listings[normalize_value(value)])

    def codes(self, name: str) -> tuple[int, bool]:
        column = self._columns.find(name)
        count = len(column.category.values)
        # A longer list may be a count, whose rare values are not described.
        return count, count == len(ZERO_ONE) and not column.incomplete_sites

    def identify(self, choices: AnalysisChoices) -> None:
        if choices.group or choices.no_group:
            self.person = choices.group or ""  # operators often leave identifiers out of a description
        elif column := described_person(self._columns):
            self.person = column.name

    def may_repeat(self, _: str) -> bool:
        return True

    def find_varying(self, read: Sequence[Column], _: Cohort) -> list[Column]:
        """Descriptions don't show that, so each site checks it in its review."""
        if read:
            self.report.append(("persons", "if a person's rows differ in these columns, use --first or --last"))
        return []

    def review(self, used: Sequence[Column], cohort: Cohort) -> None:
        self._columns.review_cohort(cohort)
        numbers = [column.name for column in used if column.kind == Kind.NUMBER]
        self.expect, unit_warnings = self._columns.expectations(numbers)
        self.warnings += unit_warnings
        self.warnings += code_warnings(used, is_described=True)
        for name in numbers:
            self.warnings += self._columns.find(name).untyped_warnings()

    def draft(self, text: str) -> Draft:
        note = comment(f"Drafted from the sites' descriptions, so not checked for {_UNCHECKED}.")
        return Draft(text=note + text, report=[*dict.fromkeys(self.report)], warnings=[*dict.fromkeys(self.warnings)])


def _default_term(column: PooledColumn, *, needs_all_values: bool) -> Column:
    """Return a column that the user has not named. It is usable only if every described site can read it."""
    kind = column.common_kind()
    if column.lacking:
        kind = Kind.PARTIAL
    elif kind == Kind.UNTYPED or (column.kinds and column.is_untyped_somewhere):
        kind = Kind.CONFLICTING
    elif column.has_one_value:
        kind = Kind.UNIFORM
    elif kind == Kind.CATEGORY and column.incomplete_sites and needs_all_values:
        return Column(name=column.name, kind=kind)
    return column.as_kind(kind)
