"""Explains to operators what the aggregator is waiting for, and why its study has stalled."""

import math

from appliance.common.ids import Monotonic
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.aggregator_state import (
    AggregatorPhase,
    RoundState,
)
from appliance.federation.rounds.aggregator_view import AggregatorView
from appliance.federation.rounds.round_texts import describe_obstacles, describe_training

STALL_TIMEOUT_S = 15.0
"""An exchange that makes no progress for this long gives way to another study's. It allows two attempts at a sum."""


def wait_reason(aggregator: AggregatorView) -> WaitReason:
    """Return the condition that the aggregator is waiting for."""
    reason, until = _describe_wait(aggregator)
    if until is not None and not math.isfinite(until):
        until = None

    updates = 0
    if current := aggregator.round_in(AggregatorPhase.COLLECTING):
        updates = current.accepted_count
    return WaitReason(reason=reason, since=aggregator.phase_since, until=until, updates=updates)


def _describe_wait(aggregator: AggregatorView) -> tuple[str, Monotonic | None]:
    """Return the text of the wait, and the time of its timeout or retry. That time is None or infinite if unset."""
    membership = aggregator.membership
    if current := aggregator.round_in(AggregatorPhase.COLLECTING):
        text = "" if current.collector is None else current.collector.describe_progress(current.participation)
        return text + describe_obstacles(current.participation, membership), current.deadline
    if current := aggregator.round_in(AggregatorPhase.UNMASKING):
        return aggregator.phase.value, current.deadline
    if current := aggregator.round_in(AggregatorPhase.REPLICATING):
        text = _describe_replication(current, needed=membership.quorum)
        return text, aggregator.announcer.proposal_retry.next_at
    if current := aggregator.round_in(AggregatorPhase.COMMITTING):
        if len(current.stored_by) < membership.quorum:
            return _describe_replication(current, needed=membership.quorum), None

    has_key = aggregator.announcer.announcement is not None
    blocked_plan = aggregator.blocked_plan
    if has_key and blocked_plan is not None:
        text = aggregator.fetcher.describe_wait(blocked_plan, membership.live_peers)
        return text, aggregator.fetcher.retry.next_at

    if aggregator.phase is not AggregatorPhase.IDLE:
        return aggregator.phase.value, None
    if aggregator.has_released_leadership:
        return "waiting for another node to take over", None

    round_ = aggregator.participation
    if round_ is None:
        return "waiting for a study: p2pfl-node study list", None
    if membership.now < round_.begins_at:
        return "idle until the next round is due", round_.begins_at
    if round_.due_since is not None:
        return f"waiting to retry {round_.plan.name}", round_.exchange.failures.next_at
    return describe_training(round_, membership) + describe_obstacles(round_, membership), round_.deadline


def _describe_replication(current: RoundState, needed: int) -> str:
    """Describe the progress of replication, for operators."""
    subject = "masked sum" if current.produces_masked_sum else "proposed model"
    return f"waiting for {needed} members to store the {subject}: {len(current.stored_by)} so far"


def stall_reason(aggregator: AggregatorView, now: Monotonic) -> str:
    """Return why the aggregator's round should give way to another study's; empty while it makes progress."""
    plan = aggregator.plan
    if plan is None or aggregator.has_released_leadership:
        return ""

    membership = aggregator.membership
    active_at = max(aggregator.phase_since, aggregator.transfer.last_active_at(membership.members))
    silent_s = now - active_at
    if aggregator.phase is AggregatorPhase.COLLECTING:
        window_s = 0.0 if plan.uses_secagg else plan.study.delivery.window_s
        return "its updates do not arrive" if silent_s >= STALL_TIMEOUT_S + window_s else ""
    if aggregator.phase is AggregatorPhase.REPLICATING:
        return "too few members store its result" if silent_s >= plan.study.rounds.deadline_s else ""

    is_waiting_for_base = aggregator.can_switch_study and aggregator.blocked_plan is not None
    if is_waiting_for_base and silent_s >= STALL_TIMEOUT_S and aggregator.fetcher.is_exhausted(membership.live_peers):
        return "no live node has its model"
    return ""
