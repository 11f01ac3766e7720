"""Provides the files of ``task.files`` beside a program's code, and in its working directory while it runs.

A program often saves its model under the name from which it has loaded it, so it never gets the site's own files.
Each study has one copy until it ends, and the program gets hard links to that copy (see ``copy_on_write``).
A file's modification time shows whether the program has changed it, also after a crash.
"""

import contextlib
import filecmp
import hashlib
import os
import shutil
import stat
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type

PINNED_COPY_PREFIX = "pinned-"


def pinned_copy_path(parent: Path, study: Study) -> Path:
    """Return the directory of a study's copy of its pinned files. ``parent`` holds the scratch directories."""
    hex_digest = study.digest.removeprefix("sha256:")
    return parent.absolute() / f"{PINNED_COPY_PREFIX}{hex_digest}"


def select_working_copies(task: TaskSettings, bundle: Bundle) -> list[str]:
    """Return the pinned files, and the bundle's files in the same subdirectories, such as a model's config.yaml.

    A Flower app also gets the bundle's other data files, which it may open relative to its own directory.
    """
    if not task_type(task).runs_program:  # only a program has the workspace as its working directory
        return []

    directories = {Path(name).parent for name in task.files if "/" in name}
    bundled = {name for name in bundle.paths if Path(name).parent in directories}
    if task_type(task).has_server_app:
        bundled.update(name for name in bundle.paths if not name.endswith(".py"))
    return [*task.files, *sorted(bundled)]


def replace_links(digests: Mapping[str, Digest], code: Path, pinned_copy: Path) -> None:
    """Replace the links from ``code`` to the site's files by hard links to the study's copy. Raises OSError.

    A file is copied only if ``pinned_copy`` lacks it, or if a program has changed it there.
    """
    for name, digest in digests.items():
        path = code / name
        if not path.is_symlink():
            continue

        kept = pinned_copy / name
        if _has_digest(kept, digest):
            kept.chmod(_copy_mode(path))
            _link_or_copy(kept, path)
            continue

        kept.unlink(missing_ok=True)  # first, so that the disk needs no room for both
        _copy(path, path)
        with contextlib.suppress(OSError):  # without hard links, each start makes a copy
            kept.parent.mkdir(parents=True, exist_ok=True)
            os.link(path, kept)


def _has_digest(path: Path, digest: Digest) -> bool:
    try:
        if not stat.S_ISREG(path.lstat().st_mode):
            return False
        with path.open("rb") as file:
            return digest == "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return False


def stat_fingerprint(path: Path) -> str:
    """Return a file's size and modification time. Hashing large weights again would delay each start and end."""
    status = path.lstat()
    return f"stat:{status.st_size}:{status.st_mtime_ns}"


def add_working_copies(names: Collection[str], code: Path, workspace: Path) -> None:
    """Provide these files of ``code``, except those that the workspace has. Raises OSError and OperatorError."""
    for name in names:
        target = workspace / name
        if os.path.lexists(target):
            if not _find_linked_parent(workspace, name):
                _renew_if_unchanged(code / name, target)
            continue
        if link := _find_linked_parent(workspace, name):
            raise OperatorError(f"task.files: the working directory can't have {name}, because {link} is a link")

        workspace.mkdir(mode=0o700, parents=True, exist_ok=True)
        target.parent.mkdir(parents=True, exist_ok=True)
        _provide(code / name, target)


def _renew_if_unchanged(source: Path, copy: Path) -> None:
    """Replace an identical copy. One from a backup takes space of its own, and has lost its modification time."""
    if not copy.is_symlink() and filecmp.cmp(source, copy):
        _provide(source, copy)


def _provide(source: Path, target: Path) -> None:
    is_shared = source.stat().st_nlink > 1  # the bundle's own files are not, and get no copy-on-write
    if is_shared:
        _link_or_copy(source, target)
    else:
        _copy(source, target)


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        with tempfile.TemporaryDirectory(prefix=".", dir=target.parent) as staging:
            link = Path(staging, target.name)
            os.link(source, link)
            link.rename(target)
    except OSError:  # another file system
        _copy(source, target)


def _copy_mode(original: Path) -> int:
    is_tool = original.stat().st_mode & stat.S_IXUSR
    return 0o700 if is_tool else 0o600


def _copy(source: Path, target: Path) -> None:
    original = source.stat()
    with tempfile.TemporaryDirectory(prefix=".", dir=target.parent) as staging:
        copy = Path(staging, target.name)
        shutil.copyfile(source, copy)
        copy.chmod(_copy_mode(source))
        os.utime(copy, ns=(original.st_atime_ns, original.st_mtime_ns))
        copy.rename(target)


def remove_working_copies(names: Collection[str], fingerprints: Mapping[str, str], workspace: Path) -> None:
    """Remove the copies that the program has not changed, so that the workspace and its backups hold only output."""
    for name in names:
        if _find_linked_parent(workspace, name):
            continue

        with contextlib.suppress(OSError):  # the program has removed the file, or its directory has other files
            if stat_fingerprint(workspace / name) == fingerprints.get(name):
                (workspace / name).unlink()
                for directory in _parents(workspace, name):
                    directory.rmdir()


def _parents(workspace: Path, name: str) -> list[Path]:
    """Return the directories between a file and the workspace, innermost first."""
    return [workspace / parent for parent in Path(name).parents[:-1]]


def _find_linked_parent(workspace: Path, name: str) -> Path | None:
    return next((parent for parent in _parents(workspace, name) if parent.is_symlink()), None)
