"""Chooses what a binary task's summary withholds, so that a published result reveals no site's small class.

A site with a small class withholds its counts by class, but its accuracy can still give them away, and so can the
total less the other sites' figures. The remedy for the latter is complementary suppression.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from msgspec import UNSET

from appliance.common.ids import NodeName
from appliance.common.small_counts import min_shared_rows
from appliance.node.summary.confusion import find_confusion
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.summary import Role


@dataclass(frozen=True, slots=True, kw_only=True)
class Suppression:
    """The results of which a summary shows only the number of rows.

    Attributes:
        small: the sites that have a small class.
        complements: the further sites that hide them within the sum of their role.
        roles: the roles that have no such site.
        hides_total: whether the results of all sites together are withheld too.
    """

    small: frozenset[NodeName] = frozenset()
    complements: frozenset[NodeName] = frozenset()
    roles: frozenset[Role] = frozenset()
    hides_total: bool = False

    @property
    def sites(self) -> frozenset[NodeName]:
        return self.small | self.complements


def plan_suppression(
    reports: Mapping[NodeName, Metrics], pooled: Metrics, roles: Mapping[NodeName, Role], rows_per_person: int = 0
) -> Suppression:
    """Return what to withhold.

    Args:
        roles: the sites that may have evaluated, also if they share no reports.
        rows_per_person: ``DataHistory.rows_per_person_of_small_class`` of these sites.
    """
    min_rows = min_shared_rows(rows_per_person)
    small = frozenset(site for site, metrics in reports.items() if metrics.sensitivity is UNSET)
    large = {site: metrics for site, metrics in reports.items() if site not in small}

    shows_one_sites_counts = len(roles) == 1 and find_confusion(pooled) is not None
    if shows_one_sites_counts and not large and _is_small_without(pooled, (), min_rows):
        return Suppression(small=frozenset(roles), roles=frozenset(roles.values()), hides_total=True)

    affected_roles = {roles[site] for site in small}
    if len(affected_roles) == 1 and not _is_small_without(pooled, large.values(), min_rows):
        return Suppression(small=small)  # the small sites hide each other

    complements = set()
    withheld_roles = set()
    for role in affected_roles:
        candidates = [site for site in large if roles[site] == role]
        if candidates:
            complements.add(min(candidates, key=lambda site: (_count_events(large[site]), site)))
        else:
            withheld_roles.add(role)

    return Suppression(
        small=small,
        complements=frozenset(complements),
        roles=frozenset(withheld_roles),
        hides_total=bool(withheld_roles and large),
    )


def _is_small_without(pooled: Metrics, others: Collection[Metrics], min_rows: int) -> bool:
    """Return whether the pooled rows less those of other sites have a small class, or may have one."""
    total = find_confusion(pooled)
    if total is None:
        return True

    events = total.events
    non_events = total.non_events
    for metrics in others:
        confusion = find_confusion(metrics)
        if confusion is None:
            return True
        events -= confusion.events
        non_events -= confusion.non_events
    return min(events, non_events) < min_rows


def _count_events(metrics: Metrics) -> int:
    confusion = find_confusion(metrics)
    return 0 if confusion is None else confusion.events
