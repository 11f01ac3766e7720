"""Finds out whether two sets of paths lead to a common file. No file is opened."""

import contextlib
import itertools
import os
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path

MAX_LISTED_ENTRIES = 10_000
"""Limits the search for links inside a directory, which may hold millions of files on a network file system."""

_FileId = Path | tuple[int, int]
"""A resolved path, or a device and an inode. A process that may not enter a directory knows only the path."""


class FileSet:
    """The files at or below some paths. With ``lists_directories``, links inside a directory count too."""

    def __init__(self, paths: Iterable[Path], *, lists_directories: bool = True) -> None:
        self._files: set[_FileId] = set()
        self._parents: set[_FileId] = set()

        for path in paths:
            self._add(path)
            if lists_directories:
                self._add_entries(path)

    def overlaps(self, other: "FileSet") -> bool:
        """Return whether the sets share a file, or a directory of either set contains a file of the other set."""
        if self._files & other._files:
            return True
        if self._files & other._parents:
            return True
        return bool(self._parents & other._files)

    def _add(self, path: Path) -> None:
        resolved = resolve(path)
        self._files.update(_identify(resolved))
        for parent in resolved.parents:
            if parent not in self._parents:
                self._parents.update(_identify(parent))

    def _add_entries(self, directory: Path) -> None:
        entries = _walk(resolve(directory))
        for entry in itertools.islice(entries, MAX_LISTED_ENTRIES):
            path = Path(entry)
            if entry.is_symlink():
                self._add(path)
            else:
                self._files.update(_identify(path))


def resolve(path: Path) -> Path:
    """Return an absolute path without symbolic links. Unlike ``Path.resolve``, it accepts a loop of links."""
    return Path(os.path.realpath(path))


def _identify(path: Path) -> Iterator[_FileId]:
    """Yield the path, and then the file's device and inode if they are known."""
    yield path
    with contextlib.suppress(OSError):
        status = path.stat()
        if status.st_ino:  # some network file systems report 0 for every file
            yield status.st_dev, status.st_ino


def _walk(root: Path) -> Iterator[os.DirEntry[str]]:
    """Yield the entries breadth first. Like the readers of data, skip hidden entries and links back to a parent."""
    pending = deque([root])
    while pending:
        directory = pending.popleft()
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if _links_back(entry, root) or entry.name.startswith("."):
                    continue

                yield entry
                if os.path.isdir(entry):
                    pending.append(Path(entry))


def _links_back(entry: os.DirEntry[str], root: Path) -> bool:
    """Return whether an entry is a symbolic link to ``root`` or to a directory above it."""
    if not entry.is_symlink():
        return False
    target = resolve(Path(entry))
    return root.is_relative_to(target)
