"""The response of ``GET /v1/curves``: a study's lineage, reduced to what the console plots."""

from collections.abc import Iterable

import msgspec
from msgspec import Struct

from appliance.common.ids import NodeName, StudyName, Version
from appliance.node.api.curve_values import ScalarMetrics, SitePoint, rounded_values, scalar_metrics, site_point
from appliance.node.api.node_interface import NodeBackend
from appliance.node.api.site_curves import RecordedRound
from appliance.protocol.model_metadata import MetricName
from appliance.sdk.views.models import LineageEntry

VERSIONS_WITH_ABSENCES = 100
"""Only this many recent versions name the absent sites, because that list grows with the cluster."""


class CurvePoint(Struct, frozen=True, omit_defaults=True):
    """The fields of a ``LineageEntry`` whose size is bounded. Metrics have six significant digits.

    Attributes:
        metrics: the scalar metrics that are defined, with the task's custom ones under ``own``.
        times: ``training_s``, ``transfer_s`` and ``waiting_s``.
        sites: the sites that have shared metrics. Empty if neither the cluster nor this node has kept them.
    """

    version: Version
    committed_at: float
    leader: NodeName
    members: int
    updates: int
    duration_s: float
    study_round: int | None = None
    revision: int = 1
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


def lacks_site_results(entries: list[LineageEntry]) -> bool:
    """Return whether the cluster may have dropped results by site. It has those of the latest version, if any exist."""
    return any(not entry.sites for entry in entries[:-1])


def encode_curves(entries: list[LineageEntry], recorded: Iterable[RecordedRound] = ()) -> bytes:
    """Return the entries as a JSON array of ``CurvePoint``. ``recorded`` fills in missing results by site."""
    # After a disaster recovery, a version's number can belong to another model.
    recorded_sites = {(item.version, item.digest): item.sites for item in recorded}
    first_recent = len(entries) - VERSIONS_WITH_ABSENCES
    points = []
    for index, entry in enumerate(entries):
        sites = _site_points(entry)
        if not entry.sites:
            sites = recorded_sites.get((entry.version, entry.digest), {})
        points.append(_point(entry, sites, is_recent=index >= first_recent))
    return msgspec.json.encode(points)


def _point(entry: LineageEntry, sites: dict[NodeName, SitePoint], *, is_recent: bool) -> CurvePoint:
    times = (entry.training_s, entry.transfer_s, entry.waiting_s)
    return CurvePoint(
        version=entry.version,
        committed_at=round(entry.committed_at, 1),
        leader=entry.leader,
        members=entry.members,
        updates=entry.updates,
        duration_s=round(entry.duration_s, 3),
        study_round=entry.study_round,
        revision=entry.revision,
        metrics=None if entry.metrics is None else scalar_metrics(entry.metrics),
        times=tuple(round(seconds, 3) for seconds in times if seconds is not None),
        absent=entry.absent if is_recent else {},
        rolled_back_to=entry.rolled_back_to,
        because=entry.because,
        margins=rounded_values(entry.margins),
        sites=sites,
    )


def _site_points(entry: LineageEntry) -> dict[NodeName, SitePoint]:
    points = {}
    for site, result in entry.sites.items():
        if result.metrics is not None:
            points[site] = site_point(result.metrics, result.margins)
    return points
