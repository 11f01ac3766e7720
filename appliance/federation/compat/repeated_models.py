"""Detects a study that protocol 1 blocks because its next model equals an earlier one."""

from appliance.federation.rounds.rejections import Rejections
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.versioning import EXACT_ROUNDS_VERSION


def repeats_model(studies: Studies, study: StudyState, rejections: Rejections) -> bool:
    """Return whether the study's committed sum unmasks to an earlier model, which protocol 1 never accepts."""
    if studies.protocol >= EXACT_ROUNDS_VERSION or study.state == "finished":
        return False
    masked_sum = studies.masked_sum
    if masked_sum is None or rejections.unmasked is None:
        return False

    unmasked_round, unmasked_digest = rejections.unmasked
    if masked_sum.study != study.study.name or masked_sum.round != unmasked_round:
        return False
    if study.next_round_kind != TRAINING_ROUND or masked_sum.base == study.initial.digest:
        return False

    earlier_models = study.lineage.models[:-1]
    return any(model.digest == unmasked_digest for model in earlier_models)
