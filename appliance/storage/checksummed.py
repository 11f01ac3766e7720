"""Checksummed files: a magic line that names the format, the SHA-256 of the payload, and the payload."""

import hashlib
import logging
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from appliance.storage.files import read_if_there, set_aside, write_atomically

T = TypeVar("T")

_FAMILY = b"p2pfl-node "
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


def write_checked(path: Path, magic: bytes, *parts: bytes | memoryview) -> None:
    """Replace a file atomically and durably, without joining the parts in memory. Raises StateError."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    write_atomically(path, (magic, digest.digest(), *parts))


def read_checked(
    path: Path, magic: bytes, decode: Callable[[memoryview], T], *, with_it: Iterable[Path] = ()
) -> T | Absent | None:
    """Read a file written by ``write_checksummed`` and return the result of ``decode``, or None if there is no file.

    An unreadable file is quarantined, after the ``related`` files that it refers to. It is either corrupt or was
    written by another version of this program: its magic line differs, or ``decode`` raises a msgspec error.

    Raises StateError.
    """
    content = read_if_there(path)
    if content is None:
        return None
    head = content[: content.find(b"\n") + 1]
    start = len(head) + hashlib.sha256().digest_size
    rest = memoryview(content)[start:]
    is_whole = head.startswith(_FAMILY) and content[len(head) : start] == hashlib.sha256(rest).digest()
    if is_whole and head == magic:
        try:
            return decode(rest)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            pass  # a different schema
    for other in with_it:
        set_aside(other)
    kept = set_aside(path).name
    why = "has a valid checksum, but this version of p2pfl-node can't read it" if is_whole else "is corrupt"
    return Absent(f"{path} {why}; it was moved to {kept}{'' if is_whole else f'; {CHECK_DISK}'}", damaged=True)


def read_or(default: T, path: Path, magic: bytes, decode: Callable[[memoryview], T]) -> T:
    """Like ``read_checksummed``, but return ``default`` if the file is missing or unreadable.

    An unreadable file is logged as a warning. Raises StateError.
    """
    found = read_checked(path, magic, decode)
    if isinstance(found, Absent):
        log.warning("%s", found.reason)
    return default if found is None or isinstance(found, Absent) else found
