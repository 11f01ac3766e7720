"""Signs of an export that has paused or failed. They outlast the task process, which a long wait ends."""

import contextlib
import functools
import logging
import os
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.ids import DataName
from appliance.protocol.settings import Data
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory
from appliance.system.write_monitor import WriteMonitor
from appliance.trainer.datasets.file_snapshot import FileSnapshot
from appliance.trainer.process.dataset_record import REVISIONS_DIR

_TEXT_SUFFIXES = (".csv", ".tsv", ".txt")
_DATABASE_SUFFIXES = (".db", ".sqlite", ".sqlite3", ".duckdb", ".mdb")
"""A database stays open between its transactions."""
_NEWEST_FILES = 100
MAX_PAUSE_S = 900.0
"""Inotify reports truncate(2) as a write that is never closed, so its evidence must expire."""
_MIN_SIZE_RATIO = 0.9
_BLOCK_BYTES = 4096
_SAMPLE_BYTES = 2**20
_MAGIC = b"p2pfl-node complete tables 1\n"

log = logging.getLogger(__name__)


class _TextTable(Struct, frozen=True):
    size: int
    has_line_end: bool


_decoder = msgspec.msgpack.Decoder(dict[int, _TextTable])


@functools.cache
def _monitor() -> WriteMonitor:
    return WriteMonitor()


def follow_writes(datasets: Iterable[Data]) -> None:
    """Keep track of the datasets' writers. The supervisor calls this regularly, and before it forks."""
    monitor = _monitor()
    for data in datasets:
        for path in data.paths:
            target = os.path.realpath(path)
            monitor.watch(target if os.path.isdir(target) else os.path.dirname(target))
    monitor.update()


def find_open_file(snapshot: FileSnapshot) -> str | None:
    """Return a file that a process on this machine is still writing."""
    oldest_ns = (time.time() - MAX_PAUSE_S) * 1e9
    written_at = {}
    for name, (_, _, modified_ns, changed_ns) in snapshot.files.items():
        is_time_set = modified_ns != changed_ns  # inotify also reports that as a write
        if modified_ns > oldest_ns and not is_time_set:
            written_at[name] = modified_ns
    newest = sorted(written_at, key=written_at.__getitem__)[-_NEWEST_FILES:]

    for path in (snapshot.find_open_file(), _monitor().find_unclosed(newest)):
        if path is not None and not path.lower().endswith(_DATABASE_SUFFIXES):
            return path
    return None


class FormerTables:
    """Compares text tables that are overwritten in place with their last complete state. Raises StateError."""

    def __init__(self, trainer_dir: Path, name: DataName) -> None:
        self._path = trainer_dir / REVISIONS_DIR / f"{name}+tables"
        self._by_inode: dict[int, _TextTable] = read_or_default({}, self._path, _MAGIC, _decoder.decode)

    def find_cut(self, snapshot: FileSnapshot, *, has_rested: bool) -> str:
        """Return why a table looks incomplete, or an empty string."""
        for path, inode, table in _text_tables(snapshot):
            former = self._by_inode.get(inode, table)
            has_shrunk = table.size < former.size * _MIN_SIZE_RATIO
            has_lost_line_end = former.has_line_end and not table.has_line_end
            if has_lost_line_end and (not has_rested or has_shrunk or _ends_within_row(path, table.size)):
                return f"the last line of {path} has no line break, unlike before (add one if it is complete)"
            if has_shrunk and not has_rested:
                return f"{path} is much shorter than before"
        return ""

    def accept(self, snapshot: FileSnapshot) -> None:
        """Record the tables as complete."""
        tables = {}
        for path, inode, table in _text_tables(snapshot):
            tables[inode] = table
            if self._by_inode.get(inode, table).has_line_end and not table.has_line_end:
                log.warning("%s has lost its final line break; check that its last row is complete", path)

        if tables and tables != self._by_inode:
            prepare_directory(self._path.parent)
            write_checksummed(self._path, _MAGIC, msgspec.msgpack.encode(tables))
            self._by_inode = tables


def tables_record_version(path: Path) -> tuple[float, ...]:
    """Return one value for all intact files of ``FormerTables``, which have no order; empty for a damaged file."""
    tables = read_or_default(None, path, _MAGIC, _decoder.decode)
    return () if tables is None else (0,)


def _ends_within_row(path: Path, size: int) -> bool:
    """Return whether a table ends where a writer's buffer would, or its last line has fewer cells than its first."""
    if size % _BLOCK_BYTES == 0:
        return True

    try:
        with path.open("rb") as file:
            header = file.readline(_SAMPLE_BYTES)
            file.seek(max(0, size - _SAMPLE_BYTES))
            _, _, last_line = file.read(_SAMPLE_BYTES).rpartition(b"\n")
    except OSError:  # the dataset's reader reports it
        return False

    delimiter = max(b",;\t|", key=header.count)
    return last_line.count(delimiter) < header.count(delimiter)


def _text_tables(snapshot: FileSnapshot) -> list[tuple[Path, int, _TextTable]]:
    tables = []
    for path in snapshot.roots:
        if path.suffix.lower() not in _TEXT_SUFFIXES or str(path) not in snapshot.files:
            continue

        inode, size, _, _ = snapshot.files[str(path)]
        with contextlib.suppress(OSError), path.open("rb") as file:  # the dataset's reader reports it
            file.seek(max(0, size - 2))
            end = file.read(2).rstrip(b"\0")  # UTF-16
            tables.append((path, inode, _TextTable(size=size, has_line_end=end.endswith((b"\n", b"\r")))))
    return tables
