"""Temporary content that is too large for memory, in files without a name."""

import contextlib
import hashlib
import mmap
import os
import tempfile
import weakref
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

from appliance.common.buffers import Content
from appliance.common.errors import StateError
from appliance.common.ids import Digest
from appliance.storage.files import fsync_folder, state_error, write_fully

# A model that arrives part by part. Its file gets its name once it is complete.


class IncomingFile:
    """A file that is removed when the context ends, unless ``keep`` was called. Blocks; raises StateError."""

    def __init__(self, folder: Path, path_of: Callable[[Digest], Path]) -> None:
        """``path_of``: returns the path of a model with this digest, in the same folder."""
        self._folder = folder
        self._path_of = path_of
        self._digest = hashlib.sha256()
        try:
            self._handle, self._temporary = tempfile.mkstemp(prefix=".arriving.", suffix=".tmp", dir=folder)
        except OSError as error:
            raise state_error("write in", folder, error) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.close(self._handle)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._temporary)

    def write(self, part: bytes) -> None:
        """Append."""
        self._digest.update(part)
        try:
            write_fully(self._handle, part)
        except OSError as error:
            raise state_error("write in", self._folder, error) from error

    def content(self) -> memoryview:
        """Return everything that was written, mapped into memory."""
        if not os.fstat(self._handle).st_size:
            return memoryview(b"")
        return memoryview(mmap.mmap(self._handle, 0, access=mmap.ACCESS_READ))

    def keep(self) -> Digest:
        """Make the file durable, with its digest as name."""
        digest = f"sha256:{self._digest.hexdigest()}"
        try:
            os.fsync(self._handle)
            os.replace(self._temporary, self._path_of(digest))
        except OSError as error:
            raise state_error("write in", self._folder, error) from error
        fsync_folder(self._folder)
        return digest


def _nameless(folder: Path, content: Content) -> int:
    """Return the handle of a new file without a name that has this content. Raises StateError."""
    try:
        with tempfile.TemporaryFile(prefix=".", suffix=".tmp", dir=folder, buffering=0) as file:
            write_fully(file.fileno(), content)
            return os.dup(file.fileno())
    except OSError as error:
        raise state_error("write in", folder, error) from error


class Spooled:
    """Content in a file without a name: its space is freed when it is closed, or when the process ends in any way.

    The file is not durable, and nobody else can read it. Raises StateError.
    """

    def __init__(self, folder: Path, content: Content) -> None:
        self._folder = folder
        self.size = len(content)
        self._handle = _nameless(folder, content)
        self._closing = weakref.finalize(self, os.close, self._handle)

    def read(self, start: int, stop: int) -> bytes:
        """Return the bytes from ``start`` up to ``stop``."""
        if not self._closing.alive:
            raise ValueError("it is closed")
        try:
            content = os.pread(self._handle, stop - start, start)
        except OSError as error:
            raise state_error("read in", self._folder, error) from error
        if len(content) < stop - start:
            raise StateError(f"can't read in {self._folder}: a file ends before its content does")
        return content

    def close(self) -> None:
        """Free the space. This also happens when the object is deleted."""
        self._closing()


class SpoolFile:
    """Content that arrives part by part, in a file without a name, and is then mapped into memory.

    Its space is freed when nobody has this object or a view of its content any more, or when the process ends in any
    way. The file is not durable, and nobody else can read it. Raises StateError.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._handle = _nameless(folder, b"")
        weakref.finalize(self, os.close, self._handle)

    def write(self, part: bytes) -> None:
        """Append."""
        try:
            write_fully(self._handle, part)
        except OSError as error:
            raise state_error("write in", self._folder, error) from error

    def content(self) -> memoryview:
        """Return everything that was written, which must not be empty."""
        try:
            return memoryview(mmap.mmap(self._handle, 0, access=mmap.ACCESS_READ))
        except OSError as error:
            raise state_error("read in", self._folder, error) from error
