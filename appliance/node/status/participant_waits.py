"""What this site's participant is doing or waiting for."""

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Monotonic, short_digest
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_texts import describe_training
from appliance.federation.rounds.site_jobs import Job
from appliance.protocol.model_metadata import TRAINING_ROUND


def participant_wait(core: NodeCore, now: Monotonic) -> WaitReason:
    """Return the participant's running job, else its part in an exchange, else what keeps it from working."""
    scheduler = core.scheduler
    if scheduler.jobs:
        return _describe_job(core, scheduler.jobs[0])

    exchange = core.participant.wait_reason
    if core.participant.phase is not ParticipantPhase.NO_ROUND:
        return exchange

    for round_ in core.board.active:
        if wait := _describe_round(core, round_, now):
            return wait
    for round_ in core.board.active:
        if reason := core.exclusion_reason(round_.study):
            return WaitReason(reason=f"not taking part: {reason}", since=round_.created_at, until=None)
    return exchange


def _describe_job(core: NodeCore, job: Job) -> WaitReason:
    plan = job.plan
    trains = plan.kind == TRAINING_ROUND and plan.study.trains_at(core.node)
    activity = "training" if trains else "computing statistics"
    reason = f"{activity} for {plan.name}"
    if len(core.board.rounds) > 1:
        reason += f" of {job.study}"
    return WaitReason(reason=reason, since=job.started_at, until=None)


def _describe_round(core: NodeCore, round_: RoundParticipation, now: Monotonic) -> WaitReason | None:
    """Return why this site is not working for a round; None if the round needs nothing from it now."""
    plan = round_.plan
    if round_ not in core.scheduler.own_rounds:
        return None

    since = min(round_.begins_at, now)
    if core.participant.find_update(plan) is not None:
        return WaitReason(reason=describe_training(round_, core.membership), since=since, until=round_.deadline)
    if absence := core.scheduler.absence(plan, now):
        reason, until = _describe_absence(core, round_, absence)
        return WaitReason(reason=reason, since=round_.created_at, until=until)
    if fetch := core.scheduler.fetches.get(plan.base):
        reason = f"waiting for model {short_digest(plan.base)} from a peer"
        return WaitReason(reason=reason, since=round_.created_at, until=fetch.next_at if fetch.attempts else None)
    return None


def _describe_absence(core: NodeCore, round_: RoundParticipation, absence: Absence) -> tuple[str, Monotonic | None]:
    scheduler = core.scheduler
    history = scheduler.histories[round_.study]
    if scheduler.outside_hours is not None:
        hours = scheduler.outside_hours
        return f"waiting for the training hours (next: {hours.next_start})", hours.until
    if scheduler.trainer_absence is not None or absence == "trainer":
        return "waiting for this site's trainer", None
    if round_.study in scheduler.unready_studies:
        return "can't run this study, waiting for this site's data or setup to be corrected", None
    if absence == "no-step":
        return "took no step in this round, waiting for the next one", None
    if absence == "late":
        return "its work did not advance, waiting to retry", Monotonic(history.deferred_until)
    return "can't train now, waiting to retry", max(history.retry.next_at, core.participant.storage_retry_at)
