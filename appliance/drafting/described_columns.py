"""Merges the sites' descriptions of each column. Descriptions count no values, so a ``Column`` has no counts either."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property

import msgspec

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.toml_text import Value
from appliance.drafting.all_sites import merge_varying
from appliance.drafting.cohort import Cohort
from appliance.drafting.columns import Column, Kind
from appliance.drafting.described_sites import DescribedSites
from appliance.protocol.data_descriptions import DescribedColumn
from appliance.protocol.expectations import DATE_UNIT
from appliance.tables.value_matching import ABSENCE_WORDS, is_missing, listed_keys, normalize_value

_KINDS = {
    "number": Kind.NUMBER,
    "date": Kind.DATE,
    "category": Kind.CATEGORY,
    "identifier": Kind.IDENTIFIER,
    "text": Kind.TEXT,
    "unknown": Kind.UNKNOWN,
}


@dataclass(frozen=True, kw_only=True)
class PooledColumn:
    """One column at all sites that have a description.

    Attributes:
        versions: the column at each site that has it, the largest table first.
        detailed: the versions of the sites that describe more than names.
        lacking: the sites whose descriptions lack the column.
    """

    name: str
    versions: dict[str, DescribedColumn]
    detailed: dict[str, DescribedColumn]
    lacking: list[str]

    @property
    def kinds(self) -> set[Kind]:
        """The kinds at the sites that can tell."""
        return {_KINDS[version.type] for version in self.detailed.values()} - {Kind.UNKNOWN}

    @property
    def is_untyped_somewhere(self) -> bool:
        return any(version.type == "unknown" for version in self.detailed.values())

    @property
    def may_hold_numbers(self) -> bool:
        return self.kinds in (set(), {Kind.NUMBER}, {Kind.DATE})

    @property
    def has_units(self) -> bool:
        return any(version.units for version in self.versions.values())

    @property
    def incomplete_sites(self) -> list[str]:
        """The sites that are known to have unlisted values. Any site may have a few rows with such values."""
        return [site for site, version in self.detailed.items() if version.has_other_values or not version.values]

    @property
    def is_constant_at_each_site(self) -> bool:
        counts = {len(version.values) for version in self.detailed.values()}
        return counts == {1} and not self.incomplete_sites

    @property
    def has_one_value(self) -> bool:
        return len(self.category.values) == 1 and not self.incomplete_sites

    @cached_property
    def category(self) -> Column:
        """The column as a category, with the values of all sites; with none if they are too many."""
        unlisted = Column(name=self.name, kind=Kind.CATEGORY, lacking=self.lacking)
        values_by_site = {site: [*version.values] for site, version in self.detailed.items() if version.values}
        if not values_by_site:
            return unlisted

        merged = merge_varying([replace(unlisted, values=values) for values in values_by_site.values()])
        return replace(merged, distinct=len(merged.values), values_by_site=values_by_site)

    def report_undescribed(self) -> Iterator[tuple[str, str]]:
        """Yield a line of the summary if sites have rare values. Only they can tell whether the study lists these."""
        if sites := [site for site in self.incomplete_sites if self.detailed[site].values]:
            yield "undescribed", f"rare values of {self.name} at {format_names(sites)} (checked at approval)"

    def sites_with_more_values(self, count: int) -> list[str]:
        """Return the sites that have more than ``count`` values, or describe none."""
        return [site for site in self.incomplete_sites if not 0 < len(self.detailed[site].values) < count]

    def as_kind(self, kind: Kind) -> Column:
        if kind == Kind.CATEGORY:
            return self.category
        return Column(name=self.name, kind=kind, lacking=self.lacking)

    def common_kind(self) -> Kind:
        """Return the kind that every site with a known type can read, or else why there is none."""
        kinds = self.kinds
        if len(kinds) <= 1:
            return next(iter(kinds), Kind.UNKNOWN)
        if kinds == {Kind.IDENTIFIER, Kind.TEXT}:
            return Kind.IDENTIFIER
        if kinds != {Kind.NUMBER, Kind.CATEGORY} or self.has_units:
            return Kind.CONFLICTING

        # Such as the stages 1 and 2 at one site, and 2a at another.
        are_codes = all(version.values for version in self.detailed.values() if version.type == "number")
        return Kind.CATEGORY if are_codes else Kind.UNTYPED

    def untyped_warnings(self) -> list[str]:
        """Return a warning if a site can't tell the type of a column that the study reads as numbers."""
        sites = [site for site, version in self.detailed.items() if version.type == "unknown"]
        if not sites:
            return []
        return [f"{self.name} may be empty or unreadable at {format_names(sites)}. Ask there, or use another column."]

    def describe_types(self) -> str:
        """Return a text such as "number at east and west; category at north"."""
        sites_by_type = defaultdict(list)
        for site, version in self.versions.items():
            sites_by_type[version.type].append(site)
        return "; ".join(f"{name} at {format_names(sites)}" for name, sites in sites_by_type.items())


