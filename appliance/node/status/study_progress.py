"""What the views of all kinds of study share: approvals, the queue, and the command that ends a wait."""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import Origin, StudyState
from appliance.node.status.formatting import MAX_NAMED_STUDIES, pause_command, with_privacy
from appliance.sdk.views.studies import SiteView, SlowRoundView, StallView, StudyPhase, StudyView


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
    awaits_approval = 0 < lacks <= len(state.study.training_sites(members).difference(state.approvals))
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
        approvals="" if phase == "finished" else describe_approvals(sites),
        needs=core.scheduler.sites_needed(state),
        lacks=lacks,
        awaits_approval=awaits_approval,
        age_s=max(0.0, context.wall_now.timestamp() - state.started_at),
        stall=context.stalls.get(name),
        rejection=core.rejections.repeated_reason(state),
        behind=[other.study.name for other in ahead],
        command=command,
    )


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
