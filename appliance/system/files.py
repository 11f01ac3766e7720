"""Crash-safe file operations, and the lock on a state directory.

A node may crash at any write. A durable write therefore goes to a temporary file, followed by fsync, an atomic rename
and fsync of the directory.
"""

import contextlib
import ctypes
import errno
import fcntl
import functools
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from appliance.common.errors import DiskFullError, StateError
from appliance.common.sizes import RESERVED_BYTES, format_size
from appliance.common.zero_copy import BytesLike

TRAINER_SERVICE_DIR = Path("/var/lib/p2pfl-trainer")
_RANDOM_PART = "[a-z0-9_]" * 8
_TEMPORARY_NAME = f".*.{_RANDOM_PART}.tmp"
"""Matches only the names that ``write_atomically`` gives, because a site may keep files in the same directory."""


def write_atomically(
    path: Path, content: bytes | Iterable[BytesLike], mode: int = 0o600, *, overwrite: bool = True, chown: bool = True
) -> None:
    """Replace ``path`` with ``content`` durably: after a crash at any point, it holds either the old or the new bytes.

    The content may come in parts, so that it need not be in memory. With ``chown``, root gives the file to the
    directory's owner, so that the service can read it.

    The temporary file is created in the same directory, hence on the same file system, and is removed on failure.
    Raises StateError, also if ``path`` exists and ``overwrite`` is false.
    """
    temporary: str | None = None
    try:
        fd, temporary = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".tmp", dir=path.parent)
        try:
            with contextlib.suppress(OSError):  # the file system has no locks
                fcntl.flock(fd, fcntl.LOCK_EX)  # keeps another process's ``prepare_directory`` from removing it
            os.fchmod(fd, mode)
            if chown and os.geteuid() == 0:
                owner = path.parent.stat()
                if owner.st_uid != 0:
                    os.fchown(fd, owner.st_uid, owner.st_gid)

            parts = (content,) if isinstance(content, bytes) else content
            for part in parts:
                write_fully(fd, part)
            os.fsync(fd)

            if overwrite:
                os.replace(temporary, path)
                temporary = None
            else:
                os.link(temporary, path)  # unlike a rename, this fails if the path exists
        finally:
            with contextlib.suppress(OSError):
                fcntl.flock(fd, fcntl.LOCK_UN)  # a forked child would keep the lock
            os.close(fd)
    except OSError as error:
        if isinstance(error, FileExistsError) and not overwrite:
            raise StateError(f"can't write {path}: it already exists, and was left unchanged") from None
        raise state_error("write", path, error) from error
    finally:
        if temporary is not None:
            with contextlib.suppress(OSError):
                os.unlink(temporary)

    fsync_directory(path.parent)


def remove(path: Path) -> None:
    """Remove ``path`` if it exists. Raises StateError."""
    with state_errors("remove", path):
        path.unlink(missing_ok=True)


def remove_durably(path: Path) -> None:
    """Remove ``path`` if it exists, so that it stays removed after power loss. Raises StateError."""
    remove(path)
    fsync_directory(path.parent)


def replace_durably(source: Path, target: Path) -> None:
    """Rename a durable file over another one in the same directory, durably. Raises StateError."""
    with state_errors("replace", target):
        os.replace(source, target)
    fsync_directory(target.parent)


def quarantine(path: Path) -> Path:
    """Durably rename an unreadable file within its directory, and return the new path.

    The file is never deleted: another version of this program may be able to read it. Raises StateError.
    """
    target = quarantine_path(path)
    replace_durably(path, target)
    return target


def quarantine_path(path: Path) -> Path:
    """Return an unused path next to ``path`` for its unreadable content."""
    return unused_path(path.with_name(f"{path.name}.unreadable"))


def unused_path(path: Path) -> Path:
    """Return ``path``, with a numeric suffix if it already exists."""
    candidate = path.with_name(path.name)  # raises ValueError for a path without a name
    number = 1
    while candidate.exists():
        number += 1
        candidate = path.with_name(f"{path.name}-{number}")
    return candidate


def fsync_directory(path: Path) -> None:
    """Make a directory's entries durable: fsync of a file does not cover its name. Raises StateError."""
    with state_errors("fsync", path):
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def write_fully(fd: int, content: BytesLike) -> None:
    """Write all of ``content``: a single write may be short, for example on a nearly full disk. Raises OSError."""
    view = memoryview(content)
    while view:
        written = os.write(fd, view)
        view = view[written:]


_SYNC_FILE_RANGE_WRITE = 2


