"""Retains what this site's trainer has reported about its data, for the site's own operator."""

from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from appliance.protocol.data_reports import DataReport
from appliance.system.checksummed import read_or_default, write_checksummed

MAX_STUDIES = 100

_decoder = msgspec.msgpack.Decoder(dict[str, DataReport])


class DataReportStore:
    """Durably stores the latest report of each study, by ``start_id``. One thread may write, and any may read."""

    _MAGIC = b"p2pfl-node data reports 1\n"

    def __init__(self, path: Path) -> None:
        """Raises StateError."""
        self._path = path
        self._latest: dict[str, DataReport] = read_or_default({}, path, self._MAGIC, _decoder.decode)

    @property
    def latest(self) -> Mapping[str, DataReport]:
        """All stored reports. A change replaces the mapping."""
        return self._latest

    def get(self, start: str) -> DataReport:
        return self._latest.get(start, DataReport())

    def put(self, start: str, report: DataReport) -> None:
        """Store a report without its statistics, unless its state and warnings are known. Raises StateError."""
        known = self.get(start)
        if report.state == known.state and report.warnings == known.warnings:
            return

        reports = [(other, stored) for other, stored in self._latest.items() if other != start]
        reports.append((start, replace(report, statistics=b"", value_counts={})))
        latest = dict(reports[-MAX_STUDIES:])
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(latest))
        self._latest = latest
