"""Copies what a program prints to a log of bounded size in its workspace, and to an ``Echo``."""

import logging
import os
import threading
from pathlib import Path
from typing import IO

from appliance.system.files import open_without_link
from appliance.trainer.programs.echo import Echo

LOG_FILE = "program-output.log"
PREVIOUS_LOG_FILE = "program-output.1.log"
MAX_LOG_BYTES = 4 * 2**20
"""A log of this size replaces the previous log, and a new one begins."""
_CHUNK_BYTES = 2**16
_DRAIN_TIMEOUT_S = 2.0
"""A process that can't be killed may keep the pipe open."""

log = logging.getLogger(__name__)


class OutputLog:
    """Reads a pipe in a thread, until all of its writers have closed it.

    Attributes:
        pipe: the end for the program. The caller closes it once the program has started.
    """

    def __init__(self, workspace: Path, echo: Echo) -> None:
        self._path = workspace / LOG_FILE
        self._echo = echo
        self._has_warned = False

        reader, writer = os.pipe()
        self.pipe: IO[bytes] = os.fdopen(writer, "wb")
        self._thread = threading.Thread(target=self._copy, args=(reader,), name="program-output", daemon=True)
        self._thread.start()

    def drain(self) -> None:
        """Wait for the remaining output of a program that has ended."""
        self._thread.join(_DRAIN_TIMEOUT_S)

    def add_line(self, text: str) -> None:
        """Add a line of the trainer's own to the log."""
        self._append(f"\n{text}\n".encode())

    def _copy(self, reader: int) -> None:
        with os.fdopen(reader, "rb", buffering=0) as pipe:
            while chunk := pipe.read(_CHUNK_BYTES):
                self._append(chunk)
                self._echo.write(chunk)
        self._echo.finish()

    def _append(self, chunk: bytes) -> None:
        try:
            with open(self._path, "ab", opener=open_without_link) as file:
                file.write(chunk)
                size = file.tell()
            if size >= MAX_LOG_BYTES:
                self._path.replace(self._path.with_name(PREVIOUS_LOG_FILE))
        except OSError as error:  # the program would block if nothing read the pipe
            if not self._has_warned:
                log.warning("%s lacks some of the program's output: %s", self._path, error.strerror)
            self._has_warned = True
