"""Gives a program its own copy of a pinned file before it writes to one.

A study's pinned files are hard links to one copy. A program that saves a model in its working directory must still
find the original beside its code, and must not change the file that a ServerApp has loaded. This guards against
accidents only: the site's own copy is never among the links.
"""

import fcntl
import functools
import os
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

from appliance.trainer.programs.native_writers import NativeWriterHook


def describe_shared_files(paths: Iterable[Path]) -> str:
    """Return the argument of ``install_hooks`` for these files; empty if none has a second name."""
    statuses = [path.stat() for path in paths]
    return " ".join(_identity(status) for status in statuses if status.st_nlink > 1)


def install_hooks(shared_files: str) -> None:
    """Call this before the program's libraries are imported."""
    shared = frozenset(shared_files.split())
    sys.addaudithook(functools.partial(_on_audit_event, shared))
    sys.meta_path.insert(0, NativeWriterHook(functools.partial(_unshare, shared)))


def _on_audit_event(shared: Collection[str], event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open":
        file, _, flags = arguments
        if flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_EXCL:
            _unshare(shared, file)
    elif event in ("os.truncate", "sqlite3.connect"):
        _unshare(shared, arguments[0])


def _unshare(shared: Collection[str], file: Any) -> Any:
    """Replace a name of a shared file by a copy, and return ``file``, which may also be a descriptor or an object."""
    if not isinstance(file, str | bytes | os.PathLike) or not _is_shared(shared, file):
        return file

    path = Path(os.fsdecode(file)).resolve()
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)  # the workers of torchrun may all open the file
        if _is_shared(shared, path):
            with tempfile.TemporaryDirectory(prefix=".", dir=path.parent) as staging:
                copy = Path(staging, path.name)
                shutil.copy2(path, copy)  # with its modification time, so that only a change makes it output
                copy.rename(path)
    finally:
        os.close(directory)
    return file


def _is_shared(shared: Collection[str], file: Any) -> bool:
    try:
        status = os.stat(file)
    except (OSError, ValueError):
        return False
    return status.st_nlink > 1 and _identity(status) in shared


def _identity(status: os.stat_result) -> str:
    return f"{status.st_dev}:{status.st_ino}"
