"""The sites' reports on whether their validation sets overlap the training data of a study's initial model."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from appliance.common.data_problems import Overlap
from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.protocol.messages import MAX_SITE_OVERLAPS, SiteOverlap
from appliance.site.work_orders import WorkOrder
from appliance.system.checksummed import read_or_default, write_checksummed

_MAGIC = b"p2pfl-node overlaps 1\n"
_NOTES: dict[Overlap, str] = {
    "removed": "At {sites}, validation rows that trained the initial model are left out; the trainer logs how many.",
    "unknown": "At {sites}, it is unknown whether validation rows trained the {model}, so the metrics may be too "
    "optimistic.",
}


class OverlapStore:
    """Durably stores this site's latest reports. One thread may write, and any thread may read."""

    def __init__(self, path: Path) -> None:
        """Raises StateError."""
        self._path = path
        decode = msgspec.msgpack.Decoder(tuple[SiteOverlap, ...]).decode
        self.latest: tuple[SiteOverlap, ...] = read_or_default(default=(), path=path, magic=_MAGIC, decode=decode)

    def add(self, order: WorkOrder, kind: Overlap) -> None:
        """Store an overlap that the trainer has found. Raises StateError.

        The study's earlier reports stay, because they still apply to the metrics of their rounds.
        """
        if kind == "none":
            return
        if kind == "removed" and order.study.privacy.epsilon is not None:
            return  # a single row can cause this report, so sharing it would bypass differential privacy

        report = SiteOverlap(study=order.study.name, started_at=order.started_at, kind=kind)
        if report in self.latest:
            return

        reports = (*self.latest, report)
        latest = reports[-MAX_SITE_OVERLAPS:]
        write_checksummed(self._path, _MAGIC, msgspec.msgpack.encode(latest))
        self.latest = latest


def overlap_notes(state: StudyState, reports: Mapping[NodeName, Sequence[SiteOverlap]]) -> Iterator[str]:
    """Yield the notes for the readers of a study's metrics."""
    model = "model" if state.study.initial is None else "initial model"
    for kind, text in _NOTES.items():
        report = SiteOverlap(study=state.study.name, started_at=state.started_at, kind=kind)
        sites = sorted(site for site, site_reports in reports.items() if report in site_reports)
        if sites:
            yield text.format(sites=", ".join(sites), model=model)


def merge_overlaps(target: Path, other: Path) -> None:
    """Add the reports in another file to ``target``. Raises StateError."""
    reports = dict.fromkeys(OverlapStore(target).latest + OverlapStore(other).latest)
    latest = tuple(reports)[-MAX_SITE_OVERLAPS:]
    write_checksummed(target, _MAGIC, msgspec.msgpack.encode(latest))
