"""Builds each member's state in the studies' rounds, and the work that it does."""

from collections.abc import Collection, Iterable, Mapping
from typing import TypeVar

from msgspec.structs import replace

from appliance.common.absence_reasons import OFFLINE_REASONS, PLANNED_ABSENCES, Absence
from appliance.common.data_problems import TABLE_FAILURES, is_failure
from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.studies.state import StudyState
from appliance.node.status.host_diagnostics import is_disk_low
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.protocol.messages import SiteProblem, SiteReadiness
from appliance.sdk.views.status import NodeView
from appliance.sdk.views.studies import SiteView

_Reported = TypeVar("_Reported", SiteProblem, SiteReadiness)


def running_states(core: NodeCore) -> list[StudyState]:
    """Return the studies that have begun and wait for no other study, in the order of their starts."""
    return [core.studies.by_name[round_.study] for round_ in core.board.active if round_.plan.head is not None]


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


def with_work(core: NodeCore, peers: PeerLiveness, nodes: Mapping[NodeName, NodeView]) -> dict[NodeName, NodeView]:
    """Add to the views of the live nodes on which studies they are working."""
    views = dict(nodes)
    for site in peers.live & core.board.reports.keys():
        report = core.board.reports[site]
        training = report.training if _is_training(core, site, report.training) else None
        view = views.get(site, NodeView())
        views[site] = replace(view, training=training, analysis=report.analysis, is_loading=report.is_loading)

    own = views.get(core.node, NodeView())
    if job := core.scheduler.training:
        own = replace(own, training=job.study, is_loading=job.is_loading)
    if job := core.scheduler.analysis:
        own = replace(own, analysis=job.study)
    views[core.node] = own
    return views


def _is_training(core: NodeCore, site: NodeName, study: StudyName | None) -> bool:
    """Return whether a site is working on the study that it has reported. It also reports the one that it did last."""
    if study is None:
        return False
    round_ = core.board.rounds.get(study)
    if round_ is None:
        return True  # the study was paused, and the site finishes its work
    if site in round_.finished or site in round_.absent:
        return False
    return round_.needs_updates and core.membership.now >= round_.begins_at


def cluster_site_views(
    core: NodeCore, peers: PeerLiveness, nodes: Mapping[NodeName, NodeView]
) -> dict[NodeName, SiteView]:
    """Return each member's state in all running studies together, or else in the study that trained last."""
    running = running_states(core)
    if not running:
        return site_views(core, peers, nodes, core.studies.latest_training)

    candidates: dict[NodeName, list[SiteView]] = {}
    for state in running:
        for site, view in site_views(core, peers, nodes, state).items():
            candidates.setdefault(site, []).append(view)
    return {site: min(views, key=_display_priority) for site, views in candidates.items()}


def _display_priority(view: SiteView) -> int:
    """Return a sort key by which a fault comes before work, and work before a planned absence."""
    if view.state == "missing" and view.absence not in PLANNED_ABSENCES:
        return -1
    return ("training", "finished", "missing", "waiting").index(view.state)


def site_views(
    core: NodeCore, peers: PeerLiveness, nodes: Mapping[NodeName, NodeView], study: StudyState | None
) -> dict[NodeName, SiteView]:
    """Return each member's state in a study's next round, from the sites' reports.

    Between rounds, use the absences of the last round, updated with the members' later reports.
    """
    round_ = None if study is None else core.board.rounds.get(study.study.name)
    if round_ is not None and not _has_begun(core, round_):
        round_ = None

    # Each of the following steps overrides the earlier steps.
    peer_states = peers.states()
    views = _working_views(core, (core.node, *peer_states), round_)

    absent = _round_absences(core, peers, nodes, study, round_)
    for member in absent.keys() & views.keys():
        has_refused = study is not None and study.approvals.get(member) is False
        if has_refused:
            views[member] = SiteView.missing("refused")
        else:
            views[member] = SiteView.missing(absent[member])

    if study is not None:
        has_own_sites = study.study.kind.needs_all_sites or study.study.privacy.sites
        if has_own_sites:
            outside_study = views.keys() - study.sites(core.aggregator.membership.sites)
            for member in outside_study:
                views[member] = SiteView("waiting")

    for member in views.keys() & core.studies.member_requests.demoted:
        views[member] = SiteView.missing("restoring")

    for member, state in peer_states.items():
        if state == "down":
            reason = core.aggregator.membership.shutdown_reasons.get(member, "down")
            views[member] = SiteView.missing(reason)
    return dict(sorted(views.items()))


def _has_begun(core: NodeCore, round_: RoundParticipation) -> bool:
    if core.leader is None or round_.plan.head is None or round_.study in core.board.conflicts:
        return False
    return core.membership.now >= round_.begins_at


def find_other_work(core: NodeCore, round_: RoundParticipation, site: NodeName) -> StudyName | None:
    """Return the study whose work a site does before that of a round; None if there is none."""
    report = core.board.reports.get(site)
    if report is None or site not in round_.queued:
        return None
    study = report.training if round_.plan.study.kind.has_model else report.analysis
    return None if study == round_.study else study


def _working_views(
    core: NodeCore, members: Collection[NodeName], round_: RoundParticipation | None
) -> dict[NodeName, SiteView]:
    """Return each member's state as if no member were absent."""
    if round_ is None:
        return dict.fromkeys(members, SiteView("waiting"))

    views = dict.fromkeys(members, SiteView("finished"))
    for member in core.membership.still_training(round_):
        if member not in views:
            continue
        if other := find_other_work(core, round_, member):
            views[member] = SiteView("waiting", busy_with=other)
        else:
            views[member] = SiteView("training")
    return views


def _round_absences(
    core: NodeCore,
    peers: PeerLiveness,
    nodes: Mapping[NodeName, NodeView],
    study: StudyState | None,
    round_: RoundParticipation | None,
) -> dict[NodeName, Absence]:
    """Return the sites that are absent from the open round or, between rounds, would be absent from the next round."""
    absent: dict[NodeName, Absence] = {}
    if round_ is not None:
        absent.update(core.membership.absent(round_))
        absent.update(unable_to_train(peers.live, nodes))
    if study is None or study.state != "open":
        return absent

    if round_ is None and study.lineage.head is not None:
        last_absent = {} if study.study.kind.needs_all_sites else study.lineage.head.absent
        absent = _current_absences(last_absent, up={core.node, *peers.live}, nodes=nodes)

    for node, view in nodes.items():
        problem = view.data_problems.get(study.study.name)
        is_unready = view.readiness_problems.get(study.study.name) in TABLE_FAILURES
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
