"""Temporary files for content that is too large for memory: incoming models and anonymous spool files."""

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

from appliance.common.errors import StateError
from appliance.common.ids import Digest
from appliance.common.zero_copy import BytesLike
from appliance.storage.files import fsync_directory, state_error, write_fully


class IncomingFile:
    """A temporary file for a model received in chunks. It is deleted on exit unless ``commit`` was called.

    Its methods block, and raise StateError.
    """

    def __init__(self, directory: Path, digest_to_path: Callable[[Digest], Path]) -> None:
        """``digest_to_path`` returns the final path for a digest, which must be in the same directory."""
        self._directory = directory
        self._digest_to_path = digest_to_path
        self._digest = hashlib.sha256()
        try:
            self._fd, self._temporary = tempfile.mkstemp(prefix=".arriving.", suffix=".tmp", dir=directory)
        except OSError as error:
            raise state_error("write in", directory, error) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.close(self._fd)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._temporary)

    def write(self, chunk: bytes) -> None:
        """Append a chunk."""
        self._digest.update(chunk)
        try:
            write_fully(self._fd, chunk)
        except OSError as error:
            raise state_error("write in", self._directory, error) from error

    def content(self) -> memoryview:
        """Return a memory-mapped view of everything written so far."""
        if not os.fstat(self._fd).st_size:
            return memoryview(b"")
        return memoryview(mmap.mmap(self._fd, 0, access=mmap.ACCESS_READ))

    def commit(self) -> Digest:
        """Make the file durable under the name of its digest, and return the digest."""
        digest = f"sha256:{self._digest.hexdigest()}"
        try:
            os.fsync(self._fd)
            os.replace(self._temporary, self._digest_to_path(digest))
        except OSError as error:
            raise state_error("write in", self._directory, error) from error
        fsync_directory(self._directory)
        return digest


def _create_anonymous_file(directory: Path, content: BytesLike) -> int:
    """Write ``content`` to a new anonymous file and return its descriptor. Raises StateError."""
    try:
        with tempfile.TemporaryFile(prefix=".", suffix=".tmp", dir=directory, buffering=0) as file:
            write_fully(file.fileno(), content)
            return os.dup(file.fileno())
    except OSError as error:
        raise state_error("write in", directory, error) from error


class SpooledBuffer:
    """A read-only buffer in an anonymous file. Its space is freed on close, or when the process exits or crashes.

    The file is private and not durable. Raises StateError.
    """

    def __init__(self, directory: Path, content: BytesLike) -> None:
        self._directory = directory
        self.size = len(content)
        self._fd = _create_anonymous_file(directory, content)
        self._finalizer = weakref.finalize(self, os.close, self._fd)

    def read(self, start: int, stop: int) -> bytes:
        """Return the bytes from ``start`` up to ``stop``."""
        if not self._finalizer.alive:
            raise ValueError("read from a closed buffer")
        try:
            content = os.pread(self._fd, stop - start, start)
        except OSError as error:
            raise state_error("read in", self._directory, error) from error
        if len(content) < stop - start:
            raise StateError(f"can't read in {self._directory}: unexpected end of a temporary file")
        return content

    def close(self) -> None:
        """Free the space. This also happens on garbage collection."""
        self._finalizer()


class SpoolFile:
    """An anonymous file that is written in chunks and then memory-mapped.

    Its space is freed once this object and all views of its content are unreferenced, or when the process exits or
    crashes. The file is private and not durable. Raises StateError.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._fd = _create_anonymous_file(directory, b"")
        weakref.finalize(self, os.close, self._fd)

    def write(self, chunk: bytes) -> None:
        """Append a chunk."""
        try:
            write_fully(self._fd, chunk)
        except OSError as error:
            raise state_error("write in", self._directory, error) from error

    def content(self) -> memoryview:
        """Return a memory-mapped view of the content, which must not be empty."""
        try:
            return memoryview(mmap.mmap(self._fd, 0, access=mmap.ACCESS_READ))
        except OSError as error:
            raise state_error("read in", self._directory, error) from error
