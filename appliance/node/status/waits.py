"""What this node is waiting for. Every wait is shown with its reason, its start and any deadline."""

from typing import Literal

from appliance.common.ids import Monotonic
from appliance.federation.rounds import aggregator_waits
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.core import NodeCore
from appliance.node.status.cluster_health import QuorumCount
from appliance.node.status.participant_waits import participant_wait
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.sdk.views.status import WaitingView

Component = Literal["node", "participant", "aggregator"]

_RECENT_ROUNDS = 3


def current_waits(core: NodeCore, peers: PeerLiveness, now: Monotonic) -> list[tuple[Component, WaitReason]]:
    """Return everything that this node is waiting for, each with the component that waits."""
    down_text = peers.describe_down(now)
    waits: list[tuple[Component, WaitReason]] = []
    if not core.is_member:
        waits.append(("node", _membership_wait(core)))
    elif core.leader is None:
        waits.append(("node", _leader_wait(core, peers, down_text)))

    if core.is_leading and core.aggregator.phase is not AggregatorPhase.AGGREGATING:
        waits.append(("aggregator", _aggregator_wait(core, down_text)))
    waits.append(("participant", participant_wait(core, now)))
    return waits


def _membership_wait(core: NodeCore) -> WaitReason:
    reason = non_member_text(core)
    if core.is_joining:
        reason += f": p2pfl-node member add {core.node} --host HOST, on any other node"
    return WaitReason(reason=reason, since=core.member_since, until=None)


def _leader_wait(core: NodeCore, peers: PeerLiveness, down_text: str) -> WaitReason:
    membership = core.aggregator.membership
    up = {core.node, *peers.live}
    votes = QuorumCount.from_voters(membership.members, up, membership.byzantine)
    reason = f"waiting for a leader: {votes.up} of {votes.members} nodes up, {votes.needed} needed"
    return WaitReason(reason=_join_text(reason, down_text), since=core.leader_since, until=None)


def _aggregator_wait(core: NodeCore, down_text: str) -> WaitReason:
    wait = aggregator_waits.wait_reason(core.aggregator)
    reason = wait.reason
    awaits_updates = core.aggregator.phase is AggregatorPhase.IDLE and bool(core.board.active)
    if awaits_updates or core.aggregator.phase in (AggregatorPhase.COLLECTING, AggregatorPhase.REPLICATING):
        reason = _join_text(reason, down_text)
    return WaitReason(reason=reason, since=wait.since, until=wait.until, updates=wait.updates)


def usual_waits_s(core: NodeCore) -> dict[Component, float]:
    """Return each component's usual wait on a healthy cluster: the round interval, or twice a recent round's time."""
    usual_s = 0.0
    for round_ in core.board.active:
        if core.membership.now < round_.begins_at:
            usual_s = max(usual_s, round_.plan.study.interval_s)
            continue
        for model in core.studies.by_name[round_.study].lineage.models[-_RECENT_ROUNDS:]:
            usual_s = max(usual_s, 2 * model.duration_s)
    return {"node": 0.0, "aggregator": usual_s, "participant": usual_s}


def non_member_text(core: NodeCore) -> str:
    if core.is_joining:
        return "waiting to be let into the cluster"
    return "removed from the cluster"


def _join_text(reason: str, addition: str) -> str:
    return f"{reason}; {addition}" if addition else reason


def waiting_view(component: Component, wait: WaitReason, now: Monotonic) -> WaitingView:
    """Convert a wait to its operator API form, with times in seconds relative to ``now``."""
    since_s = max(0.0, now - wait.since)
    if wait.until is None or wait.until == float("-inf"):
        until_s = None
    else:
        until_s = max(0.0, wait.until - now)
    return WaitingView(who=component, reason=wait.reason, since_s=since_s, until_s=until_s, updates=wait.updates)
