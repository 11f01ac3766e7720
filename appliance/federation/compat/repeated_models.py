"""Detects a study that protocol 1 blocks because its next model equals an earlier one."""

from appliance.federation.rounds.rejections import Rejections
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.versioning import EXACT_ROUNDS_VERSION


def repeats_model(studies: Studies, study: StudyState, rejections: Rejections) -> bool:
    """Return whether the study's committed sum unmasks to an earlier model, which protocol 1 never accepts."""
    masked_sum = studies.masked_sum
    if studies.protocol >= EXACT_ROUNDS_VERSION or masked_sum is None or rejections.unmasked is None:
        return False
    round_, digest = rejections.unmasked
    is_current = (masked_sum.study, masked_sum.round) == (study.study.name, round_)
    is_trained = study.next_round_kind == "train" and masked_sum.base != study.initial.digest
    return is_current and is_trained and any(model.digest == digest for model in study.lineage.models[:-1])
