"""Builds the response of ``GET /v1/studies``."""

from itertools import chain

from appliance.common.errors import OperatorError
from appliance.config.study_file import render_study
from appliance.config.task_types.registry import task_type
from appliance.federation.storage.residuals import BinsByModel
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state import StudyState
from appliance.protocol.study import Study
from appliance.sdk.views.studies import ResidualsView, StudyDetails, StudyView


def study_details(view: StudyView, state: StudyState, residuals: BinsByModel) -> StudyDetails:
    """Return a study's state and settings."""
    return StudyDetails(
        view,
        state.study,
        state.digest,
        state.started_by,
        state.started_at,
        state.initial.columns,
        file=render_study(state.study),
        classes=_class_names(state.study),
        residuals=_residuals_view(state.lineage, residuals) if residuals else None,
        fingerprint=state.initial.task,
        initial_model=state.initial.digest,
        refused_by=sorted(site for site, approves in state.approvals.items() if not approves),
    )


def _residuals_view(lineage: Lineage, residuals: BinsByModel) -> ResidualsView | None:
    best = () if lineage.best is None else (lineage.best[0],)
    model = next((each for each in chain(best, reversed(lineage.models)) if each.digest in residuals), None)
    return None if model is None else ResidualsView(model.version, list(residuals[model.digest]))


def _class_names(study: Study) -> list[str]:
    try:
        schema = task_type(study.task).schema()
    except OperatorError:
        return []  # another site may have committed invalid options, which this site's trainer reports
    return list(schema.classes) if schema else []
