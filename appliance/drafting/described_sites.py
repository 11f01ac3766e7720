"""The published descriptions of one dataset at a study's sites."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from appliance.common.absence_reasons import format_names
from appliance.protocol.data_descriptions import DataDescription
from appliance.sdk.views.datasets import SiteDatasets

_REASONS = {
    "known": "not published",
    "unreachable": "unreachable",
    "invalid": "invalid answer",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DescribedSites:
    """What a study's sites have said about a dataset.

    Attributes:
        descriptions: by site, the largest table first.
        undescribed: why each of the other sites has no description.
    """

    dataset: str
    descriptions: dict[str, DataDescription]
    undescribed: dict[str, str]

    @classmethod
    def collect(cls, answers: Sequence[SiteDatasets], dataset: str) -> "DescribedSites":
        found = {}
        undescribed = {}
        for answer in answers:
            if dataset in answer.datasets:
                found[answer.site] = answer.datasets[dataset]
            else:
                undescribed[answer.site] = _REASONS[answer.state]

        largest_first = sorted(found, key=lambda site: (-(found[site].rows or 0), site))
        descriptions = {site: found[site] for site in largest_first}
        return cls(dataset=dataset, descriptions=descriptions, undescribed=undescribed)

    @property
    def with_budget(self) -> list[str]:
        return [site for site, description in self.descriptions.items() if description.has_budget]

    @property
    def with_names_only(self) -> list[str]:
        """The sites that describe no types and no values, because of a privacy budget or a tiny table."""
        return [site for site, description in self.descriptions.items() if not description.rows]

    def explain_undescribed(self) -> str:
        sites = format_names([f"{site} ({reason})" for site, reason in self.undescribed.items()])
        return (
            f"there is no description of {self.dataset} from {sites}. A site's operator publishes one with "
            f"p2pfl-node data publish {self.dataset}"
        )

    def report(self) -> Iterator[tuple[str, str]]:
        count = len(self.descriptions)
        sites = "1 site" if count == 1 else f"{count} sites"
        dates = {description.published for description in self.descriptions.values()}
        preposition = "on" if len(dates) == 1 else "since"
        yield "data", f"{self.dataset}, as described by {sites} {preposition} {min(dates)}"
        if names_only := self.with_names_only:
            yield "", f"only column names from {format_names(names_only)}"

    def warnings(self) -> Iterator[str]:
        if self.undescribed:
            yield f"{self.explain_undescribed()}. The study may not run there; to choose other sites, use --site."
