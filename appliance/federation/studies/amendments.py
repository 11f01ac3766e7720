"""The replicated rules by which a study is amended. Its texts enter the replicated state, and must stay byte for byte.

An amendment is pending until its sites have decided. It takes effect when the study next commits a model, so that no
site loses the round that it is training. If no round is under way, or a site reports that the round can't close, it
takes effect at once. It never does while a sum of the study awaits its model.
"""

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.common.ids import Digest, NodeName, Round
from appliance.federation.studies.revisions import NO_AMENDMENTS, Amendment, Revision, Undo
from appliance.federation.studies.site_metrics import SiteHistory
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES, Progress, StudyState
from appliance.protocol.amendment_rules import (
    changes_code,
    find_change_error,
    find_model_error,
    find_unamendable_error,
    has_bundled_script,
)
from appliance.protocol.approval_terms import ApprovalTerms
from appliance.protocol.model_metadata import WallTime
from appliance.protocol.operator_requests import SUM_IS_COMMITTED, AmendStudy, SetAmendment, SetApproval
from appliance.protocol.stored_texts import PAUSED_WITHOUT_STEP
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_compression_error

MAX_REVISIONS = 100
"""Bounds the replicated state, which has the settings of each revision."""


def find_state_error(state: StudyState, by: NodeName) -> str:
    """Return why a site can't amend a study at present, whatever the change; otherwise an empty string."""
    name = state.study.name
    pending = state.amendment
    if error := find_unamendable_error(state.study):
        return error
    if state.lineage.head is None:
        return f"the study {name} has not begun, so it has nothing to keep; delete it, and start it again"
    if state.is_variant:
        sites = [site for site, terms in state.progress.terms.items() if terms.variant_of is not None]
        return f"a variant can't be amended; first, run p2pfl-node study approve {name} at {format_names(sites)}"
    if pending is not None and pending.by != by:
        return f"{pending.by} has proposed another amendment; withdraw it: p2pfl-node study amend {name} --withdraw"
    if len(state.revisions) >= MAX_REVISIONS:
        return f"the study {name} has {MAX_REVISIONS} revisions; start a new study from its model"
    return ""


def find_settings_error(state: StudyState, by: NodeName, amended: Study) -> str:
    """Return why a site can't propose these settings for a study; otherwise an empty string."""
    if error := find_state_error(state, by) or find_change_error(state.study, amended):
        return error
    if amended.revision != len(state.revisions) + 1:
        return f"the study {amended.name} has changed since this amendment was written; amend it again"
    if state.state == "finished" and not _has_rounds_left(state, amended):
        return f"the study {amended.name} has finished; extend it with --rounds, above {state.trained_rounds}"
    return find_compression_error(amended, len(amended.training_sites(amended.privacy.sites or ())))


def find_proposal_error(state: StudyState, by: NodeName, change: AmendStudy) -> str:
    """Return why an amendment can't become pending; otherwise an empty string."""
    if error := find_settings_error(state, by, change.study) or find_model_error(state.initial, change.first):
        return error
    if change.first != state.initial and not has_bundled_script(state.study):
        return "only the description of a bundled script can change"
    return ""


def propose(state: StudyState, by: NodeName, at: WallTime, change: AmendStudy) -> None:
    """Make a valid amendment the study's pending one. Proposing it implies approving it."""
    amended = change.study
    sites = amended.privacy.sites or state.approvers(change.members)
    # A site that has left the study is not asked again, but may still approve.
    refusals = {site: False for site, approves in state.approvals.items() if not approves}
    if state.progress == Progress():
        state.progress = Progress()  # a snapshot omits it, and with it any objects that only equal their defaults

    pending = Amendment(
        study=amended,
        initial=change.first,
        by=by,
        at=at,
        sites=tuple(sorted(sites)),
        approvals={**refusals, by: True},
    )
    _update(state, pending=pending)


def find_decision_error(pending: Amendment, site: NodeName, decision: SetApproval) -> str:
    """Return why a decision on a pending amendment is invalid; otherwise an empty string."""
    terms = (decision.variants, decision.variant_of, decision.allowed_arguments, decision.allows_repeat)
    if any(term is not UNSET for term in terms):
        return "a decision on an amendment covers no variants and no repeated sum"
    if not decision.approves:
        return ""
    return find_compression_error(pending.study, len(pending.study.training_sites(pending.approvers | {site})))


def record_decision(state: StudyState, pending: Amendment, site: NodeName, decision: SetApproval) -> None:
    """Record a valid decision on the pending amendment."""
    notes = {name: note for name, note in pending.notes.items() if name != site}
    if decision.note:
        notes[site] = decision.note
    approvals = {**pending.approvals, site: decision.approves}
    _update(state, pending=replace(pending, approvals=approvals, notes=notes))


