"""Selects what the plots of a model's result show. They withhold all that its report withholds."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from appliance.cli.report.model_result import ModelResult
from appliance.cli.report.snapshot import published_curves
from appliance.sdk.views.summary import CUSTOM_PREFIX, Performance, ResultSummary, metric_key
from appliance.task_types.registry import task_type


class CurvePoint(NamedTuple):
    """A model's value of a metric.

    Attributes:
        margin: the 99 % margin of DP noise; 0 without noise.
        revision: the first revision whose metrics are comparable with this value.
    """

    round: int
    value: float
    margin: float
    revision: int
    is_best: bool


class Curve(NamedTuple):
    label: str
    points: list[CurvePoint]


def _with_rounds(result: ModelResult) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield each published version with its round. A version that no round has trained keeps the previous round."""
    points = published_curves(result)
    first_round = next((point["study_round"] for point in points if point.get("study_round")), 1)
    round_ = first_round - 1
    for point in points:
        round_ = point.get("study_round") or round_
        yield round_, point


def find_curves(result: ModelResult) -> list[Curve]:
    """Return the learning curves, beginning with that of the monitored metric."""
    view = result.details.view
    if result.details.study.is_evaluation_only:
        return []

    labels = result.summary.metrics
    versions = list(_with_rounds(result))
    curves = []
    for key in sorted(labels, key=lambda key: key != metric_key(view.watch)):
        points = []
        for round_, point in versions:
            value = _read_metric(point.get("metrics") or {}, key)
            if value is None:
                continue
            curve_point = CurvePoint(
                round=round_,
                value=value,
                margin=point.get("margins", {}).get(key, 0.0),
                revision=view.data.comparable_revision(point["version"]),
                is_best=point["version"] == result.best.version,
            )
            points.append(curve_point)
        if points:
            curves.append(Curve(label=labels[key], points=points))
    return curves


def _read_metric(metrics: dict[str, Any], key: str) -> float | None:
    value: float | None = metrics.get(key)
    if key.startswith(CUSTOM_PREFIX):
        value = metrics.get("own", {}).get(key.removeprefix(CUSTOM_PREFIX))
    return value


def find_rollback_rounds(result: ModelResult) -> set[int]:
    return {round_ for round_, point in _with_rounds(result) if point.get("rolled_back_to") is not None}


def find_amendment_rounds(result: ModelResult) -> set[int]:
    """Return the rounds after which a revision took effect."""
    return {revision.first_round - 1 for revision in result.details.revisions[1:]}


def has_roc(result: ModelResult) -> bool:
    return bool(result.best.metrics.roc) and not result.withholds_total


def find_calibrated_groups(summary: ResultSummary) -> list[Performance]:
    """Return the groups of sites whose calibration bins allow a plot."""
    return [group for group in summary.groups if group.calibration and not group.has_wide_bins]


def describe_model(result: ModelResult) -> str:
    summary = result.summary
    text = f"{summary.study}, version {summary.version}"
    if summary.source_study:
        text = f"{summary.study}: version {summary.source_version} of {summary.source_study}"
    return text if summary.is_final else f"{text} (the study has not finished)"


def describe_group(group: Performance) -> str:
    if group.role == "mixed":
        return "all sites together"
    return f"{group.name} sites"


def describe_pooled_rows(summary: ResultSummary) -> str:
    """Return whom the pooled metrics describe."""
    pooled = summary.groups[-1]
    if pooled.role == "mixed":
        return "internal and external sites together"
    return describe_group(pooled)


def has_site_means(result: ModelResult) -> bool:
    """Return whether several sites' programs compute metrics, which are then averaged instead of pooled."""
    return task_type(result.details.study.task).runs_program and len(result.summary.groups[-1].sites) > 1
