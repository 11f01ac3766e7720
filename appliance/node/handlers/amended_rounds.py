"""Which training rounds of a study's amendments a rollback has discarded, so that scripts restore their kept state."""

from appliance.common.ids import Version
from appliance.federation.studies.revisions import Revision
from appliance.federation.studies.state import StudyState
from appliance.site.work_orders import AmendedRounds


def find_amended_rounds(state: StudyState) -> tuple[AmendedRounds, ...]:
    """Describe the latest amendment, and the one before it while a withdrawal would make that the latest again."""
    amendments = state.progress.amendments
    revisions = [revision for revision in amendments.revisions[1:] if not revision.is_withdrawal]
    count = 1 if amendments.undo is None else 2
    return tuple(_describe(state, revision) for revision in revisions[-count:])


def _describe(state: StudyState, revision: Revision) -> AmendedRounds:
    rollback = _find_latest_rollback(state, revision)
    if rollback is None:
        return AmendedRounds(after=revision.trained_rounds)

    earlier = (round_ for version, round_ in state.study_rounds() if round_ is not None and version < rollback)
    return AmendedRounds(after=revision.trained_rounds, last_discarded=next(earlier, 0))


def _find_latest_rollback(state: StudyState, revision: Revision) -> Version | None:
    """Return the latest version that has restored the model from which a revision began; None if none has.

    The digest alone can't tell, because a round of the revision may have changed no weight.
    """
    base_digest = revision.retained[0]
    rollbacks: list[Version] = []
    for model in state.lineage.models:
        target = model.rolled_back_to
        if target is None or model.version <= revision.base_version or model.digest != base_digest:
            continue
        if target <= revision.base_version or target in rollbacks:
            rollbacks.append(model.version)
    return max(rollbacks, default=None)
