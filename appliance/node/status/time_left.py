"""Estimates the time until a study reaches its last round."""

from itertools import islice
from statistics import median

from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel, WallTime

RECENT_ROUNDS = 5
"""The number of training rounds on which an estimate is based."""
MIN_COMMIT_GAPS = 3
"""With fewer gaps between commits, the median would not discard a gap that includes a pause."""
OVERDUE_FACTOR = 3
OVERDUE_MARGIN_S = 30.0


def estimate_left_s(state: StudyState, now: WallTime) -> float | None:
    """Estimate the seconds until a training study reaches ``rounds.last``.

    Returns None if the study has no last round, has not trained yet, or is finishing, or if its open round takes far
    longer than the recent rounds.
    """
    rounds = state.study.rounds
    head = state.lineage.head
    if head is None or rounds.last is None or state.stop_reason:
        return None
    recent = _recent_trained_models(state)
    if not recent:
        return None

    round_s = _usual_round_s(state, recent)
    elapsed_s = max(0.0, now - head.committed_at)
    if elapsed_s > OVERDUE_FACTOR * round_s + OVERDUE_MARGIN_S:
        return None

    rounds_left = rounds.last - state.trained_rounds
    return rounds_left * round_s - min(elapsed_s, round_s)


def _recent_trained_models(state: StudyState) -> list[GlobalModel]:
    trained_versions = (version for version, study_round in state.study_rounds() if study_round)
    models = [state.lineage.get(version) for version in islice(trained_versions, RECENT_ROUNDS)]
    return [model for model in models if model is not None]


def _usual_round_s(state: StudyState, recent: list[GlobalModel]) -> float:
    """Return the seconds from one commit to the next that the recent rounds and ``rounds.interval_s`` suggest."""
    median_duration_s = median(model.duration_s for model in recent)

    # The time between commits also includes the work between rounds, which ``duration_s`` omits.
    gaps = [_commit_gap_s(state, model) for model in recent]
    known_gaps = [gap for gap in gaps if gap is not None]
    median_gap_s = median(known_gaps) if len(known_gaps) >= MIN_COMMIT_GAPS else 0.0
    return max(state.study.rounds.interval_s, median_duration_s, median_gap_s)


def _commit_gap_s(state: StudyState, model: GlobalModel) -> float | None:
    """Return the seconds between the commits of a model and of its predecessor; None if they are not comparable."""
    previous = state.lineage.get(model.version - 1)
    if previous is None:
        return None
    if previous.leader != model.leader:
        return None  # the times are from different clocks
    return model.committed_at - previous.committed_at
