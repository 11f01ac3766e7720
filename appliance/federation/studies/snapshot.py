"""The serialized form of one study in a snapshot."""

import msgspec
from msgspec import UNSET, Struct, UnsetType

from appliance.common.ids import Digest, NodeName
from appliance.federation.studies.lineage import SavedLineage
from appliance.federation.studies.state import Progress, State, StudyState
from appliance.protocol.model_metadata import GlobalModel, WallTime
from appliance.protocol.study import InitialModel, Study


class _Thinning(Struct, frozen=True, forbid_unknown_fields=True):
    """The state of a study with a ``SavedLineage``. ``cohorts`` lists each cohort once, with its base models."""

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
    def from_state(cls, state: StudyState) -> "StudySnapshot":
        snapshot = cls(
            study=state.study.as_approved,
            first=state.initial,
            by=state.started_by,
            at=state.started_at,
            state=state.state,
            why=state.state_reason,
            sites=state.approvals,
            models=state.lineage.entries,
            summed=state.cohorts,
            progress=UNSET if state.progress == Progress() else state.progress,
        )
        saved_lineage = state.lineage.save()
        if saved_lineage is None:
            return snapshot

        bases_by_cohort: dict[tuple[NodeName, ...], list[Digest]] = {}
        for base, cohort in sorted(state.cohorts.items()):
            bases_by_cohort.setdefault(cohort, []).append(base)
        cohorts = list(bases_by_cohort.items())

        thinning = _Thinning(lineage=saved_lineage, retention_limit=state.retention_limit, cohorts=cohorts)
        return msgspec.structs.replace(snapshot, summed={}, thinning=thinning)

    def to_state(self) -> StudyState:
        """Restore the study's state. Raises msgspec.ValidationError if a thinned lineage is inconsistent."""
        thinning = self.thinning
        if thinning is UNSET:
            return self._build_state(cohorts=dict(self.summed), saved=None)

        cohorts = {}
        for cohort, bases in thinning.cohorts:
            for base in bases:
                cohorts[base] = cohort

        try:
            state = self._build_state(cohorts=cohorts, saved=thinning.lineage)
        except ValueError as error:
            raise msgspec.ValidationError(str(error)) from None
        state.retention_limit = thinning.retention_limit
        return state

    def _build_state(self, cohorts: dict[Digest, tuple[NodeName, ...]], saved: SavedLineage | None) -> StudyState:
        return StudyState(
            study=self.study,
            initial=self.first,
            started_by=self.by,
            started_at=self.at,
            state=self.state,
            state_reason=self.why,
            approvals=dict(self.sites),
            cohorts=cohorts,
            models=self.models,
            progress=self.progress or Progress(),
            saved=saved,
        )
