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
from appliance.federation.rounds.participation import STALL_TIMEOUT_S, RoundMembers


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
        return _describe_collection(current, membership), current.deadline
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
    if aggregator.pacer.is_stopped:
        return "waiting for another node to take over", aggregator.pacer.next_round_at
    if aggregator.plan is None:
        return "waiting for a study: p2pfl-node study list", None
    return aggregator.phase.value, aggregator.pacer.next_round_at


def _describe_collection(current: RoundState, membership: RoundMembers) -> str:
    """Describe the progress of collecting updates, and what delays it."""
    text = ""
    if current.collector is not None:
        text = current.collector.describe_progress(current)

    if current.absent and not current.plan.has_fixed_sites:
        text += f"; {format_names(current.absent)} can't train now"
    if current.missed_deadlines:
        noun = "deadlines" if current.missed_deadlines > 1 else "deadline"
        text += f", below the quorum at {current.missed_deadlines} {noun}"

    text += membership.describe_privacy_shortfall(current, current.received_count)
    if returning := membership.returning_sites(current):
        text += f"; it waits for {format_names(returning)} to return"
    return text


def _describe_replication(current: RoundState, needed: int) -> str:
    """Describe the progress of replication, for operators."""
    subject = "masked sum" if current.produces_masked_sum else "proposed model"
    return f"waiting for {needed} members to store the {subject}: {len(current.stored_by)} so far"


def stall_reason(aggregator: AggregatorView, now: Monotonic) -> str:
    """Return the reason why the current study can't advance, if it is known; otherwise an empty string."""
    if current := aggregator.round_in(AggregatorPhase.COLLECTING):
        return _collection_stall_reason(current, aggregator.membership, now)
    if aggregator.blocked_plan is None:
        return ""

    last_transfer_at = aggregator.transfer.last_active_at([aggregator.node])
    waiting_since = max(aggregator.phase_since, last_transfer_at)
    has_timed_out = now >= waiting_since + STALL_TIMEOUT_S
    if has_timed_out and aggregator.fetcher.is_exhausted(aggregator.membership.live_peers):
        return "no live node has its model"
    return ""


def _collection_stall_reason(current: RoundState, membership: RoundMembers, now: Monotonic) -> str:
    """Name the sites for lack of which a round has stalled. Return an empty string if it has not stalled."""
    plan = current.plan
    has_timed_out = current.missed_deadlines > 0 or now >= current.opened_at + STALL_TIMEOUT_S
    may_stall = plan.has_fixed_sites or has_timed_out  # an analysis stalls as soon as it lacks a site
    if not may_stall:
        return ""
    if not membership.lacks_sites(current, current.received_count, counts_outside_hours=False):
        return ""

    absent = membership.offline_members() | current.absent
    missing_sites = []
    for site, absence in absent.items():
        if site not in plan.refused and plan.study.includes(site):
            missing_sites.append(f"{site} ({ABSENCE_TEXTS[absence]})")

    if not missing_sites:
        return "it has too few sites"
    return f"it lacks {format_names(missing_sites)}"
