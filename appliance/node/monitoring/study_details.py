"""Builds the response of ``GET /v1/studies``."""

from appliance.common.errors import OperatorError
from appliance.common.study import Study
from appliance.config.initial_schema import study_schema
from appliance.config.study_file import render_study
from appliance.operator.views import StudyDetails, StudyView
from appliance.rounds.study_state import StudyState


def study_details(view: StudyView, state: StudyState) -> StudyDetails:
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
    )


def _class_names(study: Study) -> list[str]:
    try:
        schema = study_schema(study)
    except OperatorError:
        return []  # another site may have committed invalid options, which this site's trainer reports
    return list(schema.classes) if schema else []
