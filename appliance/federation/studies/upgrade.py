"""What a cluster may commit while it awaits the upgrade to protocol 8, and what the upgrade does to its studies.

The upgrade's effects and texts enter the replicated state, so they must stay byte for byte.
"""

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import STATISTICS_ROUND
from appliance.protocol.operator_requests import (
    AcceptAnchors,
    AddMember,
    AdmitMember,
    Change,
    Demote,
    EnableBft,
    Finalize,
    Promote,
    RemoveMember,
    Request,
    SetApproval,
    SetStudyState,
    UpdateMember,
)
from appliance.protocol.versioning import NOTES_VERSION, STUDY_DIGEST_VERSION

_ClusterRequest = (
    AcceptAnchors | AddMember | AdmitMember | Demote | EnableBft | Finalize | Promote | RemoveMember | UpdateMember
)


def is_allowed_before_upgrade(request: Request | Change) -> bool:
    """Return whether a request changes only the members or their certificates, or refuses, pauses or stops a study."""
    match request:
        case SetApproval():
            return not request.approves and not request.allows_repeat
        case SetStudyState():
            return request.to in ("pause", "stop")
        case _:
            return isinstance(request, _ClusterRequest)


def fit_to_protocol(change: Change, protocol: int) -> Change:
    """Return a change as the members that still run 0.8 accept it under this protocol. Raises OperatorError."""
    if isinstance(change, SetStudyState) and protocol < STUDY_DIGEST_VERSION:
        return replace(change, digest=UNSET)
    if isinstance(change, SetApproval) and change.note is not UNSET and protocol < NOTES_VERSION:
        raise OperatorError("this cluster can't store a note until its upgrade is committed", remedy="omit the note")
    return change


def find_obstacle(state: StudyState) -> str:
    """Return why a study can't continue under protocol 8; otherwise an empty string."""
    study = state.study
    if not study.kind.has_model:
        return "its sums follow the rules of release 0.8 or earlier"

    if study.is_private_script:
        return "its script reads the dataset itself, which a private script no longer can"
    if _searches_quantiles(state) and _lacks_statistics(state):
        return "it needs the private column statistics of release 0.4 or earlier"
    return ""


def _searches_quantiles(state: StudyState) -> bool:
    """Return whether the built-in trainer would have to report private column sums, instead of noisy counts."""
    initial = state.initial
    if state.study.privacy.epsilon is None or state.study.task.is_served_by_program(initial.task):
        return False
    return bool(initial.columns) and not initial.has_column_counts


def _lacks_statistics(state: StudyState) -> bool:
    if state.lineage.head is None:
        return state.has_statistics_round
    return state.next_round_kind == STATISTICS_ROUND


def upgrade_study(state: StudyState) -> None:
    """End an unfinished study that can't continue, or else put it under the rules of protocol 8."""
    if obstacle := find_obstacle(state):
        reason = f"the upgrade to protocol 8 ended it, because {obstacle}; start it again under another name"
        if state.study.kind.has_model:
            state.state = "finished"
            state.state_reason = reason
        else:
            state.fail_analysis(reason)
    elif state.limits_rows_per_person:
        _evaluate_all_rows(state)


def _evaluate_all_rows(state: StudyState) -> None:
    """Lift the limit on each person's validation rows. The log does not show at which sites the limit has acted."""
    if state.lineage.last_evaluated is None:
        data = replace(state.progress.data, evaluates_all_rows=True)
        state.progress = replace(state.progress, data=data)
    else:  # the earlier metrics may be biased, so the study keeps that warning
        state.restart_selection(state.approvals)
