"""The ``state_reason`` of a study that ends with its final evaluation.

These texts are part of the replicated state, so they must stay byte for byte, also across releases.
"""

from appliance.common.absence_reasons import ABSENCE_TEXTS, STUDY_REFUSED_TEXT
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.versioning import EXACT_ROUNDS_VERSION

_NOT_EVALUATED = "; its last model could not be evaluated"


def finish_reason(state: StudyState, evaluation: GlobalModel, stop_reason: str, protocol: int) -> str:
    """Return the ``state_reason`` of a study that ends with this final evaluation."""
    if state.study.is_evaluation_only:
        return _summarize_evaluation(state, evaluation)

    is_evaluated = evaluation.updates > 0 or evaluation.judged is not None
    if protocol >= EXACT_ROUNDS_VERSION and not is_evaluated:
        return stop_reason + _NOT_EVALUATED
    return stop_reason


def _summarize_evaluation(state: StudyState, evaluation: GlobalModel) -> str:
    """Return the ``state_reason`` of a finished evaluation-only study, naming the sites that did not take part."""
    if not evaluation.updates:
        return "nobody could read what the sites had found; start another study that judges the model"
    if not evaluation.judged:
        return "no site has enough test rows to judge its model"
    if evaluation.updates == evaluation.members:
        return state.stop_reason

    absences = []
    for site, absence in sorted(evaluation.absent.items()):
        has_refused = state.approvals.get(site) is False
        reason = STUDY_REFUSED_TEXT if has_refused else ABSENCE_TEXTS[absence]
        absences.append(f"{site} ({reason})")

    summary = f"{state.stop_reason} at {evaluation.updates} of {evaluation.members} sites"
    if absences:
        summary += ", not at " + ", ".join(absences)
    return summary
