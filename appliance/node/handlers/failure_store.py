"""Stores the sites' last failures and released tracebacks, in one file for each study."""

import functools
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from appliance.common.ids import NodeName
from appliance.protocol.failure_reports import FailureRecord
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove_durably, state_errors

_MAGIC = b"p2pfl-node failures 1\n"
_SUFFIX = ".failures"
_decoder = msgspec.msgpack.Decoder(dict[NodeName, FailureRecord])

Records = Mapping[NodeName, FailureRecord]


class FailureStore:
    """The records in memory, and what the disk still lacks. Only the job of ``prepare_write`` leaves the event loop.

    Attributes:
        latest: each study's records, by ``start_id``. A change replaces the mapping, so that a cache can notice it.
    """

    def __init__(self, directory: Path) -> None:
        """Raises StateError."""
        self._directory = directory
        self.latest: Mapping[str, Records] = self._read()
        self._durable: Mapping[str, Records] = self.latest

    @property
    def has_unwritten(self) -> bool:
        return self.latest is not self._durable

    def get(self, start: str, site: NodeName) -> FailureRecord:
        """Return a site's record, which is empty if there is none."""
        return self.latest.get(start, {}).get(site, FailureRecord())

    def is_durable(self, start: str, site: NodeName) -> bool:
        return self._durable.get(start, {}).get(site, FailureRecord()) == self.get(start, site)

    def set(self, start: str, site: NodeName, record: FailureRecord) -> None:
        if record != self.get(start, site):
            records = {**self.latest.get(start, {}), site: record}
            self.latest = {**self.latest, start: records}

    def remove(self, start: str) -> None:
        self.latest = {other: records for other, records in self.latest.items() if other != start}

    def prepare_write(self) -> Callable[[], None]:
        """Return a job that writes the changes so far, and raises StateError. Only one such job may run at a time."""
        return functools.partial(self._write, self.latest)

    def _write(self, latest: Mapping[str, Records]) -> None:
        prepare_directory(self._directory)
        for start in self._durable.keys() - latest.keys():
            remove_durably(self._path(start))
        for start, records in latest.items():
            if records != self._durable.get(start):
                write_checksummed(self._path(start), _MAGIC, msgspec.msgpack.encode(records))
        self._durable = latest

    def _read(self) -> dict[str, Records]:
        if not self._directory.exists():
            return {}

        prepare_directory(self._directory)
        with state_errors("open", self._directory):
            paths = sorted(self._directory.glob(f"*{_SUFFIX}"))
        return {path.stem: read_or_default({}, path, _MAGIC, _decoder.decode) for path in paths}

    def _path(self, start: str) -> Path:
        return self._directory / f"{start}{_SUFFIX}"