class PooledColumns:
    """All described columns of a dataset. The methods raise OperatorError."""

    def __init__(self, sites: DescribedSites) -> None:
        self.sites = sites
        versions_by_key = defaultdict[str, dict[str, DescribedColumn]](dict)
        for site, description in sites.descriptions.items():
            for column in description.columns:
                if key := normalize_value(column.name):
                    versions_by_key[key].setdefault(site, _with_usable_values(column))

        names_only = sites.with_names_only
        self._by_key = {}
        for key, versions in versions_by_key.items():
            self._by_key[key] = PooledColumn(
                name=next(iter(versions.values())).name,
                versions=versions,
                detailed={site: version for site, version in versions.items() if site not in names_only},
                lacking=[site for site in sites.descriptions if site not in versions],
            )

    def __iter__(self) -> Iterator[PooledColumn]:
        """Yield the columns that most sites have first, so that no site's own columns crowd them out of a study."""
        return iter(sorted(self._by_key.values(), key=lambda column: len(column.lacking)))

    def __contains__(self, name: str) -> bool:
        return normalize_value(name) in self._by_key

    def find(self, name: str) -> PooledColumn:
        if name not in self:
            raise OperatorError(
                f"no site describes a column {name} of {self.sites.dataset}", remedy="see p2pfl-node data list"
            )
        return self._by_key[normalize_value(name)]

    def require(self, name: str) -> PooledColumn:
        """Return a column without which a site can't run the study."""
        column = self.find(name)
        if column.lacking:
            raise OperatorError(
                f"every site needs {column.name}, but it is not described at {format_names(column.lacking)}. Choose "
                "other sites with --site, or have the column mapped in node.toml and published there"
            )
        return column

    def review_cohort(self, cohort: Cohort) -> None:
        """Check that each site can apply the conditions, and warn where they may select nothing."""
        for name in cohort.where:
            column = self.require(name)
            if cohort.has_range(name) and not column.may_hold_numbers:
                raise OperatorError(
                    f"--where: a range needs numbers or dates ({name}: {column.describe_types()})",
                    remedy="name its values",
                )
            cohort.require_suitable(name, column.common_kind())

            sites_by_unseen = defaultdict(list)
            for site, version in sorted(column.detailed.items()):
                if version.values:
                    sites_by_unseen[tuple(cohort.unseen_values(name, version.values))].append(site)
            for unseen, sites in sites_by_unseen.items():
                cohort.warn_of_unseen_values(name, unseen, f"the frequent values of {format_names(sites)}")

    def expectations(self, numbers: Iterable[str]) -> tuple[dict[str, Value], list[str]]:
        """Return ``task.options.expect`` for numeric columns, and warnings. A site converts only to a stated unit."""
        expect: dict[str, Value] = {}
        warnings = []
        for name in dict.fromkeys(numbers):
            versions = self.find(name).versions
            units = {site: set(version.units) for site, version in versions.items() if version.units}
            if not units and self.find(name).kinds == {Kind.DATE}:
                expect[name] = {"unit": DATE_UNIT}
            if not units:
                continue

            common = set.intersection(*units.values())
            if not common:
                raise OperatorError(
                    f"{format_names(units)} convert {name} to no common unit. Leave the column out, or have one unit "
                    "added to scale in each node.toml, and published"
                )
            unit = min(common)
            expect[name] = {"unit": unit}
            if others := versions.keys() - units.keys():
                warnings.append(
                    f"{name} is converted to {unit} at {format_names(units)}. Check that it has this unit at "
                    f"{format_names(others)}."
                )
        return expect, warnings


def _with_usable_values(column: DescribedColumn) -> DescribedColumn:
    """Drop the values that a study can't list: missing values, repeated spellings, and those of measurements."""
    values = {}
    if column.type in {"number", "category"} and not column.units:
        for key, value in zip(listed_keys(column.values), column.values, strict=True):
            normalized = normalize_value(value)
            if normalized in ABSENCE_WORDS or not is_missing(normalized):
                values[key] = value
    return msgspec.structs.replace(column, values=tuple(values.values()))
