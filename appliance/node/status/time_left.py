"""Estimates the time until a study reaches its last round."""

from itertools import islice
from statistics import median

from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel, WallTime

RECENT_ROUNDS = 5
"""The number of training rounds on which an estimate is based."""
MIN_COMMIT_GAPS = 3
"""With fewer, the median would not discard a gap that includes a pause."""
OVERDUE_FACTOR, OVERDUE_MARGIN_S = 3, 30.0


def estimate_left_s(state: StudyState, now: WallTime) -> float | None:
    """Estimate the seconds until a training study reaches ``rounds.last``.

    Returns None if it has no last round, has not trained yet, or its open round takes far longer than the recent ones.
    """
    rounds, head = state.study.rounds, state.lineage.head
    if head is None or rounds.last is None or state.stop_reason:
        return None
    versions = islice((version for version, trained in state.study_rounds() if trained), RECENT_ROUNDS)
    recent = [model for version in versions if (model := state.lineage.get(version)) is not None]
    if not recent:
        return None
    # The time between commits also includes the work between rounds, which ``duration_s`` omits.
    gaps = [gap for model in recent if (gap := _commit_gap_s(state, model)) is not None]
    round_s = max(
        rounds.interval_s,
        median(model.duration_s for model in recent),
        median(gaps) if len(gaps) >= MIN_COMMIT_GAPS else 0.0,
    )
    elapsed_s = max(0.0, now - head.committed_at)
    if elapsed_s > OVERDUE_FACTOR * round_s + OVERDUE_MARGIN_S:
        return None
    return (rounds.last - state.trained_rounds) * round_s - min(elapsed_s, round_s)


def _commit_gap_s(state: StudyState, model: GlobalModel) -> float | None:
    """Return the seconds since the previous commit; None if another study or another leader's clock came between."""
    previous = state.lineage.get(model.version - 1)
    if previous is None or (previous.round + 1, previous.leader) != (model.round, model.leader):
        return None
    return model.committed_at - previous.committed_at
