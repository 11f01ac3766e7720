"""Rules for masked sums and global models.

A node builds the entry that it expects, and compares all fields. A field is taken from the leader's entry only where a
rule copies it explicitly, so a new field is rejected until it has a rule.
"""

import math

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.common.quorum import blocking_set
from appliance.protocol.requests import AuthorizeRollback
from appliance.protocol.versioning import SIGNED_CHANGES, fitted
from appliance.rounds.aggregator import ASKED_FOR
from appliance.rounds.best_model import EvaluatedModel
from appliance.rounds.plan import RoundPlan
from appliance.rounds.studies import StudyState
from appliance.validation.context import Context, Unmasked
from appliance.validation.rules import InvalidEntryError, UnverifiedEntryError, require, wait_for

DEADLINE_FRACTION = 0.9
"""The fraction of a round's deadline that a follower waits. It starts its timer later than the leader does."""


def validate_masked_sum(entry: MaskedSum, context: Context) -> None:
    """Accept the masked sum of the cohort that this node has verified for the next round."""
    study, local = _study(entry.study, context), context.local
    agenda = context.studies.agenda(study)
    require(study.state != "finished", "the study is finished")
    require(context.studies.locked is None, "the round already has a masked sum")
    cohort = local.cohort
    if cohort is None or cohort.id != entry.roster:
        raise UnverifiedEntryError("this node has not verified the cohort of this sum")
    is_current = (cohort.study_digest, cohort.round, cohort.base) == (agenda.study.digest, agenda.round, agenda.base)
    require(is_current and cohort.term == context.term, "its cohort belongs to another round or term")
    # Only share holders can verify the seeds that unmask the sum, so every quorum must contain a correct one.
    needed = blocking_set(len(context.membership.voters), context.membership.liars)
    require(len(context.membership.voters.keys() & cohort.holders) >= needed, "it has too few share holders")
    expected = MaskedSum(
        study=cohort.study,
        round=cohort.round,
        term=context.term,
        leader=context.leader,
        base=cohort.base,
        roster=cohort.id,
        digest=entry.digest,
        members=cohort.members,
        holders=cohort.holders,
        voters=len(cohort.voters),
        absent=entry.absent,
        duration_s=entry.duration_s,
        epsilon=entry.epsilon,
    )
    _compare(entry, expected)
    require(entry.absent.keys() == {*cohort.voters} - {*cohort.members}, "it lists the wrong sites as absent")
    update = local.update if local.node in cohort.members else None
    _validate_epsilon(entry.epsilon, 0.0 if update is None else min(update.epsilon, _budget(agenda)), agenda)
    wait_for(entry.digest in local.stored, "the masked sum is not on this node")


def validate_model(entry: GlobalModel, context: Context) -> None:
    """Accept the study's initial model, a rollback, the result of a round, or the study's final evaluation."""
    study = _study(entry.study, context)
    agenda, head = context.studies.agenda(study), study.lineage.head
    # A masked sum that was committed before the study was stopped still completes its round.
    require(study.state != "finished" or agenda.locked is not None, "the study is finished")
    is_final = agenda.kind == "judge" and entry.rolled_back_to is None
    expected = GlobalModel(
        study=entry.study,
        version=study.lineage.next_version - is_final,
        round=agenda.round,
        term=context.term,
        leader=context.leader,
        digest=agenda.base,
        base=None if head is None else head.digest,
        members=len(context.membership.voters),
        updates=0,
        samples=0,
        committed_at=entry.committed_at,
        duration_s=entry.duration_s,
        task=agenda.first.task,
        classes=agenda.first.classes,
        judged=agenda.judged,
        is_tally=is_final,
        epsilon=0.0 if head is None else head.epsilon,
        study_digest=study.digest,
    )
    expected = fitted(expected, context.studies.protocol)
    if head is None:
        pass  # the initial model, which the study's signed start request names
    elif entry.rolled_back_to is not None:
        expected = _expect_rollback(entry, expected, study, agenda, context)
    elif agenda.locked is not None and (entry.updates or not is_final):
        expected = _expect_unmasked(expected, agenda.locked, context)
    elif agenda.locked is not None:
        _validate_abandoned(agenda.locked, agenda, context)
    elif agenda.judged is None:
        require(not agenda.is_summed, "no masked sum is committed for it")
        expected = _expect_sealed(entry, expected, agenda, context)
    _compare(entry, expected)
    wait_for(entry.digest in context.local.stored, "the model is not on this node")


def _study(name: str, context: Context) -> StudyState:
    if name not in context.studies.by_name:
        raise InvalidEntryError(f"there is no study {name}")
    return context.studies.by_name[name]


def _expect_unmasked(expected: GlobalModel, masked: MaskedSum, context: Context) -> GlobalModel:
    own = _unmasked(masked, context)
    if own.digest is None:
        raise InvalidEntryError("the round's sum is invalid")
    return replace(
        expected,
        digest=own.digest,
        members=masked.voters,
        updates=len(masked.members),
        samples=own.samples,
        judged=own.metrics,
        absent=masked.absent,
        roster=masked.roster,
        epsilon=max(masked.epsilon, expected.epsilon),
    )


