"""What the leader needs to know about the aggregator's round to schedule studies."""

from appliance.common.ids import NodeName
from appliance.federation.rounds.aggregator_state import (
    AggregatorPhase,
)
from appliance.federation.rounds.aggregator_view import AggregatorView


def is_between_rounds(aggregator: AggregatorView) -> bool:
    """Return whether no site is training: the last round is ending or has ended, or the open one can't close."""
    if current := aggregator.round_in(AggregatorPhase.COLLECTING):
        return bool(current.missed_deadlines) and aggregator.membership.lacks_sites(current)
    return aggregator.phase in (AggregatorPhase.IDLE, AggregatorPhase.COMMITTING)


def has_missed_deadline(aggregator: AggregatorView) -> bool:
    """Return whether the open round was below its quorum at a deadline, and no sum is under way."""
    return bool(aggregator.pacer.missed_deadlines) and aggregator.can_switch_study and aggregator.cohort is None


def unable_sites(aggregator: AggregatorView) -> frozenset[NodeName]:
    """Return the sites that have reported, in the open round, that they can't train for any study."""
    absent = {} if aggregator.current_round is None else aggregator.current_round.absent
    return frozenset(site for site, reason in absent.items() if reason in ("hours", "disk", "storage"))


def differing_sites(aggregator: AggregatorView) -> tuple[NodeName, ...]:
    """Return the sites of the open sum of an analysis whose question is not that of the majority."""
    current = aggregator.round_in(AggregatorPhase.COLLECTING)
    if current is None:
        return ()
    return current.differing_sites(current.plan.required_cohort(aggregator.membership.sites) or ())
