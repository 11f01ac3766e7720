"""What this node is waiting for. Every wait is shown with its reason, its start and any deadline."""

from typing import Literal

from appliance.common.ids import Monotonic
from appliance.federation.rounds import aggregator_waits
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.node.status.cluster_health import QuorumCount
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.sdk.views.status import WaitingView
Component = Literal["node", "participant", "aggregator"]

_RECENT_ROUNDS = 3


def current_waits(core: NodeCore, peers: PeerLiveness, now: Monotonic) -> list[tuple[Component, WaitReason]]:
    """Return everything that this node is waiting for, each with the component that waits."""
    down = peers.describe_down(now)
    result: list[tuple[Component, WaitReason]] = []
    if not core.is_member:
        hint = f": p2pfl-node member add {core.node} --host HOST, on any other node" if core.is_joining else ""
        result.append(
            ("node", WaitReason(reason=f"{non_member_text(core)}{hint}", since=core.member_since, until=None))
        )
    elif core.leader is None:
        votes = QuorumCount.from_voters(
            core.aggregator.membership.members, {core.node, *peers.live}, core.aggregator.membership.byzantine
        )
        reason = f"waiting for a leader: {votes.up} of {votes.members} nodes up, {votes.needed} needed"
        result.append(("node", WaitReason(reason=_join_text(reason, down), since=core.leader_since, until=None)))
    if core.is_leading and core.aggregator.phase is not AggregatorPhase.AGGREGATING:
        wait = aggregator_waits.wait_reason(core.aggregator)
        missing = down if core.aggregator.phase in (AggregatorPhase.COLLECTING, AggregatorPhase.REPLICATING) else ""
        result.append(
            (
                "aggregator",
                WaitReason(
                    reason=_join_text(wait.reason, missing), since=wait.since, until=wait.until, updates=wait.updates
                ),
            )
        )
    result.append(("participant", core.participant.wait_reason))
    return result


def usual_waits_s(core: NodeCore) -> dict[Component, float]:
    """Return each component's usual wait on a healthy cluster: the round interval, or twice a recent round's time."""
    interval_s = 0.0 if core.current_study is None else core.current_study.interval_s
    round_s = 2 * max((model.duration_s for model in core.lineage.models[-_RECENT_ROUNDS:]), default=0.0)
    return {
        "node": 0.0,
        "aggregator": interval_s if core.aggregator.phase is AggregatorPhase.IDLE else round_s,
        "participant": interval_s if core.participant.phase is ParticipantPhase.NO_ROUND else round_s,
    }


def non_member_text(core: NodeCore) -> str:
    return "waiting to be let into the cluster" if core.is_joining else "removed from the cluster"


def _join_text(reason: str, addition: str) -> str:
    return f"{reason}; {addition}" if addition else reason


def waiting_view(component: Component, wait: WaitReason, now: Monotonic) -> WaitingView:
    """Convert a wait to its operator API form, with times in seconds relative to ``now``."""
    until = None if wait.until is None or wait.until == float("-inf") else max(0.0, wait.until - now)
    return WaitingView(
        who=component, reason=wait.reason, since_s=max(0.0, now - wait.since), until_s=until, updates=wait.updates
    )
