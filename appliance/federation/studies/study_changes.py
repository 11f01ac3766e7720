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
from appliance.protocol.model_metadata import WallTime
from appliance.protocol.operator_requests import CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.stored_texts import PAUSED_WITHOUT_STEP
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.transcript import describe_differing_calls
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
    members = change.members or ()
    if change.study.task.sums and change.first.sums is UNSET:
        state = StudyState(
            study=change.study,
            initial=change.first,
            started_by=entry.by,
            started_at=entry.at,
            progress=Progress(members=members),
        )
    else:
        state = _initial_state(studies, change.study, change.first, entry.by, entry.at, protocol)
        state.progress = replace(state.progress, members=members)

    state.approvals[entry.by] = True  # starting a study implies approving it
    if change.variant_of is not UNSET:
        variants.record_variant(studies, state, entry.by, change.variant_of)
    return state


def training_state(
    studies: Mapping[StudyName, StudyState], summed: StudyState, initial: InitialModel, protocol: int
) -> StudyState:
    """Return the state with which a study continues after its script's sums. Its start and its decisions remain."""
    others = {name: state for name, state in studies.items() if state is not summed}
    state = _initial_state(others, summed.study.as_approved, initial, summed.started_by, summed.started_at, protocol)
    state.state = summed.state
    state.state_reason = summed.state_reason
    state.approvals = dict(summed.approvals)

    earlier = summed.progress
    state.progress = replace(state.progress, members=earlier.members, joined=earlier.joined, terms=earlier.terms)
    return state


def _initial_state(  # noqa: PLR0917 - the fields of a start
    studies: Mapping[StudyName, StudyState],
    study: Study,
    initial: InitialModel,
    by: NodeName,
    at: WallTime,
    protocol: int,
) -> StudyState:
    """Return a study's state with its origin, but without members or decisions."""
    state = StudyState(study=study, initial=initial, started_by=by, started_at=at)
    needs_origin = bool(study.initial or study.privacy.epsilon)
    if needs_origin and protocol >= PROVENANCE_VERSION:
        origins = find_origins({**studies, study.name: state})
        origin = origins[study.name]
        if protocol >= PRIVACY_UNITS_VERSION:
            origin = with_source_units(origin, studies, origins)
        # The state is built again, because its lineage allows for noise only if the state has an origin.
        progress = Progress(origin=origin)
        state = StudyState(study=study, initial=initial, started_by=by, started_at=at, progress=progress)
    if protocol >= ANCESTRY_VERSION:
        record_ancestry(studies, state)
    if protocol >= ALL_ROWS_VERSION and state.limits_rows_per_person:
        state.progress = replace(state.progress, data=DataHistory(evaluates_all_rows=True))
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
    if stops_analysis and change.differing and change.questions:
        state.fail_analysis(f"{by} reports that {describe_differing_calls(change.questions)}")
        return ""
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
    if target == "paused" and change.lacks_model:
        state.state_reason = f"{by} can't create the initial model from the totals; the cause is in its log"
    is_resumed = state.study.is_trial and target == "open"
    state.progress = replace(state.progress, failures=0, is_resumed=is_resumed)
    return ""
