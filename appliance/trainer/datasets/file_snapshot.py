"""The state of a dataset's files, by which a change is noticed without reading them."""

import contextlib
import hashlib
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from appliance.tables.staging import is_staging_name

_MAX_HASHED_FILES = 2000
_MAX_HASHED_BYTES = 2**31
_SYSTEM_SUFFIXES = (".lock", "Thumbs.db")
"""Files that hold no data for any program."""
_NO_DATA_SUFFIXES = (".log", *_SYSTEM_SUFFIXES)
_OUTPUT_SUFFIXES = (".cache", ".pt", ".pth", ".ckpt", ".safetensors", ".pkl", ".npy", ".npz", ".h5", ".json")
"""Files that programs leave among tables and images."""

_FileState = tuple[int, int, int, int]
"""A file's inode, size, modification time and change time. Unlike the others, no program can preserve the last."""


@dataclass(slots=True)
class FileSnapshot:
    """The files at or below some paths, following symbolic links. Missing and unreadable entries are left out.

    Attributes:
        staging: the directories of unfinished exports.
        changed_at: the wall time of the latest change of a file or directory.
        ignored_suffixes: those of the entries that are left out of directories.
        has_omissions: whether ``add`` has left out a root, because it has too many files.
    """

    roots: tuple[Path, ...]
    files: dict[str, _FileState] = field(default_factory=dict)
    staging: set[str] = field(default_factory=set)
    changed_at: float = field(default=0.0, compare=False)
    ignored_suffixes: tuple[str, ...] = _NO_DATA_SUFFIXES + _OUTPUT_SUFFIXES
    max_files: int = sys.maxsize
    has_omissions: bool = False

    @property
    def is_truncated(self) -> bool:
        """Whether the listing has stopped at ``max_files``."""
        return len(self.files) >= self.max_files

    def add(self, part: "FileSnapshot") -> None:
        """Include the files of another snapshot, unless its listing is truncated."""
        if part.is_truncated:
            self.has_omissions = True
            return
        self.files.update(part.files)
        self.staging.update(part.staging)
        self.changed_at = max(self.changed_at, part.changed_at)

    def change_time(self, path: str) -> int:
        """Return a file's change time in nanoseconds; -1 if the snapshot lacks the file."""
        if path not in self.files:
            return -1
        _, _, _, changed_ns = self.files[path]
        return changed_ns

    def changed_files(self, other: "FileSnapshot") -> set[str]:
        """Return the files that differ, or that only one of the snapshots has."""
        return {path for path, _ in self.files.items() ^ other.files.items()}

    def digest(self) -> str:
        """Return a digest that changes whenever a file is written or replaced; empty if there are no files."""
        if not self.files:
            return ""
        listing = ascii(sorted(self.files.items()))
        return hashlib.sha256(listing.encode()).hexdigest()

    def content_digest(self) -> str:
        """Return a digest that is equal for a copy of the files. Large datasets are known by sizes and times."""
        total_bytes = sum(size for _, size, _, _ in self.files.values())
        is_small = len(self.files) <= _MAX_HASHED_FILES and total_bytes <= _MAX_HASHED_BYTES

        hasher = hashlib.sha256()
        for path, (_, size, modified_ns, _) in sorted(self.files.items()):
            name = path
            for index, root in enumerate(self.roots):
                name = name.replace(str(root), str(index), 1)
            hasher.update(os.fsencode(name))

            if is_small and os.access(path, os.R_OK):
                with open(path, "rb") as file:
                    hasher.update(hashlib.file_digest(file, "sha256").digest())
            else:
                hasher.update(f" {size} {modified_ns} ".encode())
        return hasher.hexdigest()

    def find_open_file(self) -> str | None:
        """Return a file that another process has open for writing. Only this user's local processes are visible."""
        paths_by_inode = {state[0]: path for path, state in self.files.items()}
        if not paths_by_inode:
            return None

        for descriptor in _writable_descriptors():
            with contextlib.suppress(OSError):
                path = paths_by_inode.get(descriptor.stat().st_ino)
                if path is not None and os.path.samefile(path, descriptor):
                    return path
        return None


def take_snapshot(roots: Iterable[Path]) -> FileSnapshot:
    """Return the present state of files and directory trees, with one ``stat`` for each file."""
    return _fill(FileSnapshot(roots=tuple(roots)))


def take_full_snapshot(roots: Iterable[Path], max_files: int) -> FileSnapshot:
    """Like ``take_snapshot``, but include the files that may be a program's output."""
    return _fill(FileSnapshot(roots=tuple(roots), ignored_suffixes=_NO_DATA_SUFFIXES, max_files=max_files))


def take_program_snapshot(root: Path, max_files: int, skipped: Iterable[Path]) -> FileSnapshot:
    """Like ``take_snapshot``, but include files of any type, and leave out the directories ``skipped``."""
    snapshot = FileSnapshot(roots=(root,), ignored_suffixes=_SYSTEM_SUFFIXES, max_files=max_files)
    return _fill(snapshot, skipped)


def _fill(snapshot: FileSnapshot, skipped: Iterable[Path] = ()) -> FileSnapshot:
    skipped_identities = set()
    for directory in skipped:
        with contextlib.suppress(OSError):
            status = directory.stat()
            skipped_identities.add((status.st_dev, status.st_ino))

    for root in snapshot.roots:
        visited = set(skipped_identities)
        with contextlib.suppress(OSError):  # the dataset's reader reports it
            status = root.stat()
            visited.discard((status.st_dev, status.st_ino))
            for parent in Path(os.path.realpath(root)).parents:  # a link to one of them would list unrelated files
                status = parent.stat()
                visited.add((status.st_dev, status.st_ino))
            _add(snapshot, str(root), root.stat(), visited)
    return snapshot


def _add(snapshot: FileSnapshot, path: str, status: os.stat_result, visited: set[tuple[int, int]]) -> None:
    snapshot.changed_at = max(snapshot.changed_at, status.st_ctime)
    if stat.S_ISREG(status.st_mode):
        snapshot.files[path] = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        return

    identity = (status.st_dev, status.st_ino)
    if not stat.S_ISDIR(status.st_mode) or identity in visited:
        return
    visited.add(identity)

    for name in sorted(os.listdir(path)):
        if snapshot.is_truncated:
            return

        child = f"{path}/{name}"
        if is_staging_name(name):
            snapshot.staging.add(child)
        elif not _is_ignored(name, snapshot.ignored_suffixes):
            try:
                _add(snapshot, child, os.stat(child), visited)
            except OSError:  # the dataset's reader reports it
                continue


def _is_ignored(name: str, suffixes: tuple[str, ...]) -> bool:
    if "=" in name:  # a Parquet partition
        return False
    return name.startswith((".", "__pycache__")) or name.endswith(suffixes)


def _writable_descriptors() -> Iterator[os.DirEntry[str]]:
    """Yield the entries in /proc for what other processes have open for writing."""
    for process in os.listdir("/proc"):
        if not process.isdigit() or int(process) == os.getpid():
            continue

        descriptors = []
        with contextlib.suppress(OSError):
            descriptors = list(os.scandir(f"/proc/{process}/fd"))
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                if descriptor.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:  # the link has the access mode
                    yield descriptor