def start_writeback(fd: int, offset: int, count: int) -> None:
    """Start writing a range to disk, so that a later fsync has less to wait for. That fsync reports any error."""
    _libc().sync_file_range(fd, ctypes.c_int64(offset), ctypes.c_int64(count), _SYNC_FILE_RANGE_WRITE)


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def require_space(directory: Path, size: int) -> None:
    """Raise DiskFullError unless ``size`` more bytes fit on a directory's disk, with room for the consensus log."""
    if not size:
        return

    with state_errors("open", directory):
        free = shutil.disk_usage(directory).free
    if free < size + RESERVED_BYTES:
        needed = format_size(size + RESERVED_BYTES)
        lacking = format_size(size + RESERVED_BYTES - free)
        raise DiskFullError(
            f"can't write in {directory}: the disk is full ({needed} needed, {lacking} more than is free)",
            remedy="free some space (see p2pfl-node study files), or retain fewer models (models.keep, models.hourly, "
            "models.daily)",
        )


def prepare_directory(directory: Path) -> None:
    """Create a directory (mode 0700) if missing, and remove temporary files left by a crash. Raises StateError."""
    with state_errors("open", directory):
        if not directory.is_dir():
            directory.mkdir(mode=0o700, parents=True)
            fsync_directory(directory.parent)

        for leftover in directory.glob(_TEMPORARY_NAME):
            if not _is_being_written(leftover):
                leftover.unlink(missing_ok=True)


def _is_being_written(temporary: Path) -> bool:
    try:
        fd = os.open(temporary, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return False

    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    finally:
        os.close(fd)
    return False


def open_without_link(path: str, flags: int) -> int:
    """An ``opener`` for a file that a study's code could replace by a symbolic link to what it can't open itself."""
    return os.open(path, flags | os.O_NOFOLLOW, 0o666)


def read_if_exists(path: Path) -> bytes | None:
    """Return a file's content, or None if it does not exist. Raises StateError."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise state_error("read", path, error) from error


_REMEDIES = {
    errno.ENOSPC: "the disk is full; free some space",
    errno.EDQUOT: "the disk quota is exceeded; free some space",
    errno.EACCES: "permission denied; chown the directory and its files to the user that runs the node",
    errno.EPERM: "permission denied; chown the directory and its files to the user that runs the node",
    errno.EROFS: "the file system is read-only; mount it writable, or move the state directory",
    errno.ENOENT: "no such file or directory; create the directory or correct the path in the configuration",
    errno.EEXIST: "expected a directory but found a file; remove it or correct the path in the configuration",
    errno.ENOTDIR: "expected a directory but found a file; remove it or correct the path in the configuration",
    errno.EIO: "the disk reports an I/O error; check the disk, then restart the node",
}


def state_error(verb: str, path: Path, error: OSError) -> StateError:
    """Convert an OSError to a StateError that names the operation, the path and the remedy."""
    description = error.strerror or error
    remedy = _REMEDIES.get(error.errno or 0, f"system error: {description}")
    if isinstance(error, PermissionError) and Path(path).is_relative_to(TRAINER_SERVICE_DIR):
        remedy = "permission denied; only the user p2pfl-trainer may own it, so run commands that read it with sudo"

    error_type = DiskFullError if DiskFullError.is_cause_of(error) else StateError
    return error_type(f"can't {verb} {path}: {remedy}")


@contextlib.contextmanager
def state_errors(verb: str, path: Path) -> Iterator[None]:
    """Raise an OSError of the block as a ``state_error``."""
    try:
        yield
    except OSError as error:
        raise state_error(verb, path, error) from error


_AT_FDCWD = -100
"""Resolves relative paths against the working directory (Linux, fcntl.h)."""
_RENAME_EXCHANGE = 2
"""Swaps the two paths atomically (Linux, renameat2(2))."""


def swap_directories(directory: Path, other: Path) -> None:
    """Atomically swap two directories that have the same parent.

    The swap is durable after ``fsync_directory`` on the parent. Raises StateError, in which case nothing has changed.
    """
    status = _libc().renameat2(_AT_FDCWD, os.fsencode(directory), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE)
    if status == 0:
        return

    code = ctypes.get_errno()
    if code in (errno.EINVAL, errno.ENOSYS):
        raise StateError(
            f"can't replace {directory} atomically: its file system (NFS, for example) does not support that",
            remedy=f"copy {directory.parent} to a local disk, and retry there",
        )
    error = OSError(code, os.strerror(code))
    raise state_error("replace", directory, error)


def chown_like(directory: Path, reference: Path) -> None:
    """When running as root, chown a directory and its files to the owner of ``reference``. Raises StateError."""
    owner = reference.stat()
    if os.geteuid() != 0:
        return

    with state_errors("chown", directory):
        for path in (directory, *directory.iterdir()):
            os.chown(path, owner.st_uid, owner.st_gid)


def lock_directory(directory: Path) -> int:
    """Lock a state directory, creating it if needed, until the returned descriptor is closed. Raises StateError.

    Two processes that write the same state files would break all guarantees.
    """
    path = directory / "lock"
    with state_errors("open", path):
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise StateError(
            f"{directory} is in use by another process", remedy="stop it, or give this node its own directory"
        ) from None
    except OSError as error:
        os.close(fd)
        raise state_error("lock", path, error) from error
    return fd
