"""Builds the response of ``GET /v1/studies``."""

from collections.abc import Iterable

from msgspec.structs import replace

from appliance.aggregation.norm_limits import has_norm_limits
from appliance.common.errors import OperatorError
from appliance.common.ids import Version
from appliance.config.config import Config
from appliance.federation.storage.residuals import BinsByModel
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.privacy_units import own_units
from appliance.federation.studies.state import Ancestry, StudyState
from appliance.node.status.amendment_views import revision_views
from appliance.node.status.data_rows import training_sites_by_start
from appliance.protocol.privacy_unit import find_unit
from appliance.protocol.study import Study
from appliance.sdk.views.studies import NormLimitView, ResidualsView, StudyDetails, StudyView
from appliance.study_setup.study_file import render_study
from appliance.task_types.registry import task_type


def study_details(view: StudyView, state: StudyState, residuals: BinsByModel, ancestry: Ancestry) -> StudyDetails:
    """Return a study's state and settings. ``ancestry`` is that of its initial model."""
    origin = state.progress.origin
    return StudyDetails(
        view=view,
        study=state.study.as_approved,
        digest=state.digest,
        by=state.started_by,
        at=state.started_at,
        columns=state.initial.columns,
        file=render_study(state.study.as_approved),
        classes=class_names(state.study),
        residuals=residuals_view(state.lineage, residuals),
        origins=training_sites_by_start(state, ancestry),
        fingerprint=state.initial.task,
        initial_model=None if state.study.is_summing else state.initial.digest,
        deferred_model=state.reviewed_model if state.study.task.sums else None,
        source_model=state.initial.source or None,
        approved_by=sorted(state.approvers(state.approvals)),
        refused_by=sorted(site for site, approves in state.approvals.items() if not approves),
        terms=state.progress.terms,
        source_study=None if origin is None else origin.study,
        source_version=None if origin is None else origin.version,
        norm_limit=norm_limit_view(state),
        privacy_units=own_units(state),
        revisions=revision_views(state),
        sums=state.initial.sums or None,
        amended=None if state.amendment is None else state.amendment.study,
    )


def with_declared_unit(details: StudyDetails, config: Config) -> StudyDetails:
    """Add the privacy unit with which this site would begin to contribute."""
    study = details.study
    data = config.data.get(study.task.data)
    may_contribute = details.view.state != "finished" and study.includes(config.node)
    if study.privacy.epsilon is None or data is None or not may_contribute:
        return details

    unit = find_unit(study, data)
    if unit is None:
        return details
    return replace(details, privacy_units={config.node: unit, **details.privacy_units})


def norm_limit_view(state: StudyState) -> NormLimitView | None:
    """Return what a norm limit did in a study; None if it had none."""
    study = state.study
    history = state.progress.sites
    sites = history.limited_rounds(study)
    if study.has_norm_limit:
        return NormLimitView(sites=sites)

    # A stored study had a limit without the key, and kept only the reports of its latest rounds.
    training_reports = map(study.of_training_sites, history.reports.values())
    had_limits = any(has_norm_limits(reports, study.aggregation) for reports in training_reports)
    if not sites and not had_limits:
        return None
    return NormLimitView(sites=sites, is_complete=len(history.reports) >= state.trained_rounds)


def with_source(details: StudyDetails, state: StudyState, studies: Iterable[StudyState]) -> StudyDetails:
    """Add how the initial model was trained. The digest identifies its study, because a name can be used again."""
    origin = state.progress.origin
    if origin is None or origin.version is None:
        return details

    source = next((other for other in studies if other.study.first_digest == origin.study_digest), None)
    if source is None:
        return details

    model = source.lineage.get(origin.version)
    if model is not None and model.digest == (state.revisions[0].initial.source or state.initial.digest):
        details = replace(details, source_round=_find_training_round(source, origin.version))
    if state.study.is_evaluation_only:
        details = replace(details, source_settings=source.study, norm_limit=norm_limit_view(source))
    return details


def _find_training_round(state: StudyState, version: Version) -> int | None:
    """Return the round that trained a version, or the model that it restored; None if the lineage has dropped that."""
    model = state.lineage.get(version)
    while model is not None and model.rolled_back_to is not None:
        model = state.lineage.get(model.rolled_back_to)
    if model is None:
        return None
    return next(number or 0 for each, number in state.study_rounds() if each == model.version)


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
