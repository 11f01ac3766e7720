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

from appliance.trainer.flower import landlock
from appliance.trainer.flower.plan import FILE_WRITES
from appliance.trainer.flower.write_redirection import WriteRedirection

ADVICE = (
    "A recording has synthetic values, so it can't change files outside its working directory. Use a relative path, "
    f"or allow all writes with --accept {FILE_WRITES}"
)
_SYSTEM_DIRECTORIES = (Path("/dev"), Path("/proc"))
"""Shared memory and GPU drivers need them."""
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


def protect_files(scratch: Path, *others: Path) -> Callable[[], bool]:
    """Let this process change files only in these directories, for the rest of its life.

    Returns a function that tells whether a write has been redirected, or denied in Python.
    """
    temporary = Path(tempfile.mkdtemp(dir=scratch)).resolve()
    _set_temporary_directory(temporary)
    writable = [path.resolve() for path in (scratch, *others, *_SYSTEM_DIRECTORIES, *_prepare_caches(temporary))]

    landlock.restrict_writes(writable)
    denied: set[Path] = set()
    sys.addaudithook(functools.partial(_deny_writes, writable, denied))
    redirection = WriteRedirection(writable, temporary / "copies")
    redirection.install()
    return lambda: bool(denied) or redirection.has_copies


def may_be_denied_write(error: Exception) -> bool:
    """Return whether Landlock may have caused an error. Native code has its own exception types."""
    text = f"{type(error)} {error}"
    return any(sign in text for sign in ("Permission denied", "Read-only file system", "sqlite", "CalledProcessError"))


def _set_temporary_directory(directory: Path) -> None:
    # A data loader creates Unix sockets there, whose paths have at most 107 bytes.
    short_path = f"/proc/{os.getpid()}/fd/{os.open(directory, os.O_PATH)}"
    os.environ["TMPDIR"] = short_path
    tempfile.tempdir = short_path


def _prepare_caches(temporary: Path) -> list[Path]:
    """Give libraries temporary caches; return those of the site that must stay writable."""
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
    for path in _changed_paths(event, arguments):
        if not any(map(path.is_relative_to, writable)):
            if "__pycache__" not in path.parts:  # imports work without it
                denied.add(path)
            raise PermissionError(errno.EACCES, f"{path} is read-only. {ADVICE}")


def _changed_paths(event: str, arguments: tuple[Any, ...]) -> list[Path]:
    if event in _ENTRY_EVENTS:
        return [_resolve_entry(arguments[path], arguments[dir_fd]) for path, dir_fd in _ENTRY_EVENTS[event]]
    if event in ("os.setxattr", "os.removexattr"):
        return [_resolve_entry(arguments[0], -1)]

    is_write = event == "os.truncate" or (event == "open" and arguments[2] & _WRITE_FLAGS)
    if is_write and not isinstance(arguments[0], int):
        return [Path(os.fsdecode(arguments[0])).resolve()]
    return []


def _resolve_entry(name: Any, dir_fd: int) -> Path:
    """Return an absolute path, without following a link at its end."""
    if isinstance(name, int):
        return Path(f"/proc/self/fd/{name}").resolve()

    path = Path(os.fsdecode(name))
    if dir_fd >= 0:
        path = Path(f"/proc/self/fd/{dir_fd}", path)
    return path.parent.resolve() / path.name
