"""Checksummed files: a magic line that names the format, the SHA-256 of the payload, and the payload."""

import hashlib
import logging
import mmap
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from appliance.system.files import quarantine, read_if_exists, state_errors, write_atomically

T = TypeVar("T")

_MAGIC_PREFIX = b"p2pfl-node "
"""The prefix of every magic line, for all file types and versions."""
CHECK_DISK = "if this happens again, check the disk"


log = logging.getLogger(__name__)


class Absent(Struct, frozen=True):
    """The result of a read that has no content to return.

    Attributes:
        reason: a one-sentence explanation for the log.
        damaged: whether a file existed but was unreadable, which merits a warning.
    """

    reason: str
    damaged: bool = False


def write_checksummed(path: Path, magic: bytes, *parts: bytes | memoryview) -> None:
    """Replace a file atomically and durably, without joining the parts in memory. Raises StateError."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    write_atomically(path, (magic, digest.digest(), *parts))


def read_checksummed(
    path: Path, magic: bytes, decode: Callable[[memoryview], T], *, related: Iterable[Path] = (), is_large: bool = False
) -> T | Absent | None:
    """Read a file written by ``write_checksummed`` and return the result of ``decode``, or None if there is no file.

    An unreadable file is quarantined, after the ``related`` files that it refers to. It is either corrupt or was
    written by another version of this program: its magic line differs, or ``decode`` raises a msgspec error.

    With ``is_large``, the file is mapped instead of loaded. Raises StateError.
    """
    content = _map_if_exists(path) if is_large else read_if_exists(path)
    if content is None:
        return None

    magic_end = content.find(b"\n") + 1
    checksum_end = magic_end + hashlib.sha256().digest_size
    magic_line = content[:magic_end]
    checksum = content[magic_end:checksum_end]
    payload = memoryview(content)[checksum_end:]

    is_intact = magic_line.startswith(_MAGIC_PREFIX) and checksum == hashlib.sha256(payload).digest()
    if is_intact and magic_line == magic:
        try:
            return decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            pass  # another release wrote a different schema, so the file is quarantined below

    for other in related:
        quarantine(other)
    quarantined = quarantine(path).name

    moved = f"it was moved to {quarantined}"
    if is_intact:
        reason = f"{path} has a valid checksum, but this version of p2pfl-node can't read it; {moved}"
    else:
        reason = f"{path} is corrupt; {moved}; {CHECK_DISK}"
    return Absent(reason=reason, damaged=True)


def read_or_default(default: T, path: Path, magic: bytes, decode: Callable[[memoryview], T]) -> T:
    """Like ``read_checksummed``, but return ``default`` if the file is missing or unreadable.

    An unreadable file is logged as a warning. Raises StateError.
    """
    result = read_checksummed(path, magic, decode)
    if isinstance(result, Absent):
        log.warning("%s", result.reason)
        return default
    return default if result is None else result


def _map_if_exists(path: Path) -> mmap.mmap | bytes | None:
    with state_errors("read", path):
        if not path.exists() or not path.stat().st_size:  # an empty file can't be mapped
            return read_if_exists(path)
        with path.open("rb") as file:
            return mmap.mmap(file.fileno(), length=0, access=mmap.ACCESS_READ)
