"""Keeps an app that runs on synthetic replies from changing the site's files. It guards against accidents only.

The usual ways to save a file are redirected to temporary copies, so that the app runs unchanged. Any other write is
denied: by an audit hook in Python, and by Landlock, where it is available, in native code and child processes.
"""

import errno
import functools
import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from appliance.system import landlock
from appliance.trainer.flower.plan import FILE_WRITES
from appliance.trainer.flower.write_redirection import WriteRedirection

ADVICE = (
    "A recording has synthetic values, so it can't change files outside its working directory. Use a relative path, "
    f"or allow all writes with --accept {FILE_WRITES}"
)
_SYSTEM_DIRECTORIES = (Path("/dev"), Path("/proc"))
"""Shared memory and GPU drivers need to write in these directories."""
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_ENTRY_EVENTS = {
    "os.chmod": ((0, 2),),
    "os.chown": ((0, 3),),
    "os.link": ((0, 2), (1, 3)),
    "os.remove": ((0, 1),),
    "os.rename": ((0, 2), (1, 3)),
    "os.rmdir": ((0, 1),),
    "os.symlink": ((1, 2),),
    "os.utime": ((0, 3),),
}
"""The audit events that change directory entries, with the positions of each path and of its ``dir_fd``."""


class ReadOnlyError(PermissionError):
    """A write that was denied here. Its message has ``ADVICE``."""


def protect_files(scratch: Path, *others: Path) -> Callable[[], bool]:
    """Let this process change files only in these directories, for the rest of its life.

    Returns a function that tells whether a write has been redirected, or denied in Python.
    """
    temporary = Path(tempfile.mkdtemp(dir=scratch)).resolve()
    _set_temporary_directory(temporary)
    caches = _prepare_caches(temporary)
    directories = [scratch, *others, *_SYSTEM_DIRECTORIES, *caches]
    writable = [directory.resolve() for directory in directories]

    landlock.restrict_writes(writable)
    denied: set[Path] = set()
    sys.addaudithook(functools.partial(_deny_writes, writable, denied))
    redirection = WriteRedirection(writable, temporary / "copies")
    redirection.install()

    def has_intercepted_writes() -> bool:
        return bool(denied) or redirection.has_copies

    return has_intercepted_writes


def may_be_denied_write(error: Exception) -> bool:
    """Return whether Landlock may have caused an error. Native code has its own exception types."""
    text = f"{type(error)} {error}"
    return any(sign in text for sign in ("Permission denied", "Read-only file system", "sqlite", "CalledProcessError"))


def _set_temporary_directory(directory: Path) -> None:
    # A data loader creates Unix sockets there, whose paths have at most 107 bytes.
    descriptor = os.open(directory, os.O_PATH)
    short_path = f"/proc/{os.getpid()}/fd/{descriptor}"
    os.environ["TMPDIR"] = short_path
    tempfile.tempdir = short_path


def _prepare_caches(temporary: Path) -> list[Path]:
    """Give libraries temporary caches, and return the site's cache directories that must stay writable."""
    for variable in ("HF_MODULES_CACHE", "MPLCONFIGDIR", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"):
        os.environ[variable] = str(temporary / variable.lower())

    # Hugging Face Datasets writes lock files into its cache even to read from it.
    caches = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.environ.get("HF_HOME", f"{caches}/huggingface")
    datasets = os.path.expanduser(os.environ.get("HF_DATASETS_CACHE", f"{home}/datasets"))
    if os.path.isdir(datasets):
        return [Path(datasets)]
    os.environ["HF_DATASETS_CACHE"] = str(temporary / "datasets")
    return []


def _deny_writes(writable: Sequence[Path], denied: set[Path], event: str, arguments: tuple[Any, ...]) -> None:
    """An audit hook that raises PermissionError for a change outside ``writable``, and adds the path to ``denied``."""
    for path in _changed_paths(event, arguments):
        if any(path.is_relative_to(directory) for directory in writable):
            continue
        if "__pycache__" not in path.parts:  # imports work without it
            denied.add(path)
        raise ReadOnlyError(errno.EACCES, f"{path} is read-only. {ADVICE}")


def _changed_paths(event: str, arguments: tuple[Any, ...]) -> list[Path]:
    """Return the absolute paths that an audit event is about to change."""
    if event in _ENTRY_EVENTS:
        paths = []
        for path_index, dir_fd_index in _ENTRY_EVENTS[event]:
            paths.append(_resolve_entry(arguments[path_index], arguments[dir_fd_index]))
        return paths
    if event in ("os.setxattr", "os.removexattr"):
        return [_resolve_entry(arguments[0], dir_fd=-1)]

    if event == "open":
        flags = arguments[2]
        is_write = bool(flags & _WRITE_FLAGS)
    else:
        is_write = event == "os.truncate"
    if not is_write:
        return []

    file = arguments[0]
    if isinstance(file, int):  # a descriptor, which is open already
        return []
    return [Path(os.fsdecode(file)).resolve()]


def _resolve_entry(name: int | str | bytes | os.PathLike[str], dir_fd: int) -> Path:
    """Return the absolute path of a name or a descriptor, without following a link at the end of a name.

    A negative ``dir_fd`` stands for the working directory.
    """
    if isinstance(name, int):
        return Path(f"/proc/self/fd/{name}").resolve()

    path = Path(os.fsdecode(name))
    if dir_fd >= 0:
        path = Path(f"/proc/self/fd/{dir_fd}", path)
    return path.parent.resolve() / path.name
