"""Complementary suppression: a published result must not reveal a small count by subtraction from the total."""

from collections.abc import Mapping

from appliance.aggregation.site_reports import MIN_SHARED_SAMPLES, without_class_metrics
from appliance.common.ids import NodeName
from appliance.node.summary.confusion import find_confusion
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.summary import Role


def find_complement(
    reports: Mapping[NodeName, Metrics], pooled: Metrics, roles: Mapping[NodeName, Role]
) -> NodeName | None:
    """Return the site whose events must be withheld too, so that the withheld sites have no small class together.

    It is the site with the fewest events, if possible with the role of a withholding site: the sum for that role then
    stays known. None if no site needs it.
    """
    total = find_confusion(pooled)
    confusions = {site: find_confusion(metrics) for site, metrics in reports.items()}
    known = {site: confusion for site, confusion in confusions.items() if confusion is not None}
    withholding = reports.keys() - known.keys()
    if total is None or not known or not withholding:
        return None

    events = total.events - sum(confusion.events for confusion in known.values())
    non_events = total.non_events - sum(confusion.non_events for confusion in known.values())
    if min(events, non_events) >= MIN_SHARED_SAMPLES:
        return None

    withholding_roles = {roles[site] for site in withholding}
    candidates = [site for site in known if roles[site] in withholding_roles] or list(known)
    return min(candidates, key=lambda site: (known[site].events, site))


def suppress(reports: Mapping[NodeName, Metrics], site: NodeName | None) -> dict[NodeName, Metrics]:
    """Return the reports as if this site had a small class."""
    if site is None:
        return dict(reports)
    return {**reports, site: without_class_metrics(reports[site])}
