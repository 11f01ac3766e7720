"""Drafts a study of the task ``tabular`` from the sites' published descriptions. It reads no row."""

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.drafting.cohort import Cohort
from appliance.drafting.columns import FEATURE_KINDS, Column, Kind, format_columns
from appliance.drafting.described_columns import PooledColumn, PooledColumns
from appliance.drafting.described_label import described_label
from appliance.drafting.described_sites import DescribedSites
from appliance.drafting.described_split import described_split
from appliance.drafting.draft import Draft
from appliance.drafting.draft_job import DraftJob
from appliance.drafting.feature_choice import choose_features
from appliance.drafting.label import Label, class_order_warnings
from appliance.drafting.private_study import PrivateDraft
from appliance.drafting.site_differences import has_other_codes
from appliance.drafting.study_text import comment
from appliance.drafting.tabular_plan import TableChoices, TabularPlan, fit_columns, select_kinds
from appliance.tables.value_matching import code_value, normalize_value
from appliance.trainer_jobs.job import Caller

_ASSUMED_ROWS = 1000
"""The size that the training settings suit if no site describes its own."""
_MAX_TYPE_WARNINGS = 10
_UNCHECKED = "label leakage, rare classes, missing values, ranges and copies of rows"
_TREATMENTS = {
    Kind.NUMBER: "It is read as numbers; a site with text in it can't run the study",
    Kind.DATE: "It is read as dates; a site with other text in it can't run the study",
    Kind.CATEGORY: "It is a category; check that the codes mean the same",
    Kind.UNTYPED: "Its numbers are used, and its other values are hashed; to leave it out, use --exclude",
    Kind.CONFLICTING: "It is left out; to use it, add --number or --category",
}


class DescribedTableJob(DraftJob, frozen=True):
    sites: DescribedSites
    choices: TableChoices
    validation_only: tuple[str, ...]

    def run(self, _: Caller) -> Draft:
        choices = self.choices
        if choices.where and self.sites.with_budget:
            raise OperatorError(
                f"{self.sites.dataset} has a privacy budget at {format_names(self.sites.with_budget)}, which allows "
                "no cohort",
                remedy="remove --where, or choose other sites with --site",
            )

        pooled = PooledColumns(self.sites)
        source = _DescribedFeatures(pooled)
        label = described_label(pooled.require(choices.label), choices.classes, is_regression=choices.is_regression)
        split = described_split(pooled, choices.split, label.name)
        cohort = Cohort.parse(choices.where, source.study_name)
        cohort.require_varying(label.name, label.classes)
        pooled.review_cohort(cohort)

        columns = [self._infer(column) for column in pooled]
        columns = choose_features(source, split.mark_columns(columns), label.name, choices.features)
        columns = fit_columns(columns, label, split, choices)
        if not select_kinds(columns, *FEATURE_KINDS):
            raise OperatorError(
                f"the descriptions of {self.sites.dataset} show no usable column besides {label.name}",
                remedy="name the features with --number and --category",
            )

        expect, unit_warnings = pooled.expectations(_numeric_names(columns, label, cohort))
        plan = TabularPlan(
            label=label,
            columns=columns,
            split=split,
            cohort=cohort,
            rows=self._typical_rows(),
            has_trees=choices.has_trees,
            epsilon=choices.epsilon,
            bounds=choices.bounds,
            expect=expect,
            is_described=True,
            has_budget=bool(self.sites.with_budget),
        )
        note = comment(f"Drafted from the sites' descriptions, so not checked for {_UNCHECKED}.")
        report = [*self.sites.report(), *plan.report()]
        if label.classes:
            report += pooled.find(label.name).report_undescribed()
        warnings = [
            *self._warnings(label),
            *plan.warnings(),
            *_type_warnings(pooled, columns),
            *unit_warnings,
        ]
        text = note + plan.render(self.name, self.target)
        if choices.epsilon is not None:
            rows = {site: each.rows for site, each in self.sites.descriptions.items() if each.rows is not None}
            private = PrivateDraft(text, self.target.members, rows, validation_rows={})
            report += private.report(uncovered="the sites' descriptions")
            warnings += private.warnings()
        return Draft(text=text, report=report, warnings=warnings)

    def _infer(self, column: PooledColumn) -> Column:
        kind = column.common_kind()
        is_untrained = bool(column.lacking) and all(site in self.validation_only for site in column.versions)
        if is_untrained and kind in FEATURE_KINDS:
            kind = Kind.UNTRAINED
        elif kind == Kind.NUMBER and column.is_untyped_somewhere and not column.has_units:
            kind = Kind.UNTYPED  # that site may have text in it
        return _feature(column, kind)

    def _typical_rows(self) -> int:
        counts = [each.rows for each in self.sites.descriptions.values() if each.rows is not None]
        return statistics.median_low(counts or [_ASSUMED_ROWS])

    def _warnings(self, label: Label) -> Iterator[str]:
        yield from self.sites.warnings()
        sites = self.sites.with_budget
        if sites and self.choices.epsilon is None:
            yield (
                f"the dataset has a privacy budget at {format_names(sites)}, where the study can't run without "
                "privacy.epsilon: add --epsilon."
            )
        if not self.choices.classes:
            yield from class_order_warnings(label.name, label.classes)


@dataclass(frozen=True, slots=True)
class _DescribedFeatures:
    """The ``FeatureSource`` for descriptions."""

    columns: PooledColumns

    def study_name(self, given: str) -> str:
        return self.columns.find(given).name

    def as_feature(self, column: Column) -> Column:
        raise OperatorError(
            f"--feature: {column.name} is left out ({column.kind})",
            remedy="to use it, name it with --number or --category",
        )

    def as_category(self, column: Column) -> Column:
        return _feature(self.columns.find(column.name), Kind.CATEGORY)

    def as_number(self, column: Column) -> Column:
        pooled = self.columns.find(column.name)
        for site, version in pooled.detailed.items():
            if version.type == "text" or not all(map(_is_number, version.values)):
                raise OperatorError(
                    f"--number: {column.name} has text at {site}", remedy="use --category, or have it mapped"
                )
        return pooled.as_kind(Kind.NUMBER)


def _is_number(value: str) -> bool:
    return not isinstance(code_value(normalize_value(value)), str)


def _feature(pooled: PooledColumn, kind: Kind) -> Column:
    column = pooled.as_kind(kind)
    largest = next(iter(pooled.versions.values()))
    if largest.type == "category" and not largest.values:  # too many values for a smaller site's list
        return replace(column, values=[], distinct=0)
    return column


def _numeric_names(columns: Sequence[Column], label: Label, cohort: Cohort) -> list[str]:
    """Return the columns for which the study may state a unit."""
    names = [column.name for column in select_kinds(columns, Kind.NUMBER)]
    names += cohort.where
    if not label.classes:
        names.append(label.name)
    return names


def _type_warnings(pooled: PooledColumns, columns: Sequence[Column]) -> Iterator[str]:
    mixed = []
    for column in select_kinds(columns, *_TREATMENTS):
        described = pooled.find(column.name)
        has_other_types = len(described.kinds) > 1 or described.is_untyped_somewhere
        if has_other_types and not has_other_codes(column):
            mixed.append(column)

    for column in mixed[:_MAX_TYPE_WARNINGS]:
        types = pooled.find(column.name).describe_types()
        yield f"the type of {column.name} is {types}. {_TREATMENTS[column.kind]}."
    if others := mixed[_MAX_TYPE_WARNINGS:]:
        yield f"the types of {format_columns(others)} differ too; see p2pfl-node data list."
