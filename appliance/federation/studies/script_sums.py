"""The replicated rules for a study whose script calls ``federated_sum``.

Such a study begins as an analysis (``SummingStudy``). Once that has its totals, the starting site creates the initial
model, and ``BeginTraining`` replaces the analysis. The texts enter the replicated state, and must stay byte for byte.
"""

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import NodeName, StudyName
from appliance.federation.studies import variants
from appliance.federation.studies.state import StudyState
from appliance.protocol.operator_requests import BeginTraining, StartStudy
from appliance.protocol.study import RecordedSums
from appliance.protocol.study_validation import find_initial_error
from appliance.protocol.summing_study import SummingStudy, find_site_count_error


def find_start_error(studies: Mapping[StudyName, StudyState], start: StartStudy) -> str:
    """Return why a study can't start with these totals, or without any; otherwise an empty string."""
    study = start.study
    first = start.first
    defers_model = study.task.sums and first.sums is UNSET
    if first.base is not UNSET and not defers_model:
        return "only a study that sums first defers its initial model"
    if first.sums is not UNSET:
        is_recorded = any(state.initial.sums == first.sums for state in studies.values())
        if not study.task.sums or not study.is_evaluation_only or not is_recorded:
            return "only an evaluation can start with totals, and only with those of another study"
        return ""

    if not study.task.sums:
        return ""
    members = start.members or ()
    return find_site_count_error(study, members) or find_initial_error(SummingStudy.derive(study, members), first)


def recorded_sums(state: StudyState) -> RecordedSums:
    """Return the record of a study that awaits its initial model."""
    analysis = state.progress.analysis
    return RecordedSums(digest=state.lineage.models[-1].digest, sites=analysis.sites, count=analysis.sums)


def find_begin_error(studies: Mapping[StudyName, StudyState], by: NodeName, change: BeginTraining) -> str:
    """Return why a request to replace a study's analysis by its training is invalid; otherwise an empty string."""
    state = studies.get(change.name)
    if state is None or state.digest != change.digest:
        return f"the study {change.name} was deleted"
    if not state.awaits_initial_model:
        return f"the study {change.name} does not wait for its initial model"
    if by != state.started_by:
        return f"only {state.started_by}, which started {change.name}, creates its initial model"

    deferred = state.initial
    expected = replace(
        change.first, sums=recorded_sums(state), source=deferred.source, bundle=deferred.bundle, base=deferred.base
    )
    if change.first != expected:
        return "the initial model does not have the study's totals, source and code"
    if error := variants.find_model_error(studies, state, change.first):
        return error
    return find_initial_error(state.study.as_approved, change.first)
