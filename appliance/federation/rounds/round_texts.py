"""Describes to operators what a study's next round waits for."""

from appliance.common.absence_reasons import format_names, format_training_progress
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_members import RoundMembers


def describe_training(round_: RoundParticipation, membership: RoundMembers) -> str:
    """Return a text such as "round 3: 4 of 5 have finished training, not yet node3 (quorum 3)"."""
    plan = round_.plan
    expected = len(membership.awaited_sites(round_))
    progress = format_training_progress(expected, membership.still_training(round_), plan.kind)
    text = f"{plan.name}: {progress}"
    if not plan.has_fixed_sites:
        text += f" (quorum {plan.updates_needed(membership.sites)})"

    required_sites = plan.required_cohort(membership.sites) or ()
    if awaited_sites := set(required_sites) - membership.available(round_):
        text += f"; it needs {format_names(awaited_sites)}"
        if not plan.has_fixed_sites:
            text += ", as in the first sum on this model"
    return text


def describe_obstacles(round_: RoundParticipation, membership: RoundMembers) -> str:
    """Return the clauses that say what delays a round, each with its leading punctuation; empty if nothing does."""
    text = ""
    unable = membership.unable_sites(round_)
    if unable and not round_.plan.has_fixed_sites:
        text += f"; {format_names(unable)} can't train now"
    if round_.missed_deadlines:
        noun = "deadlines" if round_.missed_deadlines > 1 else "deadline"
        text += f", below the quorum at {round_.missed_deadlines} {noun}"

    text += membership.describe_privacy_shortfall(round_)
    if returning := membership.returning_sites(round_):
        text += f"; it waits for {format_names(returning)} to return"
    return text


def describe_missed_quorum(round_: RoundParticipation, membership: RoundMembers, updates: int) -> str:
    """Return the log message for a round that has too few updates at its deadline."""
    plan = round_.plan
    subject = f"{plan.name} of {round_.study} reached its deadline"
    if plan.has_fixed_sites:
        return f"{subject} without all of its sites, and waits for another; see p2pfl-node status"
    return (
        f"{subject} with {updates} of the {plan.updates_needed(membership.sites)} updates that it needs, and waits "
        "for another; check p2pfl-node status for missing sites, or raise rounds.deadline_s"
    )
