"""Finds the studies whose best model a deletion or a rollback would remove, so that a site can archive them."""

from typing import Literal, NamedTuple

from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.provenance import find_origins
from appliance.federation.studies.snapshot import StudySnapshot
from appliance.federation.studies.state import Origin, StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import CommittedChange, SetStudyState

Cause = Literal["deleted", "rolled back"]


class ArchivedStudy(Struct, frozen=True, forbid_unknown_fields=True):
    """A study as it was before a deletion or a rollback. The field names are part of a file format.

    Attributes:
        index: the log index of the deletion or rollback, or of the snapshot that included the change.
        by: the site that requested the change; None if the node learned of the change from a snapshot.
    """

    saved: StudySnapshot
    origin: Origin
    index: int
    cause: Cause
    by: NodeName | None

    @property
    def key(self) -> str:
        """The name of the study's directory in the archive."""
        return f"{self.saved.study.name}@{self.index}"


class StateBackup(NamedTuple):
    """A copy of the state before a deletion or an operator's rollback.

    Attributes:
        requested_by: the site that asked for the change; None if no signed request authorizes the rollback.
    """

    studies: Studies
    requested_by: NodeName | None


def copy_if_destructive(studies: Studies, payload: object) -> StateBackup | None:
    """Copy the state if a log entry is a deletion or an operator's rollback. Return None for any other entry."""
    match payload:
        case CommittedChange(by=by, change=SetStudyState(to="delete")):
            return StateBackup(studies=studies.copy(), requested_by=by)
        case GlobalModel(study=name, request=rollback_request) if rollback_request is not None:
            before = studies.copy()
            before.copy_lineage(name)  # applying the rollback changes the original lineage in place
            for by, rollback in before.authorized.rollbacks.items():
                if rollback.request == rollback_request:
                    return StateBackup(studies=before, requested_by=by)
            return StateBackup(studies=before, requested_by=None)
    return None


def find_archivable(before: Studies, after: Studies, index: int, by: NodeName | None) -> list[ArchivedStudy]:
    """Return the studies of ``before`` that were deleted, or rolled back to another model than their best."""
    origins = find_origins(before.by_name)
    archivable = []
    for name, state in before.by_name.items():
        cause = _find_cause(state, after.by_name.get(name))
        if cause is not None:
            saved = StudySnapshot.from_state(state)
            archivable.append(ArchivedStudy(saved=saved, origin=origins[name], index=index, cause=cause, by=by))
    return archivable


def _is_lost(model: GlobalModel, lineage: Lineage) -> bool:
    """Return whether a lineage was recovered from a log that ended before ``model`` was committed."""
    if model.version >= lineage.next_version:
        return True
    # Thinning may have dropped the entry with the model's version, so earlier entries count too.
    return any(entry.version <= model.version and entry.term > model.term for entry in lineage.models)


def _find_cause(old: StudyState, new: StudyState | None) -> Cause | None:
    """Return why the change from ``old`` to ``new`` calls for archiving the study; None if it does not."""
    if new is None:
        return "deleted"
    is_name_reused = new.started_by != old.started_by or new.started_at != old.started_at
    if is_name_reused:
        return "deleted"

    if old.lineage.best is None:
        return None
    best, _ = old.lineage.best
    if _is_lost(best, new.lineage):
        return "rolled back"

    first_new_version = old.lineage.next_version
    for entry in new.lineage.models:
        is_new_operator_rollback = entry.version >= first_new_version and entry.request is not None
        if is_new_operator_rollback and entry.digest != best.digest:
            return "rolled back"
    return None
