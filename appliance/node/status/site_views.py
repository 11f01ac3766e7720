"""Builds each member's state in the current round."""

from collections.abc import Collection, Mapping

from appliance.common.absence_reasons import OFFLINE_REASONS, Absence
from appliance.common.data_problems import is_failure
from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import StudyState
from appliance.node.status.host_diagnostics import is_disk_low
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.protocol.messages import NodeReport, SiteProblem
from appliance.sdk.views.status import NodeView
from appliance.sdk.views.studies import SiteView


def current_state(core: NodeCore, peers: PeerLiveness) -> StudyState | None:
    """Return the study whose round is open, an analysis between two sums, or else the one that trained last."""
    if (announcement := core.participant.round_announcement) is not None:
        return core.studies.by_name.get(announcement.study)
    latest = core.studies.current
    can_continue = latest and latest.state == "open" and {core.node, *peers.live}.issuperset(latest.fixed_sites)
    return latest if can_continue else core.studies.latest_training


def current_data_problems(core: NodeCore, node: NodeName, report: NodeReport) -> dict[StudyName, SiteProblem]:
    """Return a site's reported problems, except with studies that were deleted, or that it has refused since."""
    return {
        each.study: each
        for each in report.problems or ()
        if (state := core.studies.by_name.get(each.study))
        and state.started_at == each.started_at
        and state.approvals.get(node) is not False
    }


def site_views(core: NodeCore, peers: PeerLiveness, nodes: Mapping[NodeName, NodeView]) -> dict[NodeName, SiteView]:
    """Return each member's state in the open round, as announced by the leader.

    Between rounds, use the absences of the last round, updated with the members' later reports.
    """
    announcement, current = core.participant.round_announcement, current_state(core, peers)
    if current is not None and current.state == "finished":
        announcement = None  # no message ends the round of a study that was stopped
    states = peers.states()
    absent: Mapping[NodeName, Absence] = {}
    if announcement is not None:
        absent = {**announcement.absent, **unable_to_train(peers.live, nodes)}
    elif current is not None and current.state == "open" and current.lineage.head is not None:
        last_absent = {} if current.study.kind.needs_all_sites else current.lineage.head.absent
        absent = _current_absences(last_absent, {core.node, *peers.live}, nodes)
    if current is not None and current.state == "open":  # the leader counts a site that retries as training
        failing = [node for node, view in nodes.items() if is_failure(view.data_problems.get(current.study.name))]
        absent = {**dict.fromkeys(failing, "task"), **absent}
    training = announcement.training if announcement else ()
    views = dict.fromkeys((core.node, *states), SiteView("waiting" if announcement is None else "finished"))
    views |= {member: SiteView("training") for member in training if member in views}
    for member in absent.keys() & views.keys():
        has_refused = current is not None and current.approvals.get(member) is False
        views[member] = SiteView.missing("refused" if has_refused else absent[member])
    if current is not None and (current.study.kind.needs_all_sites or current.study.privacy.sites):
        sites = current.sites(core.aggregator.membership.sites)
        views |= dict.fromkeys(views.keys() - sites, SiteView("waiting"))
    views |= dict.fromkeys(views.keys() & core.studies.member_requests.demoted, SiteView.missing("restoring"))
    for member, state in states.items():
        if state == "down":
            views[member] = SiteView.missing(core.aggregator.membership.shutdown_reasons.get(member, "down"))
    return dict(sorted(views.items()))


def _current_absences(
    absent: Mapping[NodeName, Absence], up: Collection[NodeName], nodes: Mapping[NodeName, NodeView]
) -> dict[NodeName, Absence]:
    """Return the last round's absences that still apply, and any new ones. The next round may be hours away."""

    def is_resolved(node: NodeName, reason: Absence) -> bool:
        node_view = nodes.get(node, NodeView())
        if node not in up or node_view.version is None:
            return node in up and reason in OFFLINE_REASONS
        return reason in (*OFFLINE_REASONS, "trainer") or (reason == "disk" and not is_disk_low(node_view.disk))

    return {node: reason for node, reason in absent.items() if not is_resolved(node, reason)} | unable_to_train(
        up, nodes
    )


def unable_to_train(up: Collection[NodeName], nodes: Mapping[NodeName, NodeView]) -> dict[NodeName, Absence]:
    """Return the live nodes that report being unable to train, with the reason."""
    return {node: view.lacks for node, view in nodes.items() if node in up and view.lacks is not None}
