"""Warns if a plug-in may use old data. Its own files never cause a wait, a failure or a removal."""

import logging
import os
from pathlib import Path

from appliance.common.clock import Clock, system_clock
from appliance.common.text_sanitizing import escape_unprintable
from appliance.trainer.datasets.file_snapshot import FileSnapshot, take_full_snapshot
from appliance.trainer.process.dataset_watch import DatasetWatch

MAX_FILES = 200_000
TOO_MANY_FILES = (
    f"This site's data has too many files to watch ({MAX_FILES:,} or more). Restart the trainer after each change."
)
_MAX_TIME_SHARE = 0.01

log = logging.getLogger(__name__)


class TaskFiles:
    """The files in a dataset's directories that ``DatasetWatch`` leaves out, because they may be the task's output."""

    def __init__(self, watch: DatasetWatch, *, cache: Path | None = None, clock: Clock = system_clock) -> None:
        self._watch = watch
        self._clock = clock
        self._next_check_at = 0.0
        self._warnings: list[str] = []
        self._loaded = take_full_snapshot([*watch.data.paths, *watch.data.link_targets], MAX_FILES)
        self._is_watching = not self._loaded.is_truncated

        if self._loaded.is_truncated:
            self._warn(TOO_MANY_FILES)
        if cache is not None and (path := self._find_older_file(cache)):
            self._warn(
                f"The task's cache may hold old rows: {path} is older than this site's data. Remove the files "
                "that were made from the data, touch the others, and restart the trainer."
            )

    def check(self) -> list[str]:
        """Look at the files if that is due, and return the warnings for this site's status."""
        began_at = self._clock()
        if not self._is_watching or began_at < self._next_check_at:
            return self._warnings

        present = take_full_snapshot(self._loaded.roots, MAX_FILES)
        if path := self._find_change(present):
            self._is_watching = False
            self._warn(
                f"This site may still use old rows: {path} has changed. Unless the task wrote it, restart the trainer."
            )

        self._next_check_at = began_at + (self._clock() - began_at) / _MAX_TIME_SHARE
        return self._warnings

    def _find_change(self, present: FileSnapshot) -> str:
        changed = self._loaded.changed_files(present)
        return min(changed - self._watch.snapshot.files.keys(), default="")

    def _find_older_file(self, cache: Path) -> str:
        for path, (_, _, _, changed_ns) in take_full_snapshot([cache], MAX_FILES).files.items():
            is_built_in = os.path.basename(path).startswith("shard-")  # its name depends on the data's files
            if changed_ns / 1e9 < self._loaded.changed_at and not is_built_in and path not in self._loaded.files:
                return path
        return ""

    def _warn(self, text: str) -> None:
        text = escape_unprintable(text)
        log.warning("%s", text)
        self._warnings.append(text)
