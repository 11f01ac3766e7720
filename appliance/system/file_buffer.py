"""Reads a file in slices. Unlike a memory map, this does not add the file to the process's resident memory."""

import contextlib
import mmap
import os
import weakref
from pathlib import Path

from appliance.common.errors import StateError
from appliance.common.zero_copy import EMPTY_VIEW
from appliance.system.files import state_errors


class FileBuffer:
    """A ``Buffer`` of an open file, which stays readable after it is deleted. Thread-safe. Raises StateError."""

    def __init__(self, fd: int, directory: Path) -> None:
        """Take ownership of ``fd``. ``directory`` is named in errors."""
        self._fd = fd
        self._directory = directory
        self._finalizer = weakref.finalize(self, os.close, fd)
        self.stat = os.fstat(fd)

    def __len__(self) -> int:
        return self.stat.st_size

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop, _ = part.indices(len(self))
        if not self._finalizer.alive:
            raise ValueError("read from a closed buffer")

        pieces = []
        with state_errors("read in", self._directory):
            while start < stop:  # Linux reads under 2 GiB at a time
                piece = os.pread(self._fd, stop - start, start)
                if not piece:
                    break
                pieces.append(piece)
                start += len(piece)

        if start < stop:
            is_deleted = os.fstat(self._fd).st_nlink == 0
            if is_deleted:
                raise ConnectionAbortedError("the data was discarded")  # while a peer was still pulling the file
            raise StateError(f"can't read in {self._directory}: unexpected end of a file")
        return b"".join(pieces)

    def view(self) -> memoryview:
        """Return the content as a memory map."""
        with state_errors("read in", self._directory):
            if len(self) == 0:  # an empty file can't be mapped
                return EMPTY_VIEW
            return memoryview(mmap.mmap(self._fd, length=0, access=mmap.ACCESS_READ))

    def discard(self) -> None:
        """Free an anonymous file's space at once. A cancelled task's traceback can keep the file open for long."""
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 0)

    def close(self) -> None:
        """Close the file. This also happens on garbage collection."""
        self._finalizer()
