"""Chooses the study whose updates the leader exchanges next. The choice is local to the leader, and not committed."""

from appliance.common.ids import Monotonic
from appliance.federation.rounds import aggregator_waits
from appliance.federation.rounds.actions import Action, LogMessage
from appliance.federation.rounds.aggregator import Aggregator
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.work_board import WorkBoard

DEFER_S = 60.0
"""The time for which an exchange that has stalled with all of its sites ready leaves the leader to other studies."""


def schedule_exchange(aggregator: Aggregator, board: WorkBoard, now: Monotonic) -> list[Action]:
    """Give the aggregator its next round. An open exchange continues unless it has stalled while another is due."""
    if aggregator.phase is AggregatorPhase.INACTIVE:
        return []
    if aggregator.rollback is not None and aggregator.can_switch_study:
        if aggregator.rollback.model.study not in board.rounds:
            aggregator.cancel_rollback()

    is_outdated = aggregator.can_switch_study and not _is_unchanged(aggregator, board)
    is_free = aggregator.can_switch_study and aggregator.current_round is None
    current = aggregator.participation
    stall_reason = "" if is_outdated else aggregator_waits.stall_reason(aggregator, now)

    if current is not None and stall_reason:
        selected = _select(aggregator, board, now, stalled=current)
        if selected is not None and selected is not current:
            if current.due_since is not None:  # otherwise the board shows when the missing sites are back
                current.exchange.deferred_until = now + DEFER_S
            text = f"{current.plan.name} of {current.study} is postponed for {selected.study}: {stall_reason}"
            return [LogMessage(level="warning", text=text), *aggregator.schedule(selected, now, is_due=True)]

    if not is_free and not is_outdated:
        return []
    if selected := _select(aggregator, board, now):
        return list(aggregator.schedule(selected, now, is_due=True))
    return list(aggregator.schedule(_next_in_line(board), now, is_due=False))


def _is_unchanged(aggregator: Aggregator, board: WorkBoard) -> bool:
    """Return whether the aggregator's round is still one of the board, with the same plan."""
    current = aggregator.participation
    if current is None or board.rounds.get(current.study) is not current:
        return False
    return current.plan == aggregator.plan


def _select(
    aggregator: Aggregator, board: WorkBoard, now: Monotonic, stalled: RoundParticipation | None = None
) -> RoundParticipation | None:
    """Return the round that should open now, other than ``stalled``; None if there is none."""
    rounds = [each for each in board.rounds.values() if each is not stalled]

    # No other sum can be committed until a committed one has ended its round.
    summed = next((each for each in board.rounds.values() if each.plan.masked_sum is not None), None)
    if summed is not None:
        is_deferred = now < summed.exchange.deferred_until and not aggregator.has_base(summed.plan)
        if summed is not stalled and not is_deferred:
            return summed
        rounds = [each for each in rounds if not each.plan.uses_secagg or not each.needs_updates]

    if aggregator.rollback is not None and aggregator.rollback.model.study in board.rounds:
        return board.rounds[aggregator.rollback.model.study]

    with_base = [each for each in rounds if aggregator.has_base(each.plan)]
    return board.select(with_base, now) or board.select(rounds, now)


def _next_in_line(board: WorkBoard) -> RoundParticipation | None:
    """Return the round for which the leader prepares while none is due."""
    return min(board.active, key=lambda each: each.begins_at, default=None)
