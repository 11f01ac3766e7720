"""What the leader needs to know about the aggregator's round to schedule studies."""

import math

from appliance.common.ids import NodeName, StudyName
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.aggregator_view import AggregatorView
from appliance.federation.rounds.participation import STALL_TIMEOUT_S
from appliance.federation.rounds.study_scheduler import MAX_DEADLINES
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import TRAINING_ROUND


def is_between_rounds(aggregator: AggregatorView) -> bool:
    """Return whether no site is training: the last round is ending or has ended, or the open round can't close."""
    if current := aggregator.round_in(AggregatorPhase.COLLECTING):
        return current.missed_deadlines > 0 and aggregator.membership.lacks_sites(current)
    return aggregator.phase in (AggregatorPhase.IDLE, AggregatorPhase.COMMITTING)


def due_at(aggregator: AggregatorView, state: StudyState) -> float:
    """Return when a study's next round is due. Only the interval between two training rounds delays it."""
    if state.lineage.head is None or state.next_round_kind != TRAINING_ROUND:
        return -math.inf

    plan = aggregator.plan
    name = state.study.name
    if plan is None or plan.study.name != name:
        return aggregator.pacer.opened_at(name) + state.study.interval_s
    if plan.kind != TRAINING_ROUND:
        return -math.inf  # training follows the statistics round immediately
    return aggregator.pacer.opened_at() + state.study.interval_s


def max_attempt_s(aggregator: AggregatorView, plan: RoundPlan, *, is_overdue: bool) -> float:
    """Return how long it can take to find that the obstacle to the current round is still there."""
    membership = aggregator.membership
    if not plan.can_close_with(membership.live_members, membership.sites):
        return 0.0  # the leader sees when a node returns
    if unable_sites(aggregator):
        return STALL_TIMEOUT_S

    rounds = plan.study.rounds
    if is_overdue:
        return (rounds.max_training_s or 0.0) + MAX_DEADLINES * rounds.deadline_s + STALL_TIMEOUT_S
    return rounds.grace_period_s + STALL_TIMEOUT_S


def study_to_roll_back(aggregator: AggregatorView, studies: Studies) -> StudyName | None:
    """Return the study of an operator's rollback that has not been committed; None if there is none."""
    rollback = aggregator.rollback
    if rollback is None or rollback.request in studies.results:
        return None
    return rollback.model.study


def has_missed_deadline(aggregator: AggregatorView) -> bool:
    """Return whether the open round was below its quorum at a deadline, and no sum is under way."""
    if aggregator.pacer.missed_deadlines == 0:
        return False
    return aggregator.can_switch_study and aggregator.cohort is None


def unable_sites(aggregator: AggregatorView) -> frozenset[NodeName]:
    """Return the sites that have reported, in the open round, that they can't train for any study."""
    current = aggregator.current_round
    if current is None:
        return frozenset()
    return frozenset(site for site, absence in current.absent.items() if absence in ("hours", "disk", "storage"))


def differing_sites(aggregator: AggregatorView) -> tuple[NodeName, ...]:
    """Return the sites that ask another question than the majority does, in the open sum of an analysis."""
    current = aggregator.round_in(AggregatorPhase.COLLECTING)
    if current is None:
        return ()

    required_sites = current.plan.required_cohort(aggregator.membership.sites) or ()
    return current.differing_sites(required_sites)
