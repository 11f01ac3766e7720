"""What the views of all kinds of study share: approvals, conflicts, and the command that ends a wait."""

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import NamedTuple

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies import runnable
from appliance.federation.studies.state import Origin, StudyState
from appliance.node.status.formatting import pause_command, with_privacy
from appliance.sdk.views.studies import SiteView, SlowRoundView, StallView, StudyPhase, StudyView

STARTING_PHRASE = "starting"
UPGRADE_PHRASE = "waiting at this site for the upgrade"


class StudyContext(NamedTuple):
    """The facts from which the views of all studies are built.

    Attributes:
        sites: for each open study, each member's state in its next round.
        members: this node and its peers.
        is_upgrade_blocked: whether the studies wait for an upgrade that the leader can't commit by itself yet.
    """

    core: NodeCore
    wall_now: datetime
    sites: Mapping[StudyName, Mapping[NodeName, SiteView]]
    members: Collection[NodeName]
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
    privacy: str = "",
) -> StudyView:
    """Return a view with the fields that every kind of study has.

    Args:
        members: the sites that may approve the study.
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

    conflict = core.board.conflicts.get(name)
    behind = [] if conflict is None else [conflict.holder]
    may_pause = all(_may_pause(core, other) for other in behind)
    if awaits_approval:
        command = f"p2pfl-node study approve {name}"
    elif missing_approvals:
        command = f"p2pfl-node study stop {name}"
    elif state.state == "paused":
        command = f"p2pfl-node study resume {name}"
    else:
        command = pause_command(behind) if may_pause else ""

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
        behind=behind,
        may_pause_ahead=may_pause,
        has_conflict=conflict is not None,
        command=command,
        named_sites=sorted(state.study.privacy.sites or ()),
        initial_sites=list(state.initial_sites),
        undecided=list(undecided),
        variant_sites=[site for site in sorted(state.approvals) if state.terms_of(site).variant_of],
    )


def describe_missing(sites: Mapping[NodeName, SiteView]) -> str:
    """Return the ``phrase`` of a study that waits for its missing sites; empty if there are none."""
    missing = [f"{site} ({view.reason})" for site, view in sites.items() if view.state == "missing"]
    return f"waiting for {format_names(missing)}" if missing else ""


def describe_conflict(core: NodeCore, state: StudyState) -> str:
    """Return the ``phrase`` of a study that waits for another to end; empty for any other study."""
    conflict = core.board.conflicts.get(state.study.name)
    if conflict is None:
        return ""

    holder = conflict.holder
    if core.studies.by_name[holder].study.is_endless:
        holder += " (which never ends)"
    phrase = f"waiting for {holder}, because {conflict.reason}"
    if not _may_pause(core, conflict.holder):
        phrase += f"; only the sites of {conflict.holder} can pause it"
    return phrase


def _may_pause(core: NodeCore, study: StudyName) -> bool:
    return core.node in core.studies.by_name[study].controlling_sites(core.membership.sites)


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
