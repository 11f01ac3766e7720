"""The data in a report, in the shape of the node's responses to the study page.

A report is published. So it gets only the fields that are named here: those that it shows, and that all members know.
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

import msgspec

from appliance import __version__
from appliance.analysis.display.tables import encode_display
from appliance.analysis.result_view import ResultView
from appliance.cli.report.abstract import abstract_facts
from appliance.cli.report.model_result import ModelResult
from appliance.common.problems import studies as problems
from appliance.sdk.methods.builder import describe_methods
from appliance.sdk.views.studies import StudyDetails

_VIEW_FIELDS = (
    "name",
    "state",
    "watch",
    "better",
    "trained_rounds",
    "max_rounds",
    "epsilon",
    "epsilon_note",
    "has_program_epsilon",
)
_METRIC_FIELDS = (
    "accuracy",
    "loss",
    "samples",
    "usual",
    "f1",
    "auroc",
    "sensitivity",
    "specificity",
    "by_class",
    "roc",
    "own",
)
_POINT_FIELDS = ("version", "study_round", "revision", "metrics", "margins", "rolled_back_to")
_SITE_RESULT_FIELDS = ("samples", "share", "limited")
_PARTICIPATION_FIELDS = ("rounds", "present", "text")
_SITE_PROBLEMS = (problems.UPDATE_LIMITED.kind, problems.METRICS_OUTLIER.kind)
OTHER_VERSIONS_NOTE = (
    "The learning curves omit the versions that were evaluated on other rows than the best model, as when a site was "
    "absent, or had not been added yet."
)

Snapshot = dict[str, object]


def model_snapshot(result: ModelResult, now: datetime) -> Snapshot:
    """Return the snapshot of a study that trains or evaluates a model."""
    details = result.details
    study = details.study
    warnings = []
    if not result.summary.is_final:
        warnings.append("This study has not finished. Its best model and all results may still change.")
    if details.view.never_trained_warning:
        warnings.append(details.view.never_trained_warning)

    methods = result.methods
    settings = {
        "description": study.description,
        "initial": study.initial is not None,
        "task": _select(study.task, ("name",)),
        "privacy": _select(study.privacy, ("epsilon", "site_metrics", "mechanism")),
    }
    return {
        "origin": _describe_origin(details, now),
        "warning": " ".join(warnings),
        "study": _model_view(result),
        "details": {"study": settings, "classes": details.classes},
        "summary": result.summary,
        "abstract": list(abstract_facts(details, methods, result.summary)),
        "methods": methods,
        "curves": published_curves(result),
        "curves_note": OTHER_VERSIONS_NOTE if result.other_versions else None,
        "importance": result.importance,
    }


def published_curves(result: ModelResult) -> list[dict[str, Any]]:
    """Return the points of the learning curves. Metrics with and without a site would reveal that site's counts."""
    if result.withholds_total:
        return []

    points = []
    for point in result.curves:
        selected = _select(point, _POINT_FIELDS)
        if point["version"] in result.other_versions:
            del selected["metrics"]
        points.append(selected)
    return points


def _model_view(result: ModelResult) -> dict[str, object]:
    """Return the fields of ``StudyView``. Those that an archived study's view lacks come from its settings."""
    study = result.details.study
    view = result.details.view
    best = result.best

    site_results = {}
    if view.site_results_version == best.version:
        site_results = {site: _select(each, _SITE_RESULT_FIELDS) for site, each in view.site_results.items()}
    site_problems = [_select(each, ("kind", "node")) for each in view.problems if each.kind in _SITE_PROBLEMS]
    has_finished = view.state == "finished" and not view.is_archived
    pooled_fields = ("samples",) if result.withholds_total else _METRIC_FIELDS

    return {
        **_select(view, _VIEW_FIELDS),
        "cause": view.cause if has_finished else "",
        "guarantee": view.guarantee,
        "data": {"amended_at": view.data.amended_at},
        "only_judges": study.is_evaluation_only,
        "validation_only": study.validation_sites,
        "best": {"version": best.version, "metrics": _select(best.metrics, pooled_fields), "margins": best.margins},
        "site_results": site_results,
        "participation": {site: _select(each, _PARTICIPATION_FIELDS) for site, each in view.participation.items()},
        "problems": site_problems,
        "notes": [],  # the summary has the study's own notes
    }


def analysis_snapshot(details: StudyDetails, result: ResultView, now: datetime) -> Snapshot:
    """Return the snapshot of an analysis that has a result."""
    methods = describe_methods(details)
    digests = [("Result", result.digest), *methods.digests]
    return {
        "origin": _describe_origin(details, now),
        "warning": f"The analysis has failed in part: {result.error}" if result.error else "",
        "study": {"name": result.study, "is_analysis": True, "has_result": True},
        "details": {"study": {"description": details.study.description}},
        "sites": result.sites,
        "methods": {"digests": digests},
        "tables": msgspec.Raw(encode_display(result)),
    }


def _describe_origin(details: StudyDetails, now: datetime) -> str:
    started = datetime.fromtimestamp(details.at, UTC)
    written = now.astimezone(UTC)
    text = f"Study started by {details.by} on {started:%Y-%m-%d}"
    if details.view.is_archived:
        text += ", and archived since"
    return f"{text}. Report written by p2pfl-node {__version__} on {written:%Y-%m-%d at %H:%M} UTC."


def _select(value: object, fields: Iterable[str]) -> dict[str, Any]:
    """Return some fields of a struct or a mapping, as JSON would have them."""
    content = msgspec.to_builtins(value)
    return {field: content[field] for field in fields if field in content}
