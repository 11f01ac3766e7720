"""The serialized form of one study in a snapshot."""

import msgspec
from msgspec import UNSET, Struct, UnsetType

from appliance.common.ids import Digest, NodeName
from appliance.federation.studies.lineage import SavedLineage
from appliance.federation.studies.state import Progress, State, StudyState
from appliance.protocol.model_metadata import GlobalModel, WallTime
from appliance.protocol.study import InitialModel, Study


class _Thinning(Struct, frozen=True, forbid_unknown_fields=True):
    """The state of a study whose lineage was thinned. ``cohorts`` lists each cohort once, with its base models."""

    lineage: SavedLineage
    retention_limit: int
    cohorts: list[tuple[tuple[NodeName, ...], list[Digest]]]


class StudySnapshot(Struct, frozen=True, forbid_unknown_fields=True):
    """The serialized form of a ``StudyState``.

    The field names are frozen: ``first`` is its ``initial``, ``by`` and ``at`` are ``started_by`` and ``started_at``,
    ``why`` is ``state_reason``, ``sites`` is ``approvals``, and ``summed`` is ``cohorts``.
    """

    study: Study
    first: InitialModel
    by: NodeName
    at: WallTime
    state: State
    why: str
    sites: dict[NodeName, bool]
    models: list[GlobalModel]
    summed: dict[Digest, tuple[NodeName, ...]] = {}
    progress: Progress | UnsetType = UNSET
    thinning: _Thinning | UnsetType = UNSET

    @classmethod
    def from_state(cls, s: StudyState) -> "StudySnapshot":
        progress = UNSET if s.progress == Progress() else s.progress
        start = s.study, s.initial, s.started_by, s.started_at, s.state, s.state_reason, s.approvals, s.lineage.entries
        if (lineage := s.lineage.save()) is None:
            return cls(*start, s.cohorts, progress)
        bases: dict[tuple[NodeName, ...], list[Digest]] = {}
        for base in sorted(s.cohorts):
            bases.setdefault(s.cohorts[base], []).append(base)
        return cls(*start, {}, progress, _Thinning(lineage, s.retention_limit, [*bases.items()]))

    def to_state(self) -> StudyState:
        start = self.study, self.first, self.by, self.at, self.state, self.why, dict(self.sites)
        progress, thinning = self.progress or Progress(), self.thinning
        if thinning is UNSET:
            return StudyState(*start, dict(self.summed), self.models, progress)
        cohorts = {base: cohort for cohort, bases in thinning.cohorts for base in bases}
        try:
            return StudyState(*start, cohorts, self.models, progress, thinning.lineage, thinning.retention_limit)
        except ValueError as error:
            raise msgspec.ValidationError(str(error)) from None
