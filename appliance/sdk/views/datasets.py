"""The descriptions of datasets that the members have published."""

from collections.abc import Iterable
from typing import Any, Literal

from msgspec import Struct

from appliance.common.ids import DataName, NodeName
from appliance.protocol.data_descriptions import DataDescription

DescriptionState = Literal["known", "unreachable", "invalid"]


class SiteDatasets(Struct, frozen=True, kw_only=True):
    """What one member has published.

    Attributes:
        state: ``known`` if ``datasets`` is the site's answer, which is empty if it has published nothing. Otherwise,
            why its descriptions are unknown: it is ``unreachable``, or its answer is ``invalid``.
        withheld: for this node's own site, why each of its outdated descriptions is no longer published.
    """

    site: NodeName
    state: DescriptionState
    datasets: dict[DataName, DataDescription] = {}
    withheld: dict[DataName, str] = {}


def description_rows(sites: Iterable[SiteDatasets]) -> list[dict[str, Any]]:
    """Return a record for each site, dataset and column. A site without descriptions has one, with its state."""
    fields = ("dataset", "published", "rows", "has_budget", "column", "type", "values", "has_other_values", "units")
    rows = []
    for site in sites:
        site_fields = {"site": site.site, "state": site.state}
        if not site.datasets:
            rows.append({**site_fields, **dict.fromkeys(fields)})

        for name, description in site.datasets.items():
            for column in description.columns:
                row = {
                    **site_fields,
                    "dataset": name,
                    "published": description.published,
                    "rows": description.rows,
                    "has_budget": description.has_budget,
                    "column": column.name,
                    "type": column.type,
                    "values": list(column.values),
                    "has_other_values": column.has_other_values,
                    "units": list(column.units),
                }
                rows.append(row)
    return rows
