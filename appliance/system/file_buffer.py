"""Reads a file in slices. Unlike a memory map, this does not add the file to the process's resident memory."""

import _thread
import contextlib
import mmap
import os
import weakref
from collections.abc import Callable
from pathlib import Path

from appliance.common.errors import StateError
from appliance.common.zero_copy import EMPTY_VIEW
from appliance.system.files import state_error, state_errors

_LARGE_FILE_BYTES = 64 * 2**20


def close_file(fd: int) -> None:
    """Close a descriptor without waiting while the kernel frees a large deleted file. The event loop may call this."""
    _free(os.close, fd)


def _truncate_and_close(fd: int) -> None:
    with contextlib.suppress(OSError):
        os.ftruncate(fd, 0)
    os.close(fd)


def _free(action: Callable[[int], None], fd: int) -> None:
    stat = os.fstat(fd)
    if stat.st_nlink == 0 and stat.st_size >= _LARGE_FILE_BYTES:
        with contextlib.suppress(RuntimeError):  # no thread can start, as at the interpreter's end
            _thread.start_new_thread(action, (fd,))  # ``threading`` takes locks, which a finalizer must not
            return
    action(fd)


class FileBuffer:
    """A ``Buffer`` of an open file, which stays readable after it is deleted. Thread-safe. Raises StateError."""

    def __init__(self, fd: int, directory: Path) -> None:
        """Take ownership of ``fd``. ``directory`` is named in errors."""
        self._fd = fd
        self._directory = directory
        self._finalizer = weakref.finalize(self, close_file, fd)
        self.stat = os.fstat(fd)

    def __len__(self) -> int:
        return self.stat.st_size

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop, _ = part.indices(len(self))
        if not self._finalizer.alive:
            raise ValueError("read from a closed buffer")

        pieces = []
        try:  # ``state_errors`` would slow down the thousands of reads of a round
            while start < stop:  # Linux reads under 2 GiB at a time
                piece = os.pread(self._fd, stop - start, start)
                if not piece:
                    break
                pieces.append(piece)
                start += len(piece)
        except OSError as error:
            raise state_error("read in", self._directory, error) from error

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
            _free(_truncate_and_close, os.dup(self._fd))

    def close(self) -> None:
        """Close the file. This also happens on garbage collection."""
        self._finalizer()
