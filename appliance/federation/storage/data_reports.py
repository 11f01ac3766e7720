"""Retains what this site's trainer has reported about its data and its program, for the site's own operator."""

import threading
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from appliance.common.ids import start_id
from appliance.protocol.data_reports import DataReport
from appliance.protocol.notices import merge_notices
from appliance.protocol.study import Study
from appliance.system.checksummed import read_or_default, write_checksummed

MAX_STUDIES = 100
_NOTICES_SUFFIX = "/notices"
"""In the stored file, a study's notices are a further report, whose name ends with this."""

_decoder = msgspec.msgpack.Decoder(dict[str, DataReport])

T = TypeVar("T")


def revision_id(study: Study, started_at: float) -> str:
    """Return the ID under which a revision's notices are stored. That of the first revision is the ``start_id``."""
    start = start_id(study.first_digest, started_at)
    return f"{start}/{study.digest}" if study.amends else start


class DataReportStore:
    """Durably stores each study's latest report, by ``start_id``, and its notices. Methods raise StateError."""

    _MAGIC = b"p2pfl-node data reports 1\n"

    def __init__(self, path: Path) -> None:
        self._path = path
        self._write_lock = threading.Lock()
        self._latest: dict[str, DataReport] = {}
        self._notices: dict[str, dict[str, str]] = {}

        stored: dict[str, DataReport] = read_or_default({}, path, self._MAGIC, _decoder.decode)
        for name, report in stored.items():
            if name.endswith(_NOTICES_SUFFIX):
                self._notices[name.removesuffix(_NOTICES_SUFFIX)] = _to_notices(report)
            else:
                self._latest[name] = report

    @property
    def latest(self) -> Mapping[str, DataReport]:
        """All stored reports. A change replaces the mapping."""
        return self._latest

    @property
    def notices(self) -> Mapping[str, Mapping[str, str]]:
        """The notices of each ``revision_id``, by their keys. A change replaces the mapping."""
        return self._notices

    def get(self, start: str) -> DataReport:
        return self._latest.get(start, DataReport())

    def put(self, start: str, report: DataReport) -> None:
        """Store a report without its statistics, unless its state and warnings are known."""
        with self._write_lock:
            known = self.get(start)
            if report.state != known.state or report.warnings != known.warnings:
                reduced = replace(report, statistics=b"", value_counts={})
                self._write(_with_newest(self._latest, start, reduced), self._notices)

    def add_notices(self, revision: str, notices: Mapping[str, str]) -> None:
        with self._write_lock:
            known = self._notices.get(revision, {})
            merged = merge_notices(known, notices)
            if merged != known:
                self._write(self._latest, _with_newest(self._notices, revision, merged))

    def remove_notices(self, starts: Collection[str]) -> None:
        """Remove the notices of all revisions of these studies."""
        with self._write_lock:
            remaining = {key: texts for key, texts in self._notices.items() if key.partition("/")[0] not in starts}
            if remaining != self._notices:
                self._write(self._latest, remaining)

    def _write(self, latest: dict[str, DataReport], notices: dict[str, dict[str, str]]) -> None:
        stored = {start + _NOTICES_SUFFIX: _to_report(texts) for start, texts in notices.items()}
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(stored | latest))
        self._latest = latest
        self._notices = notices


def _with_newest(by_start: Mapping[str, T], start: str, value: T) -> dict[str, T]:
    items = [(other, stored) for other, stored in by_start.items() if other != start]
    items.append((start, value))
    return dict(items[-MAX_STUDIES:])


def _to_report(notices: Mapping[str, str]) -> DataReport:
    return DataReport(warnings=[f"{key} {text}" for key, text in notices.items()])


def _to_notices(report: DataReport) -> dict[str, str]:
    notices = {}
    for warning in report.warnings:
        key, _, text = warning.partition(" ")
        notices[key] = text
    return notices
