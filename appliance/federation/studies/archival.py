"""Finds the studies whose best model a deletion or a rollback would remove, so that a site can archive them."""

from typing import Literal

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
        index: the log index of that change, or of the snapshot that included it.
        by: the site that requested it; None if the node learned of it from a snapshot.
    """

    saved: StudySnapshot
    origin: Origin
    index: int
    cause: Cause
    by: NodeName | None

    @property
    def key(self) -> str:
        """The name of its directory in the archive."""
        return f"{self.saved.study.name}@{self.index}"


def copy_if_destructive(studies: Studies, payload: object) -> tuple[Studies, NodeName | None] | None:
    """Return a copy of the state and the requesting site, if a log entry is a deletion or an operator's rollback."""
    match payload:
        case CommittedChange(by=by, change=SetStudyState(to="delete")):
            return studies.copy(), by
        case GlobalModel(study=name, request=request) if request is not None:
            before = studies.copy()
            before.unshare(name)
            return before, next(
                (by for by, each in before.authorized.rollbacks.items() if each.request == request), None
            )
    return None


def find_archivable(before: Studies, after: Studies, index: int, by: NodeName | None) -> list[ArchivedStudy]:
    """Return the studies of ``before`` that were deleted, or rolled back to another model than their best."""
    origins = find_origins(before.by_name)
    return [
        ArchivedStudy(StudySnapshot.from_state(state), origins[name], index, cause, by)
        for name, state in before.by_name.items()
        if (cause := _find_cause(state, after.by_name.get(name))) is not None
    ]


def _is_lost(model: GlobalModel, lineage: Lineage) -> bool:
    """Return whether a lineage was recovered from a log that ended before a model. Thinning may hide its version."""
    if model.version >= lineage.next_version:
        return True
    return any(each.version <= model.version and each.term > model.term for each in lineage.models)


def _find_cause(old: StudyState, new: StudyState | None) -> Cause | None:
    if new is None or (new.started_by, new.started_at) != (old.started_by, old.started_at):
        return "deleted"
    if old.lineage.best is None:
        return None
    best, first_new = old.lineage.best[0], old.lineage.next_version
    if _is_lost(best, new.lineage):
        return "rolled back"
    targets = {each.digest for each in new.lineage.models if each.version >= first_new and each.request is not None}
    return "rolled back" if targets - {best.digest} else None