def record_leaving(state: StudyState, site: NodeName) -> None:
    """Extend a site's refusal of the study to its pending amendment and to the revisions to which it may return."""
    amendments = state.progress.amendments
    pending = amendments.pending
    if pending is not None:
        pending = replace(pending, approvals={**pending.approvals, site: False})

    revisions = list(amendments.revisions)
    for index in range(len(revisions) - 1):
        revisions[index] = replace(revisions[index], approvals={**revisions[index].approvals, site: False})
    _update(state, pending=pending, revisions=tuple(revisions))


def missing_approvals(state: StudyState, pending: Amendment) -> int:
    """Return the number of further training sites that must approve an amendment, so that rounds can close."""
    study = pending.study
    sites = study.privacy.sites or state.initial_sites or pending.sites
    needed = study.updates_needed(len(study.training_sites(sites)))
    return max(0, needed - len(study.training_sites(pending.approvers)))


def is_decided(state: StudyState) -> bool:
    """Return whether a study has a pending amendment that only waits for the end of a round."""
    pending = state.amendment
    return pending is not None and not pending.undecided and not missing_approvals(state, pending)


def advance(state: StudyState, next_round: Round, *, is_between_rounds: bool) -> None:
    """Let a decided amendment take effect if no work is lost. No sum of the study may await its model."""
    pending = state.amendment
    if pending is None:
        return

    if state.state == "finished" and not _has_rounds_left(state, pending.study):
        drop_pending(state)
    elif is_decided(state) and (is_between_rounds or state.state != "open"):
        _apply(state, pending, next_round)


def drop_pending(state: StudyState) -> None:
    _update(state, pending=None)


def find_request_error(state: StudyState, change: SetAmendment, *, has_sum: bool) -> str:
    """Return why an amendment can't be applied or withdrawn now; otherwise an empty string."""
    name = state.study.name
    pending = state.amendment
    is_pending = pending is not None and pending.study.digest == change.digest
    if is_pending and change.to == "withdraw":
        return ""

    if change.to == "apply" and not (is_pending and is_decided(state)):
        return f"the study {name} has no such amendment on which its sites have decided"
    if change.to == "withdraw" and (change.digest != state.digest or not _has_revision_to_withdraw(state)):
        return f"the study {name} has no amendment to withdraw"
    if change.to == "withdraw" and (state.state == "finished" or _has_outrun_previous(state)):
        version = state.revisions[-1].base_version
        return (
            f"the study {name} has no round left to return to its earlier settings; to start a new study from the "
            f"model before the amendment, export it: p2pfl-node model export {version} --study {name}"
        )
    if has_sum:
        return SUM_IS_COMMITTED
    return ""


def _has_outrun_previous(state: StudyState) -> bool:
    """Return whether the current revision has trained, and the previous one would have no round left."""
    previous, current = state.revisions[-2:]
    return state.trained_rounds > current.trained_rounds and not _has_rounds_left(state, previous.study)


def _has_revision_to_withdraw(state: StudyState) -> bool:
    revisions = state.revisions
    return state.amendment is None and len(revisions) > 1 and not revisions[-1].is_withdrawal


def execute(state: StudyState, by: NodeName, at: WallTime, change: SetAmendment, next_round: Round) -> None:
    """Execute a valid request to apply or withdraw an amendment."""
    pending = state.amendment
    undo = state.progress.amendments.undo
    if pending is not None and change.to == "apply":
        _apply(state, pending, next_round)
    elif pending is not None:
        drop_pending(state)
    elif undo is not None:
        _undo(state, undo)
    else:
        previous = replace(state.revisions[-2], by=by, at=at, is_withdrawal=True)
        _begin(state, previous, next_round)


def _has_rounds_left(state: StudyState, amended: Study) -> bool:
    return amended.rounds.last is None or amended.rounds.last > state.trained_rounds


def _apply(state: StudyState, pending: Amendment, next_round: Round) -> None:
    history = state.progress.sites
    undo = Undo(
        finish_reason=state.state_reason if state.state == "finished" else None,
        has_outdated_metrics=state.lineage.tracker.is_outdated,
        references=SiteHistory(reference=history.reference, untrained=history.untrained),
        terms=state.progress.terms,
        cohort=_release_final_cohort(state),
    )

    revision = Revision(
        study=pending.study, initial=pending.initial, by=pending.by, at=pending.at, approvals=pending.approvals
    )
    _begin(state, revision, next_round)
    for site, note in pending.notes.items():
        state.set_terms(site, replace(state.terms_of(site), note=note))
    _update(state, undo=undo)


def _release_final_cohort(state: StudyState) -> tuple[NodeName, ...]:
    """Let other sites train a finished study's last model if only its metrics were summed. Return the former sites.

    They send no metrics of it again: see ``StudyState.has_final_evaluation``.
    """
    head = state.lineage.models[-1]
    was_trained_from = head.rolled_back_to is not None or head.digest == head.base
    if _find_evaluated_head(state) is None or was_trained_from:
        return ()
    return state.cohorts.pop(head.digest, ())


