"""Explains to operators what the aggregator is waiting for, and why its study has stalled."""

import math

from appliance.common.absence_reasons import ABSENCE_TEXTS, format_names
from appliance.common.ids import Monotonic
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.aggregator_state import (
    AggregatorPhase,
    RoundState,
)
from appliance.federation.rounds.aggregator_view import AggregatorView
from appliance.federation.rounds.participation import STALL_TIMEOUT_S


def wait_reason(aggregator: AggregatorView) -> WaitReason:
    """Return the condition that the aggregator is waiting for."""
    until: Monotonic | None = None
    reason = aggregator.phase.value
    updates = 0
    if current := aggregator.round_in(AggregatorPhase.COLLECTING):
        reason = _describe_progress(current) + aggregator.membership.describe_privacy_shortfall(
            current, current.received_count
        )
        if returning := aggregator.membership.returning_sites(current):
            reason += f"; it waits for {format_names(returning)} to return"
        until = current.deadline
        updates = current.accepted_count
    elif current := aggregator.round_in(AggregatorPhase.UNMASKING):
        until = current.deadline
    elif current := aggregator.round_in(AggregatorPhase.REPLICATING):
        reason = _describe_replication(current, aggregator.membership.quorum)
        until = aggregator.announcer.proposal_retry.next_at
    elif aggregator.announcer.announcement and (plan := aggregator.blocked_plan):
        reason = aggregator.fetcher.describe_wait(plan, aggregator.membership.live_peers)
        until = aggregator.fetcher.retry.next_at
    elif aggregator.phase is AggregatorPhase.IDLE:
        until = aggregator.pacer.next_round_at
        if aggregator.pacer.is_stopped:
            reason = "waiting for another node to take over"
        elif aggregator.plan is None:
            reason = "waiting for a study: p2pfl-node study list"
            until = None
    return WaitReason(
        reason=reason,
        since=aggregator.phase_since,
        until=until if until is not None and math.isfinite(until) else None,
        updates=updates,
    )


def _describe_progress(current: RoundState) -> str:
    """Return the round's progress, for operators."""
    text = "" if current.collector is None else current.collector.describe_progress(current)
    if current.absent and not current.plan.has_fixed_sites:
        text += f"; {format_names(current.absent)} can't train now"
    if current.missed_deadlines:
        text += (
            f", below the quorum at {current.missed_deadlines} deadline{'s' if current.missed_deadlines > 1 else ''}"
        )
    return text


def _describe_replication(current: RoundState, needed: int) -> str:
    """Describe the progress of replication, for operators."""
    subject = "masked sum" if current.produces_masked_sum else "proposed model"
    return f"waiting for {needed} members to store the {subject}: {len(current.stored_by)} so far"


def stall_reason(aggregator: AggregatorView, now: Monotonic) -> str:
    """Return the reason why the current study can't advance, if it is known; otherwise an empty string."""
    if current := aggregator.round_in(AggregatorPhase.COLLECTING):
        is_due = current.plan.has_fixed_sites or current.missed_deadlines
        is_due = is_due or now >= current.opened_at + STALL_TIMEOUT_S
        if not is_due or not aggregator.membership.lacks_sites(current, current.received_count, counts_resting=False):
            return ""
        absent = aggregator.membership.offline_members() | current.absent
        absent = {site: why for site, why in absent.items() if site not in current.plan.refused}
        names = [f"{site} ({ABSENCE_TEXTS[why]})" for site, why in absent.items() if current.plan.study.includes(site)]
        return f"it lacks {format_names(names)}" if names else "it has too few sites"
    is_late = (
        now >= max(aggregator.phase_since, aggregator.transfer.last_active_at([aggregator.node])) + STALL_TIMEOUT_S
    )
    is_lost = (
        is_late
        and aggregator.blocked_plan is not None
        and aggregator.fetcher.is_exhausted(aggregator.membership.live_peers)
    )
    return "no live node has its model" if is_lost else ""