def _expect_sealed(entry: GlobalModel, expected: GlobalModel, agenda: RoundPlan, context: Context) -> GlobalModel:
    """Check bounds only. Followers never see sealed updates, so they can't verify the values derived from them."""
    needed = agenda.study.updates_needed(expected.members)
    # A site that refuses the study during a round may have sent its update before.
    decided = len(context.membership.voters.keys() & context.studies.by_name[entry.study].sites.keys())
    require(needed <= entry.updates <= decided, f"the round must have {needed} to {decided} updates")
    require(entry.absent.keys() <= context.membership.voters.keys(), "it lists a non-voter as absent")
    _validate_epsilon(entry.epsilon, expected.epsilon, agenda)
    return replace(
        expected,
        digest=expected.digest if expected.is_tally else entry.digest,
        updates=entry.updates,
        samples=entry.samples,
        judged=entry.judged,
        absent=entry.absent,
        key_id=entry.key_id,
        epsilon=entry.epsilon,
    )


def _expect_rollback(
    entry: GlobalModel, expected: GlobalModel, study: StudyState, agenda: RoundPlan, context: Context
) -> GlobalModel:
    target = study.lineage.at(entry.rolled_back_to or 0)
    if target is None:
        raise InvalidEntryError("the rollback target is not in the lineage")
    expected = replace(expected, digest=target.digest, rolled_back_to=target.version)
    if entry.request is not None:
        require(entry.request not in context.studies.answers, "its request was already answered")
        asked = AuthorizeRollback(entry.request, study.digest, target.version)
        is_asked = asked in context.studies.authorized.rollbacks.values()
        require(is_asked or context.studies.protocol < SIGNED_CHANGES, "no member has signed this rollback")
        return replace(expected, request=entry.request, because=ASKED_FOR)
    if agenda.locked is not None and target is agenda.head:
        _validate_abandoned(agenda.locked, agenda, context)
        return replace(expected, because=entry.because)
    if agenda.is_summed and agenda.locked is None:
        # Only the same cohort may train on a model again, so the study needs another base model if a site is gone.
        excused = {*(agenda.sites or ())} - {*study.summed.get(target.digest, ())}
        require(excused and agenda.kind != "judge", "neither a request nor the metrics justify a rollback")
        wait_for(_is_overdue(agenda, context), "the round's deadline has not passed on this node")
        return replace(expected, because=entry.because)
    return _expect_rollback_to_best(entry, expected, study, agenda, context)


def _expect_rollback_to_best(
    entry: GlobalModel, expected: GlobalModel, study: StudyState, agenda: RoundPlan, context: Context
) -> GlobalModel:
    masked, race = agenda.locked, study.lineage.race
    if masked is None:
        _validate_epsilon(entry.epsilon, expected.epsilon, agenda)
        expected = replace(expected, judged=entry.judged, epsilon=entry.epsilon)
    else:
        expected = replace(expected, judged=_unmasked(masked, context).metrics)
        if context.studies.protocol == 1 and entry.members == 0:  # as version 0.2 writes it
            expected = replace(expected, members=0)
    because = ""
    if entry.judged is not None and agenda.kind != "judge":
        absent, members = (None, 1) if masked is None else (frozenset(masked.absent), masked.voters)
        head = EvaluatedModel(expected.version - 1, agenda.base, entry.judged, absent, members)
        because = race.fallen(head, agenda.study.aggregation.most_drop)
    is_best = race.judged is not None and race.judged.version == entry.rolled_back_to
    require(because and is_best, "the metrics do not justify a rollback to this version")
    return replace(expected, because=because)


def _validate_abandoned(masked: MaskedSum, agenda: RoundPlan, context: Context) -> None:
    """Allow a round to end without its sum if the sum is invalid, or no model was committed by the deadline."""
    own = context.local.unmasked
    is_invalid = own is not None and own.cohort == masked.roster and own.digest is None
    wait_for(is_invalid or _is_overdue(agenda, context), "the round's sum may still yield a model")


def _unmasked(masked: MaskedSum, context: Context) -> Unmasked:
    own = context.local.unmasked
    if own is None or own.cohort != masked.roster:
        raise UnverifiedEntryError("this node has not unmasked the round's sum")
    return own


def _is_overdue(agenda: RoundPlan, context: Context) -> bool:
    return context.local.waited_s >= DEADLINE_FRACTION * agenda.study.rounds.deadline_s


def _budget(agenda: RoundPlan) -> float:
    return agenda.study.privacy.epsilon or 0.0


def _validate_epsilon(epsilon: float, spent: float, agenda: RoundPlan) -> None:
    require(spent <= epsilon <= max(spent, _budget(agenda)), "its epsilon is below what was spent, or above the budget")


def _compare(entry: Struct, expected: Struct) -> None:
    different = [name for name in entry.__struct_fields__ if not _equal(name, entry, expected)]
    require(not different, f"this node expects different values for: {', '.join(different)}")


def _equal(name: str, entry: Struct, expected: Struct) -> bool:
    told, own = getattr(entry, name), getattr(expected, name)
    return _close(msgspec.to_builtins(told), msgspec.to_builtins(own)) if name == "judged" else bool(told == own)


def _close(told: object, own: object) -> bool:
    """Compare metrics with a tolerance, because their last digits depend on the processor."""
    if isinstance(told, dict) and isinstance(own, dict):
        return told.keys() == own.keys() and all(_close(told[key], own[key]) for key in own)
    if isinstance(told, float) and isinstance(own, float):
        return math.isclose(told, own, abs_tol=1e-12)
    return told == own
