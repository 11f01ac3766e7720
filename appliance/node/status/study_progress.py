"""What the views of all kinds of study share: approvals, the queue, and the command that ends a wait."""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.absence_reasons import SiteAbsence, format_names
from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies import runnable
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
UPGRADE_PHRASE = "waiting at this site for the upgrade"


class StudyContext(NamedTuple):
    """The facts from which the views of all studies are built.

    Attributes:
        current: the study whose turn it is.
        sites: each member's state in the round of the current study.
        queue: the approved open studies that wait for their turn to train, in the scheduler's order.
        is_upgrade_blocked: whether the studies wait for an upgrade that the leader can't commit by itself yet.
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
    is_upgrade_blocked: bool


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
    """Return a view with the fields that every kind of study has.

    Args:
        members: the sites that may approve the study.
        ahead: the studies that run before this study.
    """
    core = context.core
    name = state.study.name
    is_open = state.state == "open"
    missing_approvals = runnable.missing_approvals(state, core.membership.sites) if is_open else 0
    sites_needed = runnable.sites_needed(state, core.membership.sites)

    present = core.aggregator.membership.sites
    awaits_approval = False
    if missing_approvals > 0:
        # A site that has not decided yet may still approve.
        willing = [site for site in members if site in present and state.approvals.get(site, True)]
        awaits_approval = len(state.study.training_sites(willing)) >= sites_needed
    undecided = state.undecided_sites(present) if awaits_approval else ()

    if core.node in sites and core.is_approval_inherited(state):
        sites = {**sites, core.node: SiteView.missing("approval")}
    named_in_phrase = undecided if state.study.kind.has_model else ()
    other_sites = {site: view for site, view in sites.items() if site not in named_in_phrase}

    names_ahead = [other.study.name for other in ahead]
    may_pause_all = all(core.node in other.controlling_sites(present) for other in ahead)
    pausable = names_ahead if may_pause_all else []
    if awaits_approval:
        command = f"p2pfl-node study approve {name}"
    elif missing_approvals:
        command = f"p2pfl-node study stop {name}"
    elif state.state == "paused":
        command = f"p2pfl-node study resume {name}"
    else:
        command = pause_command(pausable)

    text = f"is {phrase}" if is_open else phrase
    return StudyView(
        name=name,
        state=phase,
        text=with_privacy(text, privacy),
        phrase=phrase,
        privacy=privacy,
        round=None if state.lineage.head is None else state.lineage.head.round,
        model=None,
        metrics=None,
        best=None,
        sites=sites,
        approvals="" if phase == "finished" else describe_approvals(other_sites),
        needs=sites_needed,
        lacks=missing_approvals,
        awaits_approval=awaits_approval,
        age_s=max(0.0, context.wall_now.timestamp() - state.started_at),
        stall=context.stalls.get(name),
        rejection=core.rejections.repeated_reason(state),
        behind=names_ahead,
        may_pause_ahead=may_pause_all,
        has_conflict=is_open and find_conflict(context, state) is not None,
        command=command,
        named_sites=sorted(state.study.privacy.sites or ()),
        initial_sites=list(state.initial_sites),
        undecided=list(undecided),
        variant_sites=[site for site in sorted(state.approvals) if state.terms_of(site).variant_of],
    )


def study_sites(
    sites: Collection[NodeName], round_sites: Mapping[NodeName, SiteView], *, is_current: bool
) -> dict[NodeName, SiteView]:
    """Return the states of an open study's sites, given the members' states in the cluster's current round.

    If the round belongs to another study, a site is waiting unless its absence applies to every study.
    """
    waiting = SiteView("waiting")
    views = {}
    for site in sites:
        view = round_sites.get(site, waiting)
        applies_to_study = is_current or view.absence in SITE_WIDE_REASONS
        views[site] = view if applies_to_study else waiting
    return views


def describe_missing(sites: Mapping[NodeName, SiteView]) -> str:
    """Return the ``phrase`` of a study that waits for its missing sites; empty if there are none."""
    missing = [f"{site} ({view.reason})" for site, view in sites.items() if view.state == "missing"]
    return f"waiting for {format_names(missing)}" if missing else ""


def lacks_sites(core: NodeCore, state: StudyState, round_sites: Mapping[NodeName, SiteView]) -> bool:
    """Return whether a study can't advance, because of sites that can't train for any study."""
    unable = [site for site, view in round_sites.items() if view.absence in SITE_WIDE_REASONS]
    if not unable:
        return False
    return not runnable.can_advance(core.studies, state, core.membership.sites, unable)


def describe_queue(ahead: Sequence[StudyState]) -> str:
    """Return the ``phrase`` of a queued study. It has no times, because clients report every change of the phrase."""
    if not ahead:
        return "next"

    names = []
    for state in ahead:
        name = state.study.name
        if state.study.is_endless:
            name += " (which never ends)"
        names.append(name)

    if len(names) > MAX_NAMED_STUDIES:
        shown = names[: MAX_NAMED_STUDIES - 1]
        omitted = len(names) - len(shown)
        names = [*shown, f"{omitted} more"]

    *others, last = names
    if not others:
        return f"queued behind {last}"
    return f"queued behind {', '.join(others)} and {last}"


def find_conflict(context: StudyContext, state: StudyState) -> tuple[StudyState, str] | None:
    """Return the study with which ``state`` can't take turns, and the phrase that says why; None if there is none."""
    core = context.core
    conflict = core.board.conflicts.get(state.study.name)
    if conflict is None:
        return None

    holder = core.studies.by_name[conflict.holder]
    phrase = f"{describe_queue([holder])}, because {conflict.reason}"
    controlling_sites = holder.controlling_sites(core.aggregator.membership.sites)
    if core.node not in controlling_sites:
        phrase += f"; only the sites of {conflict.holder} can pause it"
    return holder, phrase


def unapproved_sites(state: StudyState, members: Collection[NodeName]) -> dict[NodeName, SiteView]:
    """Return a view of each member that has not decided on a study, or has refused the study."""
    views = {}
    for member in members:
        if member not in state.approvals:
            views[member] = SiteView.missing("approval")
        elif not state.approvals[member]:
            views[member] = SiteView.missing("refused")
    return views


def describe_approvals(sites: Mapping[NodeName, SiteView]) -> str:
    """Return a text such as "not approved by node1 and node2; refused by node4"."""
    undecided = [node for node, site in sites.items() if site.absence == "approval"]
    refusing = [node for node, site in sites.items() if site.absence == "refused"]

    parts = []
    if undecided:
        parts.append(f"not approved by {format_names(undecided)}")
    if refusing:
        parts.append(f"refused by {format_names(refusing)}")
    return "; ".join(parts)
