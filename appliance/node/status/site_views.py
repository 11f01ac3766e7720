"""Builds each member's state in the current round."""

from collections.abc import Collection, Iterable, Mapping
from typing import TypeVar

from appliance.common.absence_reasons import OFFLINE_REASONS, Absence
from appliance.common.data_problems import TABLE_FAILURES, is_failure
from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.studies.index import find_latest_training
from appliance.federation.studies.state import StudyState
from appliance.node.status.host_diagnostics import is_disk_low
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.protocol.messages import SiteProblem, SiteReadiness
from appliance.sdk.views.status import NodeView
from appliance.sdk.views.studies import SiteView

_Reported = TypeVar("_Reported", SiteProblem, SiteReadiness)


def current_state(core: NodeCore, peers: PeerLiveness) -> StudyState | None:
    """Return the study whose round is open, an analysis between two sums, or else the study that trained last."""
    announcement = core.participant.round_announcement
    if announcement is not None:
        return core.studies.by_name.get(announcement.study)

    latest = core.studies.current
    if latest is not None and latest.state == "open":
        up = {core.node, *peers.live}
        if up.issuperset(latest.fixed_sites):
            return latest

    trained = core.studies.latest_training
    if trained is not None and trained.state == "finished":  # it may have used the interval of another study
        return find_latest_training(list(core.studies.select(core.board.rounds).values())) or trained
    return trained


def current_data_problems(core: NodeCore, node: NodeName, reported: Iterable[_Reported]) -> dict[StudyName, _Reported]:
    """Return a site's reported problems, except with studies that were deleted, or that the site has refused since."""
    problems = {}
    for problem in reported:
        state = core.studies.by_name.get(problem.study)
        if state is None or state.started_at != problem.started_at:
            continue  # the study was deleted, and a new study may have its name
        has_refused = state.approvals.get(node) is False
        if not has_refused:
            problems[problem.study] = problem
    return problems


def site_views(core: NodeCore, peers: PeerLiveness, nodes: Mapping[NodeName, NodeView]) -> dict[NodeName, SiteView]:
    """Return each member's state in the open round, as announced by the leader.

    Between rounds, use the absences of the last round, updated with the members' later reports.
    """
    current = current_state(core, peers)
    round_ = None if current is None else core.board.rounds.get(current.study.name)
    if round_ is not None and (core.leader is None or core.membership.now < round_.begins_at):
        round_ = None

    # Each of the following steps overrides the earlier steps.
    peer_states = peers.states()
    views = _working_views(core, (core.node, *peer_states), round_)

    absent = _round_absences(core, peers, nodes, current, round_)
    for member in absent.keys() & views.keys():
        has_refused = current is not None and current.approvals.get(member) is False
        if has_refused:
            views[member] = SiteView.missing("refused")
        else:
            views[member] = SiteView.missing(absent[member])

    if current is not None:
        has_own_sites = current.study.kind.needs_all_sites or current.study.privacy.sites
        if has_own_sites:
            outside_study = views.keys() - current.sites(core.aggregator.membership.sites)
            for member in outside_study:
                views[member] = SiteView("waiting")

    for member in views.keys() & core.studies.member_requests.demoted:
        views[member] = SiteView.missing("restoring")

    for member, state in peer_states.items():
        if state == "down":
            reason = core.aggregator.membership.shutdown_reasons.get(member, "down")
            views[member] = SiteView.missing(reason)
    return dict(sorted(views.items()))


def _working_views(
    core: NodeCore, members: Collection[NodeName], round_: RoundParticipation | None
) -> dict[NodeName, SiteView]:
    """Return each member's state as if no member were absent."""
    if round_ is None:
        return dict.fromkeys(members, SiteView("waiting"))

    views = dict.fromkeys(members, SiteView("finished"))
    for member in core.membership.still_training(round_):
        if member in views:
            views[member] = SiteView("training")
    return views


def _round_absences(
    core: NodeCore,
    peers: PeerLiveness,
    nodes: Mapping[NodeName, NodeView],
    current: StudyState | None,
    round_: RoundParticipation | None,
) -> dict[NodeName, Absence]:
    """Return the sites that are absent from the open round or, between rounds, would be absent from the next round."""
    absent: dict[NodeName, Absence] = {}
    if round_ is not None:
        absent.update(core.membership.absent(round_))
        absent.update(unable_to_train(peers.live, nodes))
    if current is None or current.state != "open":
        return absent

    if round_ is None and current.lineage.head is not None:
        last_absent = {} if current.study.kind.needs_all_sites else current.lineage.head.absent
        absent = _current_absences(last_absent, up={core.node, *peers.live}, nodes=nodes)

    for node, view in nodes.items():
        problem = view.data_problems.get(current.study.name)
        is_unready = view.readiness_problems.get(current.study.name) in TABLE_FAILURES
        if is_failure(problem) or is_unready:  # the leader counts a site that retries as training
            absent.setdefault(node, "task")
    return absent


def _current_absences(
    absent: Mapping[NodeName, Absence], up: Collection[NodeName], nodes: Mapping[NodeName, NodeView]
) -> dict[NodeName, Absence]:
    """Return the last round's absences that still apply, and any new ones. The next round may be hours away."""

    def is_resolved(node: NodeName, reason: Absence) -> bool:
        if node not in up:
            return False
        if reason in OFFLINE_REASONS:
            return True

        view = nodes.get(node, NodeView())
        has_reported = view.version is not None
        if not has_reported:
            return False
        if reason == "disk":
            return not is_disk_low(view.disk)
        return reason == "trainer"  # if the trainer is still missing, ``unable_to_train`` says so

    remaining = {node: reason for node, reason in absent.items() if not is_resolved(node, reason)}
    return remaining | unable_to_train(up, nodes)


def unable_to_train(up: Collection[NodeName], nodes: Mapping[NodeName, NodeView]) -> dict[NodeName, Absence]:
    """Return the live nodes that report being unable to train, with the reason."""
    return {node: view.lacks for node, view in nodes.items() if node in up and view.lacks is not None}
