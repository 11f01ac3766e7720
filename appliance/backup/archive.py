"""The backup file: an uncompressed ZIP archive with a manifest that lists each file's checksum, owner and mode.

The first component of a name is its area: ``config`` (the directory of node.toml), ``state``, ``trainer``, or
``outside`` (files that node.toml names elsewhere). Only the manifest is interpreted, never ZIP's own metadata.
"""

import contextlib
import functools
import grp
import hashlib
import os
import pwd
import shutil
import stat
import struct
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from typing import IO, Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.model_metadata import WallTime

MANIFEST = "manifest.json"
FORMAT = "p2pfl-node backup 1"
CONFIG_NAME = "config/node.toml"
_AREAS = ("config", "state", "trainer", "outside")
_MAX_MANIFEST_BYTES = 64 * 2**20
_MAX_NAME_BYTES = 255
_CHUNK_BYTES = 2**20
_SPOOL_DIR = "/var/tmp"  # noqa: S108 - only for an unnamed file; /tmp is often in memory
_ZIP_ERRORS = (zipfile.BadZipFile, KeyError, ValueError, EOFError, RuntimeError, OverflowError, struct.error)

_Id = Annotated[int, Meta(ge=0, lt=2**32 - 1)]
_Text = Annotated[str, Meta(pattern=r"^[^\x00]*$", max_length=4096)]


class Item(Struct, frozen=True, forbid_unknown_fields=True):
    """A file, or a directory if ``sha256`` is None. An owner without a name is recorded by its number."""

    mode: Annotated[int, Meta(ge=0, le=0o777)]
    user: _Text | _Id
    group: _Text | _Id
    size: Annotated[int, Meta(ge=0)] = 0
    sha256: str | None = None

    @classmethod
    def from_status(cls, status: os.stat_result, size: int = 0, sha256: str | None = None) -> "Item":
        user, group = _owner_names(status.st_uid, status.st_gid)
        mode = stat.S_IMODE(status.st_mode) & 0o777
        return cls(mode=mode, user=user, group=group, size=size, sha256=sha256)


@functools.cache
def _owner_names(uid: int, gid: int) -> tuple[str | int, str | int]:
    """Return the names of a user and a group. An id without a name stays a number."""
    user: str | int = uid
    group: str | int = gid
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(uid).pw_name
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(gid).gr_name
    return user, group


class Manifest(Struct, frozen=True, forbid_unknown_fields=True):
    """The description of a backup.

    Attributes:
        protocol: the cluster's protocol version when the backup was made.
        authorities: the SHA-256 of each CA certificate that the node trusts for itself.
        trainer: where the trainer's directory was: in the state directory, at the installed service's place, or where
            the operator said.
    """

    format: str
    release: str
    node: NodeName
    cluster: str
    created_at: WallTime
    protocol: int
    authorities: list[str]
    trainer: Literal["state", "service", "custom"]
    items: dict[_Text, Item]
    was_only_voter: bool = False

    @property
    def size(self) -> int:
        return sum(item.size for item in self.items.values())


class _Header(Struct):
    format: str


