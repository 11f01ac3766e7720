"""Provides the files of ``task.files`` beside a program's code, and in its working directory while it runs.

They are copies and not links, because a program often saves its model under the name from which it has loaded it.
A copy has its original's modification time, which shows whether the program has changed it, also after a crash.
"""

import contextlib
import filecmp
import os
import shutil
import stat
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.task_types.registry import task_type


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


def replace_links(names: Collection[str], code: Path) -> None:
    """Replace the links among these files of ``code`` by copies, which the program may overwrite. Raises OSError."""
    for name in names:
        if (code / name).is_symlink():
            _copy(code / name, code / name)


def stat_fingerprint(path: Path) -> str:
    """Return a file's size and modification time. Hashing large weights again would delay each start and end."""
    status = path.lstat()
    return f"stat:{status.st_size}:{status.st_mtime_ns}"


def add_working_copies(names: Collection[str], code: Path, workspace: Path) -> None:
    """Copy these files of ``code``, except those that the workspace has. Raises OSError and OperatorError."""
    for name in names:
        target = workspace / name
        if os.path.lexists(target):
            if not _find_linked_parent(workspace, name):
                _mark_if_unchanged(code / name, target)
            continue
        if link := _find_linked_parent(workspace, name):
            raise OperatorError(f"task.files: the working directory can't have {name}, because {link} is a link")

        workspace.mkdir(mode=0o700, parents=True, exist_ok=True)
        target.parent.mkdir(parents=True, exist_ok=True)
        _copy(code / name, target)


def _mark_if_unchanged(source: Path, copy: Path) -> None:
    """Give an identical copy its original's modification time again, which it loses in a backup."""
    if not copy.is_symlink() and filecmp.cmp(source, copy):
        original = source.stat()
        os.utime(copy, ns=(original.st_atime_ns, original.st_mtime_ns))


def _copy(source: Path, target: Path) -> None:
    original = source.stat()
    with tempfile.TemporaryDirectory(prefix=".", dir=target.parent) as staging:
        copy = Path(staging, target.name)
        shutil.copyfile(source, copy)
        if original.st_mode & stat.S_IXUSR:  # a pinned tool
            copy.chmod(copy.stat().st_mode | stat.S_IXUSR)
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
