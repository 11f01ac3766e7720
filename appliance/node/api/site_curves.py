"""This node's record of the metrics that sites have shared, from which the console draws their curves.

The replicated state keeps only recent reports, and the evidence store keeps none. Each study has a file with one line
of JSON per round. Only the console depends on it, so appends are not synced, and a line that a crash tore is skipped.
"""

import functools
import os
import threading
from collections import deque
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Version
from appliance.federation.studies.lineage import RETAINED_ENTRIES
from appliance.federation.studies.state import StudyState
from appliance.node.api.curve_values import SitePoint, site_point
from appliance.protocol.model_metadata import GlobalModel, SiteReport
from appliance.system.files import prepare_directory, read_if_exists, remove, state_errors, write_atomically

MAX_FILE_BYTES = 2 * 2**20
"""A larger file is thinned to half of this size. It also bounds what the record adds to a response."""


class RecordedRound(Struct, frozen=True):
    """The metrics of one model at the sites that have shared them."""

    version: Version
    digest: Digest
    sites: dict[NodeName, SitePoint]


_decoder = msgspec.json.Decoder(RecordedRound)


class SiteCurveStore:
    """A thread-safe directory with a file for each ``start_id``. Only ``flush`` and ``read`` access the disk."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._queue: deque[Callable[[], None]] = deque()

    def add(self, state: StudyState, model: GlobalModel, reports: Mapping[NodeName, SiteReport]) -> None:
        """Queue the sites' reports on a model for ``flush``, with the values that the lineage shows."""
        sites = {}
        for site, report in sorted(reports.items()):
            if report.metrics is not None:
                metrics, margins = state.with_margins(report.metrics)
                sites[site] = site_point(metrics, margins)

        if sites:
            recorded = RecordedRound(version=model.version, digest=model.digest, sites=sites)
            start = state.start
            self._queue.append(functools.partial(self._append, start, recorded))

    def keep_only(self, starts: Collection[str]) -> None:
        """Queue the removal of all other studies for ``flush``."""
        self._queue.append(functools.partial(self._remove_others, starts))

    def flush(self) -> None:
        """Make the queued changes in order, or leave them to the thread that is doing so. Raises StateError."""
        while self._queue and self._lock.acquire(blocking=False):
            try:
                while self._queue:
                    change = self._queue.popleft()
                    change()
            finally:
                self._lock.release()

    def read(self, start: str) -> list[RecordedRound]:
        """Return a study's rounds, oldest first. Raises StateError."""
        content = read_if_exists(self._directory / start) or b""
        by_version = {}
        for line in content.splitlines():
            try:
                recorded = _decoder.decode(line)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                continue
            by_version[recorded.version] = recorded  # replaying the log repeats rounds
        return [by_version[version] for version in sorted(by_version)]

    def _append(self, start: str, recorded: RecordedRound) -> None:
        prepare_directory(self._directory)
        path = self._directory / start
        with state_errors("write", path), open(path, "ab", opener=_open_private) as stream:
            stream.write(_encode_line(recorded))
            size = stream.tell()

        if size > MAX_FILE_BYTES:
            write_atomically(path, _thin(self.read(start)))

    def _remove_others(self, starts: Collection[str]) -> None:
        for path in self._directory.glob("*"):
            if path.name not in starts:
                remove(path)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _encode_line(recorded: RecordedRound) -> bytes:
    """The line break comes first, so that it ends a torn line."""
    return b"\n" + msgspec.json.encode(recorded)


def _thin(rounds: list[RecordedRound]) -> list[bytes]:
    """Return the lines of every n-th version that the pooled curve has, so that they fill at most half of a file."""
    newest = max((item.version for item in rounds), default=0)
    oldest = newest - RETAINED_ENTRIES
    lines = {item.version: _encode_line(item) for item in rounds if item.version >= oldest}
    stride = 1
    while len(lines) > 1 and sum(map(len, lines.values())) > MAX_FILE_BYTES // 2:
        stride *= 2
        lines = {version: line for version, line in lines.items() if version % stride == 0}
    return list(lines.values())
