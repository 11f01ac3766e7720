"""The response of ``GET /v1/curves``: a study's lineage, reduced to what the console plots."""

import msgspec
from msgspec import Struct

from appliance.common.ids import NodeName, StudyName, Version
from appliance.node.api.node_interface import NodeBackend
from appliance.protocol.model_metadata import MetricName, Metrics
from appliance.sdk.views.models import LineageEntry

VERSIONS_WITH_ABSENCES = 100
"""Only this many recent versions name the absent sites, because that list grows with the cluster."""

ScalarMetrics = dict[str, float | dict[MetricName, float]]


class SitePoint(Struct, frozen=True, omit_defaults=True):
    """One site's metrics for a version, in the form of ``CurvePoint``."""

    metrics: ScalarMetrics
    margins: dict[MetricName, float] = {}


class CurvePoint(Struct, frozen=True, omit_defaults=True):
    """The fields of a ``LineageEntry`` whose size is bounded. Metrics have six significant digits.

    Attributes:
        metrics: the scalar metrics that are defined, with the task's custom ones under ``own``.
        times: ``training_s``, ``transfer_s`` and ``waiting_s``.
        sites: the sites that have shared metrics. The cluster retains these for only a few versions.
    """

    version: Version
    committed_at: float
    leader: NodeName
    members: int
    updates: int
    duration_s: float
    study_round: int | None = None
    metrics: ScalarMetrics | None = None
    times: tuple[float, ...] = ()
    absent: dict[NodeName, str] = {}
    rolled_back_to: Version | None = None
    because: str = ""
    margins: dict[MetricName, float] = {}
    sites: dict[NodeName, SitePoint] = {}


def lineage_since(node: NodeBackend, study: StudyName | None, since: Version) -> list[LineageEntry]:
    """Return a study's lineage from a version on. Raises OperatorError for an unknown study."""
    newest = node.lineage(newest=1, study=study)
    if not newest:
        return []
    latest_version = newest[0].version
    if latest_version < since:
        return []

    entries = node.lineage(newest=latest_version - since + 1, study=study)
    return [entry for entry in entries if entry.version >= since]  # a long lineage has gaps


def encode_curves(entries: list[LineageEntry]) -> bytes:
    """Return the entries as a JSON array of ``CurvePoint``."""
    first_recent = len(entries) - VERSIONS_WITH_ABSENCES
    points = [_point(entry, is_recent=index >= first_recent) for index, entry in enumerate(entries)]
    return msgspec.json.encode(points)


def _point(entry: LineageEntry, *, is_recent: bool) -> CurvePoint:
    times = (entry.training_s, entry.transfer_s, entry.waiting_s)
    return CurvePoint(
        version=entry.version,
        committed_at=round(entry.committed_at, 1),
        leader=entry.leader,
        members=entry.members,
        updates=entry.updates,
        duration_s=round(entry.duration_s, 3),
        study_round=entry.study_round,
        metrics=None if entry.metrics is None else _scalar_metrics(entry.metrics),
        times=tuple(round(seconds, 3) for seconds in times if seconds is not None),
        absent=entry.absent if is_recent else {},
        rolled_back_to=entry.rolled_back_to,
        because=entry.because,
        margins=_rounded_values(entry.margins),
        sites=_site_points(entry),
    )


def _site_points(entry: LineageEntry) -> dict[NodeName, SitePoint]:
    points = {}
    for site, result in entry.sites.items():
        if result.metrics is not None:
            points[site] = SitePoint(metrics=_scalar_metrics(result.metrics), margins=_rounded_values(result.margins))
    return points


def _scalar_metrics(metrics: Metrics) -> ScalarMetrics:
    built_in = {
        "accuracy": metrics.accuracy if metrics.has_accuracy else None,
        "loss": metrics.loss,
        "f1": metrics.f1,
        "auroc": metrics.auroc,
        "average_precision": metrics.average_precision,
        "calibration_error": metrics.calibration_error,
        "sensitivity": metrics.sensitivity,
        "specificity": metrics.specificity,
    }

    scalars: ScalarMetrics = {}
    for name, value in built_in.items():
        if isinstance(value, int | float):  # an undefined metric is None or UNSET
            scalars[name] = _rounded(value)
    if metrics.own:
        scalars["own"] = _rounded_values(metrics.own)
    return scalars


def _rounded_values(values: dict[MetricName, float]) -> dict[MetricName, float]:
    return {name: _rounded(value) for name, value in values.items()}


def _rounded(value: float) -> float:
    return float(f"{value:.6g}")
