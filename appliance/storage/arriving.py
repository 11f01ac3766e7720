"""A model that arrives part by part. Its file gets its name once it is complete."""

import contextlib
import hashlib
import mmap
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

from appliance.storage.files import fsync_folder, state_error, write_fully
from appliance.words.ids import Digest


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
