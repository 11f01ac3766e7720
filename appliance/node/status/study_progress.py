"""What the views of all kinds of study share: approvals, the queue, and the command that ends a wait."""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.absence_reasons import SiteAbsence, format_names
from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import Origin, StudyState
from appliance.node.status.formatting import MAX_NAMED_STUDIES, pause_command, with_privacy
from appliance.sdk.views.studies import SiteView, SlowRoundView, StallView, StudyPhase, StudyView

SITE_WIDE_REASONS: tuple[SiteAbsence, ...] = (
    "down",
    "stopped",
    "unreachable",
    "disk",
    "storage",
    "trainer",
    "hours",
    "restoring",
)
"""The absences from one study's round that apply to every other study too."""


class StudyContext(NamedTuple):
    """The facts from which the views of all studies are built.

    Attributes:
        current: the study whose turn it is.
        sites: each member's state in its round.
        queue: the approved open studies that wait for their turn to train, in the scheduler's order.
    """

    core: NodeCore
    wall_now: datetime
    current: StudyState | None
    sites: dict[NodeName, SiteView]
    queue: list[StudyState]
    origins: Mapping[StudyName, Origin]
    stalls: Mapping[StudyName, StallView]
    slow_rounds: Mapping[StudyName, SlowRoundView | None]
    voter_history: VoterHistory | None


def base_view(
    context: StudyContext,
    state: StudyState,
    phase: StudyPhase,
    phrase: str,
    *,
    sites: dict[NodeName, SiteView],
    members: Collection[NodeName],
    ahead: Sequence[StudyState],
    privacy: str = "",
) -> StudyView:
    """Return a view with the fields that every kind has. ``members``: the sites that may approve the study."""
    core, name, is_open = context.core, state.study.name, state.state == "open"
    lacks = core.scheduler.missing_approvals(state) if is_open else 0
    needs, present = core.scheduler.sites_needed(state), core.aggregator.membership.sites
    willing = [site for site in members if site in present and state.approvals.get(site, True)]
    awaits_approval = lacks > 0 and needs <= len(state.study.training_sites(willing))
    undecided = state.undecided_sites(present) if awaits_approval else ()
    named = undecided if state.study.kind.has_model else ()  # in the phrase
    if core.node in sites and core.is_approval_inherited(state):
        sites = {**sites, core.node: SiteView.missing("approval")}
    decided = {site: view for site, view in sites.items() if site not in named}
    command = pause_command([other.study.name for other in ahead])
    if state.state == "paused" or lacks:
        command = f"p2pfl-node study {'approve' if awaits_approval else 'stop' if lacks else 'resume'} {name}"
    return StudyView(
        name=name,
        state=phase,
        text=with_privacy(f"is {phrase}" if is_open else phrase, privacy),
        phrase=phrase,
        privacy=privacy,
        round=None if state.lineage.head is None else state.lineage.head.round,
        model=None,
        metrics=None,
        best=None,
        sites=sites,
        approvals="" if phase == "finished" else describe_approvals(decided),
        needs=needs,
        lacks=lacks,
        awaits_approval=awaits_approval,
        age_s=max(0.0, context.wall_now.timestamp() - state.started_at),
        stall=context.stalls.get(name),
        rejection=core.rejections.repeated_reason(state),
        behind=[other.study.name for other in ahead],
        command=command,
        named_sites=sorted(state.study.privacy.sites or ()),
        initial_sites=list(state.initial_sites),
        undecided=list(undecided),
    )


def study_sites(
    sites: Collection[NodeName], round_sites: Mapping[NodeName, SiteView], *, is_current: bool
) -> dict[NodeName, SiteView]:
    """Return the states of an open study's sites, from those in the cluster's current round."""
    views = {site: round_sites.get(site, SiteView("waiting")) for site in sites}
    return {
        site: view if is_current or view.absence in SITE_WIDE_REASONS else SiteView("waiting")
        for site, view in views.items()
    }


def describe_missing(sites: Mapping[NodeName, SiteView]) -> str:
    """Return the ``phrase`` of a study that waits for its missing sites; empty if there are none."""
    missing = [f"{site} ({view.reason})" for site, view in sites.items() if view.state == "missing"]
    return f"waiting for {format_names(missing)}" if missing else ""


def lacks_sites(core: NodeCore, state: StudyState, round_sites: Mapping[NodeName, SiteView]) -> bool:
    """Return whether a study can't advance, because of sites that can't train for any study."""
    unable = [site for site, view in round_sites.items() if view.absence in SITE_WIDE_REASONS]
    return bool(unable) and not core.scheduler.can_advance(core.studies, state, unable)


def describe_queue(ahead: Sequence[StudyState]) -> str:
    """Return the ``phrase`` of a queued study. It has no times, because clients report every change of it."""
    if not ahead:
        return "next"
    names = [f"{state.study.name}{' (which never ends)' if state.study.is_endless else ''}" for state in ahead]
    if len(names) > MAX_NAMED_STUDIES:
        names[MAX_NAMED_STUDIES - 1 :] = [f"{len(names) - MAX_NAMED_STUDIES + 1} more"]
    return f"queued behind {' and '.join(filter(None, (', '.join(names[:-1]), names[-1])))}"


def unapproved_sites(state: StudyState, members: Collection[NodeName]) -> dict[NodeName, SiteView]:
    return {
        name: SiteView.missing("refused" if name in state.approvals else "approval")
        for name in members
        if not state.approvals.get(name)
    }


def describe_approvals(sites: Mapping[NodeName, SiteView]) -> str:
    """Return a text such as "not approved by node1 and node2; refused by node4"."""
    decisions = {"not approved by": "approval", "refused by": "refused"}
    nodes_by_decision = {
        text: [node for node, site in sites.items() if site.absence == reason] for text, reason in decisions.items()
    }
    return "; ".join(f"{text} {format_names(nodes)}" for text, nodes in nodes_by_decision.items() if nodes)
