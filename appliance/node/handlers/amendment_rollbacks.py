"""The rollbacks that have undone a study's amendments, after which scripts restore their kept state."""

from collections.abc import Iterable
from itertools import pairwise, zip_longest

from appliance.common.ids import Version
from appliance.federation.studies.revisions import Revision
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel
from appliance.site.work_orders import AmendmentStart


def find_amendment_starts(state: StudyState) -> tuple[AmendmentStart, ...]:
    """Describe the amendments in the study's history, oldest first."""
    amendments = state.progress.amendments
    revisions = [revision for revision in amendments.revisions[1:] if not revision.is_withdrawal]
    # While the latest amendment has committed nothing, its withdrawal makes the previous one the latest again.
    undoable_count = 1 if amendments.undo is None else 2
    first_undoable = len(revisions) - undoable_count

    # A withdrawal may have returned to an amendment, and then its last period counts.
    last_rounds = {each.study.digest: later.trained_rounds for each, later in pairwise(amendments.revisions)}
    last_rounds.pop(state.digest, None)

    starts = []
    for index, (revision, following) in enumerate(zip_longest(revisions, revisions[1:])):
        models = [model for model in state.lineage.models if model.version > revision.base_version]
        if following is not None:
            models = [model for model in models if model.version <= following.base_version]

        rollback = _find_latest_rollback(revision, models)
        start = AmendmentStart(
            study=revision.study.digest,
            after=revision.trained_rounds,
            until=last_rounds.get(revision.study.digest),
            rollback=rollback,
            can_be_undone=index >= first_undoable,
            discarded_rounds=_count_discarded_rounds(state, revision, rollback),
        )
        starts.append(start)
    return tuple(starts)


def _find_latest_rollback(revision: Revision, later_models: Iterable[GlobalModel]) -> Version:
    """Return the latest version that has restored the model from which a revision began; 0 if none has.

    The digest alone can't tell, because a round of the revision may have changed no weight.
    """
    base_digest = revision.retained[0]
    rollbacks: list[Version] = []
    for model in later_models:
        target = model.rolled_back_to
        if target is None or model.digest != base_digest:
            continue
        if target <= revision.base_version or target in rollbacks:
            rollbacks.append(model.version)
    return max(rollbacks, default=0)


def _count_discarded_rounds(state: StudyState, revision: Revision, rollback: Version) -> int:
    if not rollback:
        return 0

    rounds = [round_ for version, round_ in state.study_rounds() if round_ and version < rollback]
    return max([revision.trained_rounds, *rounds]) - revision.trained_rounds
