"""Builds the response of ``GET /v1/studies``."""

from collections.abc import Iterable

from appliance.common.errors import OperatorError
from appliance.federation.storage.residuals import BinsByModel
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state import Ancestry, StudyState
from appliance.node.status.data_rows import training_sites_by_start
from appliance.protocol.study import Study
from appliance.sdk.views.studies import ResidualsView, StudyDetails, StudyView
from appliance.study_setup.study_file import render_study
from appliance.task_types.registry import task_type


def study_details(view: StudyView, state: StudyState, residuals: BinsByModel, ancestry: Ancestry) -> StudyDetails:
    """Return a study's state and settings. ``ancestry`` is that of its initial model."""
    origin = state.progress.origin
    return StudyDetails(
        view=view,
        study=state.study,
        digest=state.digest,
        by=state.started_by,
        at=state.started_at,
        columns=state.initial.columns,
        file=render_study(state.study),
        classes=class_names(state.study),
        residuals=residuals_view(state.lineage, residuals),
        origins=training_sites_by_start(state, ancestry),
        fingerprint=state.initial.task,
        initial_model=state.initial.digest,
        source_model=state.initial.source or None,
        approved_by=sorted(state.approvers(state.approvals)),
        refused_by=sorted(site for site, approves in state.approvals.items() if not approves),
        terms=state.progress.terms,
        source_study=None if origin is None else origin.study,
        source_version=None if origin is None else origin.version,
    )


def find_source_settings(state: StudyState, studies: Iterable[StudyState]) -> Study | None:
    """Return ``StudyDetails.source_settings``. The digest identifies them, because a name can be used again."""
    origin = state.progress.origin
    if origin is None or not state.study.is_evaluation_only:
        return None
    return next((other.study for other in studies if other.digest == origin.study_digest), None)


def residuals_view(lineage: Lineage, residuals: BinsByModel) -> ResidualsView | None:
    """Return the residuals of the best model, or else of the newest model that has residuals; None if none has."""
    if not residuals:
        return None

    if lineage.best is not None:
        best, _ = lineage.best
        if best.digest in residuals:
            return ResidualsView(version=best.version, bins=list(residuals[best.digest]))

    for model in reversed(lineage.models):
        if model.digest in residuals:
            return ResidualsView(version=model.version, bins=list(residuals[model.digest]))
    return None


def class_names(study: Study) -> list[str]:
    try:
        schema = task_type(study.task).schema()
    except OperatorError:
        return []  # another site may have committed invalid options, which this site's trainer reports
    return list(schema.classes) if schema else []
