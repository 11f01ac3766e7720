"""The files that a program may have written before its data changed. One that it reads again may cache old rows."""

import contextlib
import itertools
import os
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from appliance.trainer.process import task_files


class StaleFiles:
    """Those of ``paths`` that this user has last written before the wall time ``changed_at``.

    Nothing here removes a file, because a cache can't be told from a checkpoint that a script resumes from.

    Attributes:
        read: the files that the program has read, unless they were written or removed since.
    """

    def __init__(self, paths: Iterable[str] = (), changed_at: float = 0.0) -> None:
        self.read: set[str] = set()
        self._statuses: dict[str, os.stat_result] = {}
        for path in paths:
            with contextlib.suppress(OSError):  # it was removed
                status = os.stat(path)
                if status.st_uid == os.geteuid() and status.st_mtime < changed_at:
                    self._statuses[path] = status

    def identities(self) -> dict[str, tuple[int, int]]:
        """Return the device and the inode of each file."""
        return {path: (status.st_dev, status.st_ino) for path, status in self._statuses.items()}

    def add_reads(self, paths: set[str]) -> None:
        self.read |= paths & self._statuses.keys()

    def refresh(self) -> set[str]:
        """Forget the read files that are no longer stale. Return those among them that were removed."""
        removed = set()
        for path in list(self.read):
            try:
                if os.stat(path).st_mtime_ns == self._statuses[path].st_mtime_ns:
                    continue
            except FileNotFoundError:
                removed.add(path)
            self.read.remove(path)
            del self._statuses[path]
        return removed


def list_workspace(workspace: Path, bundled: Collection[str]) -> list[str]:
    """Return a workspace's files, without the copies of the study's own files, whose names are ``bundled``."""
    copies = {str(workspace / name) for name in bundled}
    return [path for path in _list_files(workspace, skipped=()) if path not in copies]


def list_hidden(root: Path, skipped: Collection[Path]) -> list[str]:
    """Return the files below a dataset's directory that are not watched, because they or a parent are hidden."""
    return [path for path in _list_files(root, skipped) if "/." in path.removeprefix(str(root))]


def _list_files(root: Path, skipped: Collection[Path]) -> Iterator[str]:
    real_skipped = {os.path.realpath(directory) for directory in skipped}
    return itertools.islice(_walk(str(root), real_skipped), task_files.MAX_FILES)


def _walk(directory: str, skipped: set[str]) -> Iterator[str]:
    """Yield the regular files below a directory. Links are not followed, since they lead to the data itself."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.is_file(follow_symlinks=False):
                yield entry.path
            elif entry.is_dir(follow_symlinks=False):
                is_skipped = entry.name == "__pycache__" or os.path.realpath(entry) in skipped
                if not is_skipped:
                    yield from _walk(entry.path, skipped)
