"""Copies what a program prints to a log of bounded size in its workspace."""

import contextlib
import logging
import os
import sys
import threading
from pathlib import Path
from typing import IO

LOG_FILE = "program-output.log"
PREVIOUS_LOG_FILE = "program-output.1.log"
MAX_LOG_BYTES = 4 * 2**20
"""A log of this size replaces the previous log, and a new one begins."""
_CHUNK_BYTES = 2**16
_TAIL_BYTES = 2**14
_TAIL_LINES = 80
_DRAIN_TIMEOUT_S = 2.0
"""A process that can't be killed may keep the pipe open."""

log = logging.getLogger(__name__)


class OutputLog:
    """Reads a pipe in a thread, until all of its writers have closed it.

    Attributes:
        pipe: the end for the program. The caller closes it once the program has started.
    """

    def __init__(self, workspace: Path, *, echoes: bool) -> None:
        """``echoes``: whether the output also goes to this process's standard error."""
        self._path = workspace / LOG_FILE
        self._echoes = echoes
        self._tail = b""
        self._has_warned = False

        reader, writer = os.pipe()
        self.pipe: IO[bytes] = os.fdopen(writer, "wb")
        self._thread = threading.Thread(target=self._copy, args=(reader,), name="program-output", daemon=True)
        self._thread.start()

    def drain(self) -> None:
        """Wait for the remaining output of a program that has ended."""
        self._thread.join(_DRAIN_TIMEOUT_S)

    def tail(self) -> str:
        """Return the last lines of this run. They may quote the site's data."""
        lines = self._tail.decode(errors="replace").expandtabs().splitlines()
        return "\n".join(lines[-_TAIL_LINES:])

    def _copy(self, reader: int) -> None:
        with os.fdopen(reader, "rb", buffering=0) as pipe:
            while chunk := pipe.read(_CHUNK_BYTES):
                self._tail = (self._tail + chunk)[-_TAIL_BYTES:]
                self._append(chunk)
                if self._echoes:
                    _echo(chunk)

    def _append(self, chunk: bytes) -> None:
        try:
            with self._path.open("ab") as file:
                file.write(chunk)
                size = file.tell()
            if size >= MAX_LOG_BYTES:
                self._path.replace(self._path.with_name(PREVIOUS_LOG_FILE))
        except OSError as error:  # the program would block if nothing read the pipe
            if not self._has_warned:
                log.warning("%s lacks some of the program's output: %s", self._path, error.strerror)
            self._has_warned = True


def _echo(chunk: bytes) -> None:
    with contextlib.suppress(OSError, ValueError):  # standard error is closed
        sys.stderr.buffer.write(chunk)
        sys.stderr.buffer.flush()
