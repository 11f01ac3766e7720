"""A study's workspace: the directory that keeps the files that its code writes at this site."""

import filecmp
import itertools
import os
import shutil
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

from appliance.common.ids import Digest
from appliance.protocol.bundle import LISTING_FILE
from appliance.protocol.study import Study
from appliance.system.files import fsync_directory, open_without_link, write_atomically

WORKSPACES_DIR = "programs"
CHECKPOINT_DIR = "checkpoint"
CACHE_DIR = "data"
KEPT_STATE_PREFIX = "kept-"
ALONE_STATE_PREFIX = "alone-"
SAVED_OUTPUT_FILE = ".p2pfl-node-saved"
"""Identifies the files that ``add_file`` has added to a workspace. All others are the program's own."""


def workspace_path(trainer_dir: Path, study: Study) -> Path:
    return revision_workspace_path(trainer_dir, study.name, study.digest)


def revision_workspace_path(trainer_dir: Path, name: str, digest: str) -> Path:
    """Return ``workspace_path`` for a revision whose settings may be gone."""
    short_digest = digest.removeprefix("sha256:")[:12]
    return trainer_dir.absolute() / WORKSPACES_DIR / f"{name}-{short_digest}"


def alone_workspace_path(trainer_dir: Path, study: Study) -> Path:
    """Return the workspace in which a study's script trains by itself."""
    workspace = workspace_path(trainer_dir, study)
    return workspace.with_name(f"{workspace.name}.alone")


def alone_state_path(trainer_dir: Path, ending: Digest) -> Path:
    """Return the directory with the unfinished work of an ``AloneOrder``."""
    hex_digest = ending.removeprefix("sha256:")
    return trainer_dir.absolute() / CHECKPOINT_DIR / f"{ALONE_STATE_PREFIX}{hex_digest}"


def cache_path(trainer_dir: Path, study: Study, *, has_other_datasets: bool = False) -> Path:
    """Return a task's ``cache``. Its code may store rows there, so each of several datasets gets one, and keeps it."""
    separate = trainer_dir / CACHE_DIR / "datasets" / study.task.data
    if not study.task.is_built_in and (has_other_datasets or os.path.isdir(separate)):
        return separate
    return trainer_dir / CACHE_DIR


def kept_state_path(trainer_dir: Path, study: Study) -> Path:
    """Return the directory for the state of ``federate``, which all revisions of a study share."""
    return _kept_path(trainer_dir, study.first_digest)


def revision_state_path(trainer_dir: Path, study: Study) -> Path:
    """Return the directory for what holds for one revision's program only, such as that it has yielded.

    For a study's first revision, it is ``kept_state_path``.
    """
    return _kept_path(trainer_dir, study.digest)


def _kept_path(trainer_dir: Path, digest: Digest) -> Path:
    hex_digest = digest.removeprefix("sha256:")
    return trainer_dir.absolute() / CHECKPOINT_DIR / f"{KEPT_STATE_PREFIX}{hex_digest}"


def copy_missing(code: Path, workspace: Path, reserved: Collection[Path] = ()) -> None:
    """Copy the unpacked files that the workspace lacks, and renew the links among them. Raises OSError.

    ``reserved`` are the paths of the dataset's links, which take the place of the bundle's files.
    """
    for source in code.iterdir():
        target = workspace / source.name
        if target in reserved:
            continue
        if source.is_symlink():
            if target.is_symlink():
                target.unlink()
            if not target.exists():
                target.symlink_to(source.readlink())
        elif source.is_dir():
            if _can_be_directory(target):  # a link may lead to the site's data
                target.mkdir(exist_ok=True)
                copy_missing(source, target, reserved)
        elif source.name != LISTING_FILE and not os.path.lexists(target):
            write_atomically(target, source.read_bytes())


def add_file(workspace: Path, name: Path, source: Path) -> Path:
    """Add a file or a symbolic link under a relative path, unless it is there already. Raises OSError.

    Nothing is overwritten: of two files with one name, the older gets a number, as in ``model.1.pt``. A file that the
    program wrote in the workspace always keeps its name. Returns the path of the added file.
    """
    target = make_directories(workspace, name.parent) / name.name
    candidates = _numbered_paths(target)
    destination = next(candidates)
    while os.path.lexists(destination):
        if _is_identical(source, destination):
            if _identity(source) == _identity(destination):  # a hard link, which the code may have changed since
                _record_as_saved(workspace, destination)
            return destination
        destination = next(candidates)

    supersedes_target = _is_saved(workspace, target) and target.lstat().st_mtime_ns <= source.lstat().st_mtime_ns
    if supersedes_target:
        target.rename(destination)
        destination = target

    _link_or_copy(source, destination)
    _record_as_saved(workspace, destination)
    fsync_directory(target.parent)
    return destination


def add_link(workspace: Path, name: Path, target: Path) -> None:
    """Like ``add_file``, for a new symbolic link. It is relative if its target is in the workspace."""
    directory = make_directories(workspace, name.parent)
    with tempfile.TemporaryDirectory(prefix=".", dir=directory) as staging:
        link = Path(staging, name.name)
        if target.is_relative_to(workspace):
            link.symlink_to(os.path.relpath(target, directory))
        else:
            link.symlink_to(target)
        add_file(workspace, name, link)


def _identity(path: Path) -> bytes:
    """Return a file's inode, size and modification time, as a line of ``SAVED_OUTPUT_FILE``."""
    status = path.lstat()
    return f"{status.st_ino}:{status.st_size}:{status.st_mtime_ns}".encode()


def _is_saved(workspace: Path, path: Path) -> bool:
    """Return whether ``add_file`` has added this file, and the file is unchanged since."""
    try:
        identity = _identity(path)
        saved_identities = (workspace / SAVED_OUTPUT_FILE).read_bytes().split()
    except FileNotFoundError:
        return False
    return identity in saved_identities


def _record_as_saved(workspace: Path, path: Path) -> None:
    with open(workspace / SAVED_OUTPUT_FILE, "ab", opener=open_without_link) as file:
        file.write(_identity(path) + b"\n")


def _numbered_paths(path: Path) -> Iterator[Path]:
    """Yield ``model.pt``, ``model.1.pt``, ``model.2.pt`` and so on, without end."""
    yield path
    for number in itertools.count(1):
        yield path.with_name(f"{path.stem}.{number}{path.suffix}")


def make_directories(workspace: Path, name: Path) -> Path:
    """Create and return a directory of the workspace. It gets a number if a file has its name."""
    workspace.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory = workspace
    for part in name.parts:
        candidates = _numbered_paths(directory / part)
        directory = next(path for path in candidates if _can_be_directory(path))
        directory.mkdir(exist_ok=True)
    return directory


def _can_be_directory(path: Path) -> bool:
    if path.is_symlink():
        return False
    return path.is_dir() or not path.exists()


def _is_identical(one: Path, other: Path) -> bool:
    if one.is_symlink() and other.is_symlink():
        return one.readlink() == other.readlink()
    if one.is_symlink() or other.is_symlink():
        return False
    return one.samefile(other) or filecmp.cmp(one, other, shallow=False)


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target, follow_symlinks=False)
    except OSError:  # another file system, or one without hard links
        with tempfile.TemporaryDirectory(prefix=".", dir=target.parent) as staging:
            copy = Path(staging, target.name)
            shutil.copy2(source, copy, follow_symlinks=False)
            if not copy.is_symlink():
                with copy.open("rb") as file:
                    os.fsync(file.fileno())
            copy.rename(target)