def _find_evaluated_head(state: StudyState) -> Digest | None:
    entry = state.lineage.last_entry
    if entry is None or not entry.is_tally or not entry.updates:
        return None
    return entry.digest


def _begin(state: StudyState, revision: Revision, next_round: Round) -> None:
    """Continue a study with other settings."""
    previous = state.study
    *earlier, current = state.revisions
    revision = replace(
        revision,
        first_round=next_round,
        base_version=state.lineage.models[-1].version,
        trained_rounds=state.trained_rounds,
        retained=_find_retained(state),
        evaluated_base=_find_evaluated_head(state),
        outdates_metrics=False,
    )
    revisions = (*earlier, replace(current, approvals=dict(state.approvals)), revision)

    # An approval's terms belong to the previous digest. The number of used variants never decreases.
    used = {site: terms.variants_used for site, terms in state.progress.terms.items() if terms.variants_used}
    terms = {site: ApprovalTerms(variants_used=count) for site, count in used.items()}
    terms.update(_terms_of_refusals(state, revision))
    state.progress = replace(state.progress, terms=terms, failures=0)
    _update(state, pending=None, revisions=revisions, undo=None)
    _set_settings(state, revision)
    for site, approves in sorted(revision.approvals.items()):
        state.record_decision(site, next_round, approves=approves)

    _outdate_metrics(state, previous)
    if state.state == "finished" or _has_paused_itself(state):
        _reopen(state)


def _find_retained(state: StudyState) -> tuple[Digest, ...]:
    head = state.lineage.models[-1]
    best = state.lineage.tracker.best
    return (head.digest,) if best is None else (head.digest, best.digest)


def _terms_of_refusals(state: StudyState, following: Revision) -> dict[NodeName, ApprovalTerms]:
    """Return the terms of the sites that have left the study, and stay away in the following revision."""
    kept = {}
    for site, terms in state.progress.terms.items():
        if state.approvals.get(site) is False and following.approvals.get(site) is False:
            kept[site] = terms
    return kept


def _set_settings(state: StudyState, revision: Revision) -> None:
    state.study = revision.study
    state.digest = revision.study.digest
    state.initial = revision.initial
    state.approvals = dict(revision.approvals)


def _outdate_metrics(state: StudyState, previous: Study) -> None:
    """Compare no later metrics with earlier ones that other code has computed, or that cover other sites."""
    if state.lineage.last_evaluated is None:
        return

    has_other_code = changes_code(previous, state.study)
    history = state.progress.sites
    if has_other_code and (history.reference or history.untrained):
        history = replace(history, reference={}, untrained={})
        state.progress = replace(state.progress, sites=history)

    before, after = (_approvers(revision) for revision in state.revisions[-2:])
    if has_other_code or before != after:
        state.lineage = state.lineage.with_outdated_metrics()
        *earlier, current = state.revisions
        _update(state, revisions=(*earlier, replace(current, outdates_metrics=True)))


def _approvers(revision: Revision) -> set[NodeName]:
    return {site for site, approves in revision.approvals.items() if approves and revision.study.includes(site)}


def _undo(state: StudyState, undo: Undo) -> None:
    """Return to the state before an amendment under which the study has committed nothing."""
    revisions = state.revisions[:-1]
    refusal_terms = _terms_of_refusals(state, revisions[-1])
    _set_settings(state, revisions[-1])

    references = undo.references
    if references.reference or references.untrained:
        history = replace(state.progress.sites, reference=references.reference, untrained=references.untrained)
        state.progress = replace(state.progress, sites=history)
    terms = {site: terms for site, terms in undo.terms.items() if state.approvals.get(site)}
    state.progress = replace(state.progress, terms=terms | refusal_terms)
    _update(state, revisions=revisions if len(revisions) > 1 else (), undo=None)

    state.lineage = state.lineage.with_outdated_metrics(is_outdated=undo.has_outdated_metrics)
    if undo.cohort:
        state.cohorts[state.lineage.models[-1].digest] = undo.cohort

    if undo.finish_reason is not None:
        state.state = "finished"
        state.state_reason = undo.finish_reason
    elif _has_paused_itself(state):
        _reopen(state)


def _has_paused_itself(state: StudyState) -> bool:
    return state.state == "paused" and state.state_reason.startswith((PAUSED_AFTER_FAILURES, PAUSED_WITHOUT_STEP))


def _reopen(state: StudyState) -> None:
    state.state = "open"
    state.state_reason = ""
    state.reset_retention_limit()


def _update(state: StudyState, **changes: object) -> None:
    amendments = replace(state.progress.amendments, **changes)
    if amendments == NO_AMENDMENTS:
        amendments = NO_AMENDMENTS
    state.progress = replace(state.progress, amendments=amendments)
