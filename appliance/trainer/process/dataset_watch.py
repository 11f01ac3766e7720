"""Notices that a study's dataset has changed, and waits for the end of an export. It serves every kind of study."""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from appliance.common.clock import Clock, system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import DataName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data
from appliance.trainer.datasets.file_snapshot import FileSnapshot, take_snapshot
from appliance.trainer.images.changes import are_images_intact
from appliance.trainer.process.export_signs import FormerTables, find_open_file

MIN_AGE_S = 2.0
"""Files that are older are read at once, unless the trainer has seen them change."""
QUIET_S = 5.0
"""The time for which files must stay the same after the trainer has seen them change."""
SHRUNK_QUIET_S = 25.0
"""The additional time for a table that has shrunk in place. An export in chunks may close it after each chunk."""
EXPORT_TIMEOUT_S = 60.0
"""After this wait the work fails, so that the round can close without this site. The node retries."""
POLL_INTERVAL_S = 0.25


class ChangedDuringReadError(OperatorError):
    """What was read may be a mix of two exports."""


class UnfinishedExportError(OperatorError):
    """The files have not been complete for ``EXPORT_TIMEOUT_S``."""


class DatasetWatch:
    """Compares a dataset's settings and files with those from which a session loads it.

    Attributes:
        datasets: the settings of all of the site's datasets, since they may share a privacy budget.
        snapshot: the dataset's files.
        is_reread: whether the files changed while the previous task process read them.
    """

    def __init__(
        self,
        name: DataName,
        read_datasets: Callable[[], Mapping[DataName, Data]],
        clock: Clock = system_clock,
        *,
        trainer_dir: Path | None = None,
        is_reread: bool = False,
        list_files: Callable[[Data], FileSnapshot] | None = None,
    ) -> None:
        """By default, the watch covers the files that a task's source reads."""
        self._list_files = list_files or _list_source_files
        self.is_reread = is_reread
        self._former = None if trainer_dir is None else FormerTables(trainer_dir, name)
        self._name = name
        self._read_datasets = read_datasets
        self._clock = clock
        self.datasets = read_datasets()
        self.snapshot = self._look()

        # A file server's clock may be ahead, so the age can only shorten the wait.
        age_s = max(0.0, time.time() - self.snapshot.changed_at)
        self._quiet_at = clock() + MIN_AGE_S - age_s

    @property
    def data(self) -> Data:
        """The dataset's settings."""
        return self.datasets.get(self._name, Data())

    def read_data(self) -> Data:
        """Return the dataset's present settings. Raises OperatorError if node.toml is unusable."""
        return self._read_datasets().get(self._name, Data())

    def _look(self) -> FileSnapshot:
        return self._list_files(self.data)

    def has_changed(self) -> bool:
        """Return whether the data must be loaded again. Raises OperatorError if node.toml is unusable."""
        return self._read_datasets() != self.datasets or self._look() != self.snapshot

    def find_unfinished_export(self) -> str:
        """Return why the files of ``snapshot`` must not be read yet, or an empty string."""
        if self.snapshot.staging:
            return f"{min(self.snapshot.staging)} exists"
        if self._clock() < self._quiet_at:
            return "its files have just changed"
        if path := find_open_file(self.snapshot):
            return f"{path} is open for writing"
        if self._former is None:
            return ""
        return self._former.find_cut(self.snapshot, has_rested=self._clock() >= self._quiet_at + SHRUNK_QUIET_S)

    def refresh(self) -> bool:
        """Adopt the present settings and files without waiting. Return whether they have changed."""
        previous = (self.datasets, self.snapshot)
        self.datasets = self._read_datasets()
        self.snapshot = self._look()
        return previous != (self.datasets, self.snapshot)

    def wait_for_export(self, report: Callable[[str], object], sleep: Callable[[float], None] = time.sleep) -> None:
        """Wait until the files are complete, and make them the ``snapshot``. Data that was loaded before is void.

        ``report`` gets a text for the site's status, which is empty during the usual short wait and at the end. It may
        raise to end the wait. Raises UnfinishedExportError after ``EXPORT_TIMEOUT_S``.
        """
        began_at = self._clock()
        changed: set[str] = set()
        quiet_from = self.snapshot
        while True:
            previous = self.snapshot
            self.refresh()
            if self.snapshot != previous and not self._is_steady_change(previous, quiet_from, changed):
                changed |= previous.changed_files(self.snapshot)
                quiet_from = self.snapshot
                self._quiet_at = self._clock() + QUIET_S

            reason = escape_unprintable(self.find_unfinished_export())
            if not reason:
                if self._former is not None:
                    self._former.accept(self.snapshot)
                report("")
                return

            text = (
                f"the trainer waits for a complete export of the data {self._name}: {reason}; "
                "let the export finish, or export to a new file and rename it"
            )
            waited_s = self._clock() - began_at
            if waited_s > EXPORT_TIMEOUT_S:
                report("")
                raise UnfinishedExportError(text)
            report(text if waited_s > QUIET_S else "")
            sleep(POLL_INTERVAL_S)

    def _is_steady_change(self, previous: FileSnapshot, quiet_from: FileSnapshot, changed: set[str]) -> bool:
        """Return whether a change is no reason to wait longer: a few more images, or files that are replaced again.

        ``changed`` has the files that have already extended this wait, and ``quiet_from`` is their state since then.
        """
        if not changed:
            return False
        if self.data.source == "images" and are_images_intact(quiet_from, self.snapshot, allows_new_files=False):
            return True
        if previous.files.keys() != self.snapshot.files.keys():
            return False

        for path in previous.changed_files(self.snapshot):
            has_same_inode = previous.files[path][0] == self.snapshot.files[path][0]
            if has_same_inode or path not in changed:
                return False
        return True

    @contextlib.contextmanager
    def reading(self, *, allows_new_files: bool = False) -> Iterator[None]:
        """Raise ChangedDuringReadError at the end if the files have changed, also instead of a reader's error."""
        try:
            yield
        finally:
            present = self._look()
            if self.data.source == "images":
                is_intact = are_images_intact(self.snapshot, present, allows_new_files=allows_new_files)
            elif allows_new_files:
                is_intact = self.snapshot.files.items() <= present.files.items()
            else:
                is_intact = self.snapshot == present

            if not is_intact:
                raise ChangedDuringReadError(
                    f"the data {self._name} changed while it was read",
                    remedy="export it under another name and rename it, and let no task write to it",
                )


def _list_source_files(data: Data) -> FileSnapshot:
    return take_snapshot(_watched_paths(data))


def _watched_paths(data: Data) -> list[Path]:
    paths = list(data.paths)
    if data.source in ("table", "images"):
        return paths
    if data.source == "mnist":
        return [path / "MNIST" / "raw" for path in paths]
    # A plug-in's own kind of directory may hold millions of files, or the plug-in's output. See TaskFiles.
    return [path for path in (*paths, *data.link_targets) if not path.is_dir()]
