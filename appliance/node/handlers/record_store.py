"""Stores one kind of record for each site, in one file for each study."""

import functools
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from appliance.common.ids import NodeName
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove_durably, state_errors

R = TypeVar("R")


class RecordStore(Generic[R]):
    """The records in memory, and what the disk still lacks. Only the job of ``prepare_write`` leaves the event loop.

    Attributes:
        latest: each study's records, by ``start_id``. A change replaces the mapping, so that a cache can notice it.
    """

    def __init__(self, directory: Path, decoder: msgspec.msgpack.Decoder[dict[NodeName, R]]) -> None:
        """The directory's name is also the files' suffix, and part of their first line. Raises StateError."""
        self._directory = directory
        self._decoder = decoder
        self._magic = f"p2pfl-node {directory.name} 1\n".encode()
        self._suffix = f".{directory.name}"
        self.latest: Mapping[str, Mapping[NodeName, R]] = self._read()
        self._durable: Mapping[str, Mapping[NodeName, R]] = self.latest

    @property
    def has_unwritten(self) -> bool:
        return self.latest is not self._durable

    def get(self, start: str, site: NodeName) -> R | None:
        return self.latest.get(start, {}).get(site)

    def is_durable(self, start: str, site: NodeName) -> bool:
        return self._durable.get(start, {}).get(site) == self.get(start, site)

    def set(self, start: str, site: NodeName, record: R) -> None:
        if record != self.get(start, site):
            records = {**self.latest.get(start, {}), site: record}
            self.latest = {**self.latest, start: records}

    def remove(self, start: str) -> None:
        self.latest = {other: records for other, records in self.latest.items() if other != start}

    def prepare_write(self) -> Callable[[], None]:
        """Return a job that writes the changes so far, and raises StateError. Only one such job may run at a time."""
        return functools.partial(self._write, self.latest)

    def _write(self, latest: Mapping[str, Mapping[NodeName, R]]) -> None:
        prepare_directory(self._directory)
        for start in self._durable.keys() - latest.keys():
            remove_durably(self._path(start))
        for start, records in latest.items():
            if records != self._durable.get(start):
                write_checksummed(self._path(start), self._magic, msgspec.msgpack.encode(records))
        self._durable = latest

    def _read(self) -> dict[str, Mapping[NodeName, R]]:
        if not self._directory.exists():
            return {}

        prepare_directory(self._directory)
        with state_errors("open", self._directory):
            paths = sorted(self._directory.glob(f"*{self._suffix}"))
        return {path.stem: read_or_default({}, path, self._magic, self._decoder.decode) for path in paths}

    def _path(self, start: str) -> Path:
        return self._directory / f"{start}{self._suffix}"
