"""Tracks files that have been written and not yet closed, by any user of this machine (inotify(7))."""

import contextlib
import ctypes
import fcntl
import logging
import os
import struct
from collections.abc import Iterator

import msgspec

_IN_MODIFY = 0x2
_IN_CLOSE_WRITE = 0x8
_IN_MOVE = 0xC0
_IN_DELETE = 0x200
_IN_Q_OVERFLOW = 0x4000
_IN_EXCL_UNLINK = 0x4000000
_MASK = _IN_MODIFY | _IN_CLOSE_WRITE | _IN_MOVE | _IN_DELETE | _IN_EXCL_UNLINK
_MFD_CLOEXEC = 0x1
_EVENT = struct.Struct("iIII")
_MAX_FILES = 1000
_BUFFER_BYTES = 2**20

_File = tuple[int, bytes]
"""The watch descriptor of a directory, and a name in it."""

_decoder = msgspec.msgpack.Decoder(list[_File])
_libc = ctypes.CDLL(None, use_errno=True)

log = logging.getLogger(__name__)


class WriteMonitor:
    """Forked processes share the events and the state, so a new process knows the writes from before its start."""

    def __init__(self) -> None:
        self._events: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        # A Python that was built for an older C library lacks os.memfd_create.
        self._state: int = _libc.memfd_create(b"unclosed-files", _MFD_CLOEXEC)
        self._unwatched: set[str] = set()

    def watch(self, directory: str) -> int:
        """Follow the later writes in a directory. Return its watch descriptor, which is negative after an error."""
        descriptor: int = _libc.inotify_add_watch(self._events, os.fsencode(directory), _MASK)
        if descriptor < 0 and directory not in self._unwatched and os.path.isdir(directory):
            self._unwatched.add(directory)
            log.warning(
                "can't watch %s for unfinished exports (inotify: %s); export under another name, and then rename",
                directory,
                os.strerror(ctypes.get_errno()),
            )
        return descriptor

    def find_unclosed(self, paths: list[str]) -> str | None:
        """Return one of the files whose writer has not closed it. Their directories are watched from then on."""
        unclosed = self.update()
        for path in paths:
            directory, name = os.path.split(os.path.realpath(path))
            if (self.watch(directory), os.fsencode(name)) in unclosed:
                return path
        return None

    def update(self) -> list[_File]:
        """Apply the queued events, and return the unclosed files. Call it regularly, because the queue is bounded."""
        fcntl.lockf(self._state, fcntl.LOCK_EX)
        try:
            files: dict[_File, None] = {}
            with contextlib.suppress(msgspec.DecodeError):  # it is empty at first
                files = dict.fromkeys(_decoder.decode(os.pread(self._state, _BUFFER_BYTES, 0)))
            os.ftruncate(self._state, 0)  # if this process is killed, no file may stay open for ever

            for file, mask in self._read_events():
                if mask & _IN_Q_OVERFLOW:
                    files.clear()
                elif mask & _IN_MODIFY:
                    files[file] = None
                else:
                    files.pop(file, None)

            unclosed = list(files)[-_MAX_FILES:]
            os.pwrite(self._state, msgspec.msgpack.encode(unclosed), 0)
            return unclosed
        finally:
            fcntl.lockf(self._state, fcntl.LOCK_UN)

    def _read_events(self) -> Iterator[tuple[_File, int]]:
        try:
            content = os.read(self._events, _BUFFER_BYTES)
        except OSError:  # there are none, or inotify is unavailable
            return

        end = 0
        while end < len(content):
            descriptor, mask, _, length = _EVENT.unpack_from(content, end)
            start = end + _EVENT.size
            end = start + length
            yield (descriptor, content[start:end].rstrip(b"\0")), mask
