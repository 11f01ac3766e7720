"""Files that survive power loss: temp file, fsync, atomic replace, fsync of the folder (invariant 9)."""

import contextlib
import ctypes
import errno
import fcntl
import itertools
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from appliance.common.buffers import Content
from appliance.common.errors import DiskFullError, StateError


def write_atomically(
    path: Path, content: bytes | Sequence[bytes | memoryview], mode: int = 0o600, *, may_replace: bool = True
) -> None:
    """Replace ``path`` by ``content``, durably: after a crash at any moment it holds the old bytes or the new.

    Content may come in parts, so that large ones need not be joined in memory.

    The temporary file lies in the same folder, so that it is always on the same file system. It is removed after a
    failure. Raises StateError, also if ``path`` exists and ``may_replace`` is false.
    """
    temporary: str | None = None
    try:
        handle, temporary = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".tmp", dir=path.parent)
        try:
            os.fchmod(handle, mode)
            _give_to_owner_of(path.parent, handle)
            for part in (content,) if isinstance(content, bytes) else content:
                write_fully(handle, part)
            os.fsync(handle)
        finally:
            os.close(handle)
        if may_replace:
            os.replace(temporary, path)
        else:
            os.link(temporary, path)
            os.unlink(temporary)
    except OSError as error:
        if temporary is not None:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
        if isinstance(error, FileExistsError) and not may_replace:
            raise StateError(f"can't write {path}: it is there already, and stays as it is") from None
        raise state_error("write", path, error) from error
    fsync_folder(path.parent)


def _give_to_owner_of(folder: Path, handle: int) -> None:
    """If root writes into the service's folder, give the file to the service, which could not read it otherwise."""
    if os.geteuid() == 0 and (owner := folder.stat()).st_uid != 0:
        os.fchown(handle, owner.st_uid, owner.st_gid)


def remove_durably(path: Path) -> None:
    """Remove ``path`` if it exists, so that it stays removed after power loss. Raises StateError."""
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise state_error("remove", path, error) from error
    fsync_folder(path.parent)


def replace_durably(source: Path, target: Path) -> None:
    """Replace a file by another durable file from the same folder. Raises StateError."""
    try:
        os.replace(source, target)
    except OSError as error:
        raise state_error("replace", target, error) from error
    fsync_folder(target.parent)


def set_aside(path: Path) -> Path:
    """Rename an unreadable file within its folder, durably, and return its new path.

    The file is never removed: another version of this program may be able to read it. Raises StateError.
    """
    aside = unreadable_name(path)
    replace_durably(path, aside)
    return aside


def unreadable_name(path: Path) -> Path:
    """Return a free name in the file's folder, for the part of it that can't be read."""
    return free_name(path.with_name(f"{path.name}.unreadable"))


def free_name(path: Path) -> Path:
    """Return this path, or if it is taken, a free one that begins with it."""
    names = (path.with_name(f"{path.name}{'' if n == 1 else f'-{n}'}") for n in itertools.count(1))
    return next(name for name in names if not name.exists())


def fsync_folder(path: Path) -> None:
    """Make the names in a folder durable: fsync of a file does not cover its name. Raises StateError."""
    try:
        handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)
    except OSError as error:
        raise state_error("fsync", path, error) from error


def write_fully(handle: int, content: Content) -> None:
    """Write all of ``content``: a single write may be short, for example on a nearly full disk. Raises OSError."""
    view = memoryview(content)
    while view:
        view = view[os.write(handle, view) :]


def open_folder(folder: Path) -> None:
    """Make a folder that only its owner can read, and remove temporary files that a crash left. Raises StateError."""
    try:
        if not folder.is_dir():
            folder.mkdir(mode=0o700, parents=True)
            fsync_folder(folder.parent)
        for leftover in folder.glob(".*.tmp"):
            leftover.unlink()
    except OSError as error:
        raise state_error("open", folder, error) from error


def read_if_there(path: Path) -> bytes | None:
    """Return a file's content; None if there is no file. Raises StateError."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise state_error("read", path, error) from error


_ADVICE = {
    errno.ENOSPC: "the disk is full; free some space",
    errno.EDQUOT: "the disk quota is used up; free some space",
    errno.EACCES: "permission is denied; give the folder and its files to the user that runs the node",
    errno.EPERM: "permission is denied; give the folder and its files to the user that runs the node",
    errno.EROFS: "the file system is read-only; mount it writable, or put the state folder elsewhere",
    errno.ENOENT: "there is no such file or folder; create the folder or correct the path in the configuration",
    errno.EEXIST: "a file lies where a folder must be; remove it or correct the path in the configuration",
    errno.ENOTDIR: "a file lies where a folder must be; remove it or correct the path in the configuration",
    errno.EIO: "the disk reports an error; check the disk, then start the node again",
}


def state_error(verb: str, path: Path, error: OSError) -> StateError:
    """Return a StateError that says what failed on which file, and what to do."""
    advice = _ADVICE.get(error.errno or 0, f"the system says: {error.strerror or error}")
    kind = DiskFullError if DiskFullError.is_cause_of(error) else StateError
    return kind(f"can't {verb} {path}: {advice}")


# Replaces a whole folder at once.


_HERE = -100
"""AT_FDCWD: relative paths begin at the current folder (Linux, fcntl.h)."""
_EXCHANGE = 2
"""RENAME_EXCHANGE (Linux, renameat2(2))."""


def exchange_folders(folder: Path, other: Path) -> None:
    """Exchange the names of two folders in the same parent folder: after a crash, both have changed or neither.

    This is durable after ``fsync_folder`` on the parent folder. Raises StateError if nothing has changed.
    """
    system = ctypes.CDLL(None, use_errno=True)
    if system.renameat2(_HERE, os.fsencode(folder), _HERE, os.fsencode(other), _EXCHANGE):
        code = ctypes.get_errno()
        if code in (errno.EINVAL, errno.ENOSYS):
            raise StateError(
                f"can't replace {folder} as a whole: its file system does not do that, as NFS does not; copy "
                f"{folder.parent} to a local disk, and do this again there"
            )
        raise state_error("replace", folder, OSError(code, os.strerror(code)))


def give_like(folder: Path, model: Path) -> None:
    """If root made a folder, give it and its files to the owner of another folder, ``model``. Raises StateError."""
    owner = model.stat()
    if os.geteuid() != 0:
        return
    try:
        for path in (folder, *folder.iterdir()):
            os.chown(path, owner.st_uid, owner.st_gid)
    except OSError as error:
        raise state_error("give away", folder, error) from error


# Locks a state folder for one process: two that write the same files would break all guarantees.


def lock_folder(folder: Path) -> int:
    """Lock the folder, which is made if it is missing, until the returned handle is closed. Raises StateError."""
    path = folder / "lock"
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise state_error("open", path, error) from error
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(handle)
        raise StateError(
            f"{folder} is used by another process; stop it, or give this node a folder of its own"
        ) from None
    except OSError as error:
        os.close(handle)
        raise state_error("lock", path, error) from error
    return handle
