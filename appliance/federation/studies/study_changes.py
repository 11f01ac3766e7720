"""The effects of operators' requests on one study, for the replicated state machine.

Each text that is returned or stored here enters the replicated state, and must stay byte for byte.
"""

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, Round, StudyName
from appliance.federation.studies import amendments, variants
from appliance.federation.studies.ancestry import record_ancestry
from appliance.federation.studies.data_history import DataHistory
from appliance.federation.studies.privacy_units import with_source_units
from appliance.federation.studies.provenance import find_origins
from appliance.federation.studies.state import Progress, State, StudyState
from appliance.protocol.operator_requests import CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.stored_texts import PAUSED_WITHOUT_STEP
from appliance.protocol.versioning import (
    ALL_ROWS_VERSION,
    ANCESTRY_VERSION,
    PRIVACY_UNITS_VERSION,
    PROVENANCE_VERSION,
    STUDY_SITES_VERSION,
)

_STATE_TRANSITIONS: dict[str, tuple[State, str]] = {
    "pause": ("paused", "paused"),
    "resume": ("open", ""),
    "stop": ("finished", "stopped"),
}
"""For each operation of ``SetStudyState``, the study's new state and the verb in its ``state_reason``."""


def new_state(
    studies: Mapping[StudyName, StudyState], entry: CommittedChange, change: StartStudy, protocol: int
) -> StudyState:
    """Return the state with which a valid study begins, beside the earlier ``studies``."""
    study = change.study
    state = StudyState(study=study, initial=change.first, started_by=entry.by, started_at=entry.at)
    needs_origin = bool(study.initial or study.privacy.epsilon)
    if needs_origin and protocol >= PROVENANCE_VERSION:
        origins = find_origins({**studies, study.name: state})
        origin = origins[study.name]
        if protocol >= PRIVACY_UNITS_VERSION:
            origin = with_source_units(origin, studies, origins)
        # The state is built again, because its lineage allows for noise only if the state has an origin.
        state = StudyState(
            study=study,
            initial=change.first,
            started_by=entry.by,
            started_at=entry.at,
            progress=Progress(origin=origin),
        )
    if protocol >= ANCESTRY_VERSION:
        record_ancestry(studies, state)
    if protocol >= ALL_ROWS_VERSION and state.limits_rows_per_person:
        state.progress = replace(state.progress, data=DataHistory(evaluates_all_rows=True))

    state.progress = replace(state.progress, members=change.members or ())
    state.approvals[entry.by] = True  # starting a study implies approving it
    if change.variant_of is not UNSET:
        variants.record_variant(studies, state, entry.by, change.variant_of)
    return state


def set_approval(
    studies: Mapping[StudyName, StudyState], by: NodeName, change: SetApproval, protocol: int, next_round: Round
) -> str:
    """Record a site's decision on one of the studies. Return the reason for a rejection, or an empty string."""
    state = studies[change.study]
    pending = state.amendment
    if pending is not None and pending.study.digest == change.digest:
        rejection = amendments.find_decision_error(pending, by, change)
        if not rejection:
            amendments.record_decision(state, pending, by, change)
        return rejection

    if state.digest != change.digest:
        return f"the study {change.study} is another one than its operator saw: look at it again, and decide again"
    if rejection := variants.find_decision_error(studies, by, change):
        return rejection

    if change.approves:
        if rejection := state.find_approval_error(by):
            return rejection
        # Approving a finished study would give a member control of it, at no cost.
        if state.state == "finished" and protocol >= STUDY_SITES_VERSION:
            if state.approvals.get(by):
                variants.record_terms(studies, state, by, change)
            return ""

    variants.record_terms(studies, state, by, change)
    state.record_decision(by, next_round, approves=change.approves)
    if not change.approves:
        amendments.record_leaving(state, by)
    return ""


def set_state(state: StudyState, by: NodeName, change: SetStudyState) -> str:
    """Pause, resume or stop a study. Return the reason for a rejection, or an empty string."""
    name = change.study
    target, verb = _STATE_TRANSITIONS[change.to]
    if state.state in ("finished", target):
        return f"the study {name} is {state.state} already"

    stops_analysis = target == "finished" and not state.study.kind.has_model
    if stops_analysis and change.differing:
        state.fail_analysis(
            f"{by} reports that the sums or results of {format_names(change.differing)} differ; an analysis "
            "must compute the same at every site, so compare their versions and run p2pfl-node check"
        )
        return ""

    if target == "finished":
        amendments.drop_pending(state)
    state.state = target
    state.state_reason = f"an operator at {by} {verb} it" if verb else ""
    if target == "finished" and change.spent and state.study.is_private_script:
        state.state_reason = (
            f"{by} reports that the privacy budget is spent at {format_names(change.spent)}, after "
            f"{state.trained_rounds} of {state.study.rounds.last} rounds"
        )
    if target == "paused" and change.stepless:
        state.state_reason = PAUSED_WITHOUT_STEP + format_names(change.stepless)
    is_resumed = state.study.is_trial and target == "open"
    state.progress = replace(state.progress, failures=0, is_resumed=is_resumed)
    return ""
