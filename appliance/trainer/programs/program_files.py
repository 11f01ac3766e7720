"""Tells a change of a program's data from the files that the program itself writes among them."""

import os
import sys
from collections.abc import Callable, Collection
from pathlib import Path

from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data
from appliance.trainer.datasets.file_snapshot import FileSnapshot, take_program_snapshot
from appliance.trainer.process import task_files
from appliance.trainer.process.dataset_record import Evidence, ProgramRevisions
from appliance.trainer.programs.repeated_changes import RepeatedChanges
from appliance.trainer.programs.stale_files import StaleFiles, list_hidden
from appliance.trainer.programs.write_log import Writes

_MAX_NAMED_FILES = 3
_WAL_SUFFIX = "-wal"
_WAL_INDEX_SUFFIX = "-shm"


def list_files(data: Data, skipped: Collection[Path]) -> FileSnapshot:
    """Return the files of a dataset and of its links, without the directories ``skipped``.

    A directory with too many files is left out, unless it has tables or images, which are listed for a task too.
    """
    roots = [*data.paths, *data.link_targets]
    unlimited = data.paths if data.source in ("table", "images") else []
    snapshot = FileSnapshot(roots=tuple(roots))
    for root in roots:
        max_files = sys.maxsize if root in unlimited else task_files.MAX_FILES
        snapshot.add(take_program_snapshot(root, max_files, skipped))
        if str(root) in snapshot.files:  # it may be a database
            snapshot.add(take_program_snapshot(Path(os.path.realpath(root) + _WAL_SUFFIX), max_files, skipped))

    _omit_reader_files(snapshot)
    return snapshot


def _omit_reader_files(snapshot: FileSnapshot) -> None:
    """Leave out what SQLite creates even for a reader: an empty write-ahead log, and the log's index."""
    logs = [path for path in snapshot.files if path.endswith(_WAL_SUFFIX)]
    for path in logs:
        snapshot.files.pop(path.removesuffix(_WAL_SUFFIX) + _WAL_INDEX_SUFFIX, None)
        _, size, _, _ = snapshot.files[path]
        if not size:
            del snapshot.files[path]


def _database_of(path: str, snapshot: FileSnapshot) -> str:
    """Return the database whose latest commits a write-ahead log holds; for any other file, ``path``."""
    if not path.endswith(_WAL_SUFFIX):
        return path

    database = path.removesuffix(_WAL_SUFFIX)
    if database in snapshot.files:
        return database
    named = (str(root) for root in snapshot.roots if os.path.realpath(root) == database)
    return next(named, path)


