"""Files with a checksum: a line that names the format, the SHA-256 of the content, and the content."""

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
"""Begins the first line of every such file, whatever its kind and version."""
CHECK_DISK = "if this happens again, check the disk"


log = logging.getLogger(__name__)


class Absent(Struct, frozen=True):
    """Why there is no content to return.

    Attributes:
        reason: one sentence for the log.
        damaged: whether a file was there and could not be read; worth a warning.
    """

    reason: str
    damaged: bool = False


def write_checked(path: Path, magic: bytes, *parts: bytes | memoryview) -> None:
    """Replace a file, durably. Its parts are not joined in memory. Raises StateError."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    write_atomically(path, (magic, digest.digest(), *parts))


def read_checked(
    path: Path, magic: bytes, decode: Callable[[memoryview], T], *, with_it: Iterable[Path] = ()
) -> T | Absent | None:
    """Read a file that ``write_checked`` wrote, and return the result of ``decode``; None if there is no file.

    An unreadable file is set aside, after the files ``with_it`` that it refers to. It is damaged, or another version of
    this program wrote it: it has another first line, or ``decode`` raises one of msgspec's errors.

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
            pass  # of another shape
    for other in with_it:
        set_aside(other)
    kept = set_aside(path).name
    why = "can't be read by this version of p2pfl-node, though its checksum is right" if is_whole else "is damaged"
    return Absent(f"{path} {why}; it is kept as {kept}{'' if is_whole else f'; {CHECK_DISK}'}", damaged=True)


def read_or(default: T, path: Path, magic: bytes, decode: Callable[[memoryview], T]) -> T:
    """As ``read_checked``, but log why there is nothing to read, and return the default. Raises StateError."""
    found = read_checked(path, magic, decode)
    if isinstance(found, Absent):
        log.warning("%s", found.reason)
    return default if found is None or isinstance(found, Absent) else found