class ArchiveWriter:
    """Writes files one chunk at a time. Raises OSError."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive
        self.items: dict[str, Item] = {}

    def add_directory(self, name: str, status: os.stat_result) -> None:
        self.items[name] = Item.from_status(status)

    def add_file(self, name: str, fd: int, status: os.stat_result, size: int | None = None) -> None:
        """Add an open file, without what was appended after ``status`` was taken, or after ``size`` bytes."""
        if size is None:
            size = status.st_size

        digest = hashlib.sha256()
        copied = 0
        with self._archive.open(name, "w", force_zip64=True) as target:
            while chunk := os.pread(fd, min(_CHUNK_BYTES, size - copied), copied):
                target.write(chunk)
                digest.update(chunk)
                copied += len(chunk)
        self.items[name] = Item.from_status(status, size=copied, sha256=digest.hexdigest())

    def finish(self, manifest: Manifest) -> None:
        self._archive.writestr(MANIFEST, msgspec.json.encode(manifest))


class Archive:
    """A backup whose names and checksums have been verified. Create it with ``open_archive``."""

    def __init__(self, origin: str, archive: zipfile.ZipFile, size: int) -> None:
        self._origin = origin
        self._archive = archive
        if any(info.compress_type != zipfile.ZIP_STORED for info in archive.infolist()):
            raise _invalid(origin, "it has compressed files")
        self.manifest = self._read_manifest()
        self._verify_items(size)

    def _verify_items(self, archive_size: int) -> None:
        """Raise OperatorError unless the archive is complete, has safe names, and matches its manifest."""
        items = self.manifest.items
        files = [name for name, item in items.items() if item.sha256 is not None]
        stored_names = sorted(self._archive.namelist())
        listed_names = sorted([*files, MANIFEST])
        if stored_names != listed_names or self.manifest.size > archive_size:
            raise _invalid(self._origin, "its files differ from its manifest")

        has_required_files = CONFIG_NAME in files and "state/consensus/log" in files
        has_required_areas = "config" in items and "state" in items
        if not has_required_files or not has_required_areas:
            raise _invalid(self._origin, "it lacks node.toml or the consensus log")

        for name in items:
            if not self._is_safe(name):
                raise _invalid(self._origin, f"it has the forbidden name {name[:100]!r}")
        for name in files:
            self.copy(name, write=lambda _: None)  # only verifies the checksum

    def _read_manifest(self) -> Manifest:
        with _translate_zip_errors(self._origin), self._archive.open(MANIFEST) as file:
            content = file.read(_MAX_MANIFEST_BYTES)
            header = msgspec.json.decode(content, type=_Header)
            if header.format != FORMAT:
                raise _invalid(self._origin, "it has another format, perhaps of a newer release of p2pfl-node")
            return msgspec.json.decode(content, type=Manifest)

    def _is_safe(self, name: str) -> bool:
        """Return whether a name stays inside its area, is not hidden, and is in a listed directory."""
        parts = name.split("/")
        if parts[0] not in _AREAS:
            return False
        if not all(is_allowed_name(part) for part in parts):
            return False

        if len(parts) == 1:  # an area has no parent, and must itself be a directory
            directory_name = name
        else:
            directory_name = str(PurePosixPath(name).parent)
        directory = self.manifest.items.get(directory_name)
        return directory is not None and directory.sha256 is None

    def copy(self, name: str, write: Callable[[bytes], object]) -> None:
        """Pass a file's content to ``write`` in chunks. Raises OperatorError unless it matches the manifest."""
        item = self.manifest.items[name]
        digest = hashlib.sha256()
        size = 0
        for chunk in self._chunks(name):
            size += len(chunk)
            if size > item.size:
                break
            digest.update(chunk)
            write(chunk)

        if size != item.size or digest.hexdigest() != item.sha256:
            raise _invalid(self._origin, f"{name} does not match its checksum")

    def _chunks(self, name: str) -> Iterator[bytes]:
        with _translate_zip_errors(self._origin), self._archive.open(name) as file:
            while chunk := file.read(_CHUNK_BYTES):
                yield chunk

    def read(self, name: str) -> bytes:
        """Return a small file's content. Raises OperatorError."""
        if self.manifest.items[name].size > _MAX_MANIFEST_BYTES:
            raise _invalid(self._origin, f"{name} is too large")
        chunks: list[bytes] = []
        self.copy(name, chunks.append)
        return b"".join(chunks)


def is_allowed_name(name: str) -> bool:
    """Return whether a backup may hold a file or directory of this name. Hidden files are temporary, or foreign."""
    if name.startswith(".") or not name.isprintable():
        return False
    return 0 < len(name.encode()) <= _MAX_NAME_BYTES


@contextlib.contextmanager
def open_archive(source: Path | IO[bytes]) -> Iterator[Archive]:
    """Open a backup in a file or a stream, and verify all of it. Raises OperatorError."""
    if isinstance(source, Path):
        origin = str(source)
        file = _open_file(source)
    else:
        origin = "the input"
        file = _spool(source)

    with file:
        size = file.seek(0, os.SEEK_END)
        if size == 0:
            raise _invalid(origin, "it is empty")
        with _translate_zip_errors(origin):
            archive = zipfile.ZipFile(file)
        with archive:
            yield Archive(origin, archive, size)


def _spool(stream: IO[bytes]) -> IO[bytes]:
    """Copy a stream to an unnamed file with mode 0600: a ZIP archive is read from its end, and may exceed memory."""
    directory = os.environ.get("TMPDIR") or None
    if directory is None and os.access(_SPOOL_DIR, os.W_OK):
        directory = _SPOOL_DIR

    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            shutil.copyfileobj(stream, file)
            file.flush()
            duplicate = os.dup(file.fileno())  # keeps the unnamed file alive after this block
            return open(duplicate, "rb")
    except OSError as error:
        place = directory or "a temporary file"
        raise OperatorError(
            f"nothing was restored: the input can't be copied to {place}: {error.strerror}",
            remedy="set TMPDIR to a directory with room for the backup",
        ) from None


def _open_file(path: Path) -> IO[bytes]:
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            raise OperatorError(f"{path} is not a regular file", remedy="to read from a pipe, use restore -")
        return path.open("rb")
    except OSError as error:
        raise OperatorError(f"{path} can't be read: {error.strerror}") from None


@contextlib.contextmanager
def _translate_zip_errors(origin: str) -> Iterator[None]:
    try:
        yield
    except OperatorError:
        raise
    except (*_ZIP_ERRORS, msgspec.MsgspecError, OSError):
        raise _invalid(origin, "it is truncated, damaged, encrypted, or another kind of file") from None


def _invalid(origin: str, reason: str) -> OperatorError:
    return OperatorError(f"{origin} is not a usable backup: {reason}", remedy="use another copy")
