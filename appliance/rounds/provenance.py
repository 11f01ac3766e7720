"""Derives the origin of a study's initial model, and the privacy guarantee of its models.

The reasons here enter the replicated state, so they must stay byte for byte.
"""

from collections.abc import Mapping

from msgspec import UNSET, UnsetType

from appliance.common.guarantee import UNTRAINED, Guarantee
from appliance.common.ids import StudyName
from appliance.common.model_metadata import GlobalModel
from appliance.common.study import STUDY_REF_PREFIX
from appliance.protocol.versioning import PROVENANCE_VERSION
from appliance.rounds.round_plan import RoundPlan
from appliance.rounds.study_state import Origin, StudyState


def find_origins(studies: Mapping[StudyName, StudyState]) -> dict[StudyName, Origin]:
    """Return each study's recorded origin, or else derive it. ``studies`` is in the order of their starts."""
    origins: dict[StudyName, Origin] = {}
    for name, state in studies.items():
        origins[name] = state.progress.origin or _derive_origin(state, studies, origins)
    return origins


def _derive_origin(
    state: StudyState, studies: Mapping[StudyName, StudyState], earlier: Mapping[StudyName, Origin]
) -> Origin:
    initial = state.study.initial
    if initial is None:
        return Origin(UNTRAINED)
    if not initial.startswith(STUDY_REF_PREFIX):
        return Origin(Guarantee("unknown", reason=f"{state.study.name} started from a file"))
    name, digest = initial.removeprefix(STUDY_REF_PREFIX), state.initial.source or state.initial.digest
    # A name can be reused, so the study must be an earlier one, and have the model.
    for model in reversed(studies[name].lineage.models if name in earlier else ()):
        if model.digest == digest:
            source = studies[name]
            # The evaluations of later rounds took part in the choice of this model, so they count too.
            guarantee = model_guarantee(source, earlier[name], source.lineage.last_entry)
            return Origin(guarantee, name, source.digest, model.version)
    return Origin(Guarantee("unknown", reason=f"the origin of {state.study.name} is not recorded"))


def model_guarantee(state: StudyState, origin: Origin, entry: GlobalModel | None) -> Guarantee:
    """Return the guarantee of a study's models up to an entry of its lineage; None stands for its start."""
    return origin.guarantee.compose(_own_guarantee(state, entry))


def _own_guarantee(state: StudyState, entry: GlobalModel | None) -> Guarantee:
    study = state.study
    if study.is_evaluation_only:
        return UNTRAINED
    if study.privacy.epsilon is None:
        return Guarantee("none", reason=f"{study.name} trains without differential privacy")
    if entry is None or entry.version == 0 or (not entry.epsilon and entry.digest == state.initial.digest):
        return UNTRAINED
    if entry.is_unaccounted or not entry.epsilon:
        return Guarantee("unknown", reason=f"a site of {study.name} reported no epsilon within the budget")
    if state.progress.origin is None and study.task.code is not None:
        return Guarantee("unknown", reason=f"release 0.3 or earlier may not have clipped the network of {study.name}")
    return Guarantee("private", entry.epsilon, study.privacy.delta)


def committed_epsilon(plan: RoundPlan) -> float:
    """Return the least epsilon of a round's entry. Neither a rollback nor a discarded sum refunds privacy budget."""
    masked_sum = plan.masked_sum if plan.protocol >= PROVENANCE_VERSION else None
    return max((each.epsilon for each in (plan.head, masked_sum) if each is not None), default=0.0)


def unaccounted_flag(plan: RoundPlan, *, is_reported: bool) -> bool | UnsetType:
    """Return ``GlobalModel.is_unaccounted`` for a round's entry. Once set, it stays set."""
    if plan.protocol < PROVENANCE_VERSION or plan.study.privacy.epsilon is None or plan.head is None:
        return UNSET
    return is_reported or plan.head.is_unaccounted