class ProgramFiles:
    """The files of a dataset during one run of a program. Methods raise OperatorError and OSError.

    An *output* is a file that a program on this dataset was the last to write. All others are *inputs*.

    Attributes:
        revision: how often the inputs have changed, as of the last look; -1 if there are neither inputs nor links.
        changed_file: a file of the latest change in this run; empty if there is none.
        is_starting: whether the program has yet to take its first work.
    """

    def __init__(
        self, revisions: ProgramRevisions, data: Data, skipped: Collection[Path], repeated: RepeatedChanges
    ) -> None:
        self.changed_file = ""
        self.is_starting = True
        self._revisions = revisions
        self._data = data
        self._skipped = skipped
        self._repeated = repeated
        self._writes = Writes()
        self._unfinished_writes = Writes()

        self._known = list_files(data, skipped)
        self._outputs = revisions.read_outputs().keys() & self._known.files.keys()
        self._stale = StaleFiles()
        self.revision = revisions.count(data, self._known, self._outputs, Evidence.POSSIBLE)
        repeated.begin_run()

    @property
    def roots(self) -> tuple[Path, ...]:
        return self._known.roots

    def find_stale_files(self, workspace_files: Collection[str], changed_at: float) -> StaleFiles:
        """Return and follow what a program wrote before a change. Call this before the program starts."""
        hidden = [path for root in self.roots for path in list_hidden(root, self._skipped)]
        self._stale = StaleFiles([*self._outputs, *hidden, *workspace_files], changed_at)
        return self._stale

    def look(self, data: Data, read_writes: Callable[[], Writes]) -> None:
        """Update ``revision``. ``read_writes`` returns the program's new log entries and its open files."""
        earlier = read_writes()
        self._writes.update(earlier)
        present = list_files(data, self._skipped)
        self._stale.add_reads(self._writes.read)
        removed = self._stale.refresh() - self._known.files.keys()  # the snapshots show the others
        later = read_writes()
        self._writes.update(later)
        self._stale.add_reads(later.read)

        still_open = self._writes.written & (earlier.opened | later.opened)
        self._unfinished_writes = Writes(written=later.written | still_open, opened=earlier.opened | later.opened)

        changed = self._known.changed_files(present)
        if changed or data != self._data:
            self._on_change(data, present, changed)
        if caches := [path for path in removed if not self._writes.has_written(path)]:
            self.changed_file = min(caches)
            self.revision = self._revisions.count(self._data, self._known, self._outputs, Evidence.CERTAIN)

    def end_work(self, *, is_start_up: bool) -> None:
        """Call this after a look for which the script waits. What it has written before explains no later change."""
        self.is_starting = False
        self._writes = self._unfinished_writes
        if is_start_up:
            return

        if ended := self._repeated.end_round():
            self._outputs -= ended
            self.changed_file = min(ended)
            self.revision = self._revisions.count(self._data, self._known, self._outputs, Evidence.CERTAIN)

    def find_warnings(self) -> list[str]:
        """Return why the program may use old rows."""
        warnings = []
        if self._known.has_omissions:
            warnings.append(task_files.TOO_MANY_FILES)
        if self._repeated.tolerated:
            warnings.append(
                f"{min(self._repeated.tolerated)} changes in every round, so it counts as the script's own output. "
                "If the script does not write it, this site may still use old rows: restart the trainer."
            )
        if self._stale.read and not self.is_starting:
            paths = sorted(self._stale.read)
            names = ", ".join(paths[:_MAX_NAMED_FILES])
            if len(paths) > _MAX_NAMED_FILES:
                names += " and others"
            warnings.append(
                f"This site may still train on old rows: its program has read {names}, written before the data "
                "changed. Remove a cache of rows, but keep a checkpoint."
            )
        return [escape_unprintable(text) for text in warnings]

    def _on_change(self, data: Data, present: FileSnapshot, changed: set[str]) -> None:
        recorded = self._revisions.read_outputs()  # the run of another program may have added to them
        unrecorded = [path for path in changed if recorded.get(path) != present.change_time(path)]
        foreign = {path for path in unrecorded if not self._is_own_change(_database_of(path, present), present)}
        named = {str(root) for root in present.roots}  # a file that a setting names is always an input
        outputs = ((self._outputs | changed) - foreign - named) & present.files.keys()

        evidence = Evidence.NONE
        if foreign & self._outputs:  # such as a cache that was removed, so that the program builds it again
            evidence = Evidence.CERTAIN
        elif foreign or data != self._data:
            evidence = Evidence.POSSIBLE
        revision = self._revisions.count(data, present, outputs, evidence)

        if foreign and revision != self.revision:
            self.changed_file = min(foreign)
            for path in foreign:
                self._repeated.add(path)
                self._repeated.add(self._location(_database_of(path, present)))

        self.revision = revision
        self._data = data
        self._known = present
        self._outputs = outputs

    def _is_own_change(self, path: str, present: FileSnapshot) -> bool:
        if self._writes.has_written(path):
            return True
        if Path(path) in present.roots or not _is_own_writable_file(path):
            return False

        # Native code and other commands leave no entry in the log.
        is_input = path in self._known.files and path not in self._outputs
        if not is_input and (self.is_starting or os.path.realpath(path) in self._writes.opened):
            return True

        location = self._location(path)
        if not self._repeated.is_repeated(location):
            return False
        if not self.is_starting:
            self._repeated.tolerate(location)
        return True

    def _location(self, path: str) -> str:
        return path if path in self._known.files else os.path.dirname(path)


def _is_own_writable_file(path: str) -> bool:
    try:
        return os.stat(path).st_uid == os.geteuid() and os.access(path, os.W_OK)
    except OSError:  # it was removed
        return False
