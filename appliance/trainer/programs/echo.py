"""Shows what a study's code prints, on this process's standard error."""

import contextlib
import math
import re
import sys
from typing import Protocol

from appliance.common.clock import Clock, system_clock
from appliance.common.text_sanitizing import escape_unprintable

REDRAW_INTERVAL_S = 10.0
"""A progress bar redraws its line many times a second. Only one state in this time becomes a line."""
_MAX_LINE_BYTES = 2**16
_LINE_END = re.compile(rb"(\r*\n|\r(?=[^\r\n]))")
_CONTROL_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Echo(Protocol):
    def write(self, chunk: bytes) -> None: ...

    def finish(self) -> None:
        """Show what is left, because the output has ended."""


class RawEcho:
    """Passes the output on unchanged."""

    def write(self, chunk: bytes) -> None:
        with contextlib.suppress(OSError, ValueError):  # standard error is closed
            sys.stderr.buffer.write(chunk)
            sys.stderr.buffer.flush()

    def finish(self) -> None:
        pass


class LineEcho:
    """Prints whole lines without control codes, so that several sites can share a terminal."""

    def __init__(self, label: str = "", clock: Clock = system_clock) -> None:
        """``label`` precedes each line, unless it is empty."""
        self._prefix = f"{label} | " if label else ""
        self._clock = clock
        self._unfinished = b""
        self._redrawn_at = -math.inf

    def write(self, chunk: bytes) -> None:
        *parts, self._unfinished = _LINE_END.split(self._unfinished + chunk)
        for line, ending in zip(parts[::2], parts[1::2], strict=True):
            if ending == b"\r":
                self._print_if_due(line)
            else:
                self._print(line)

        if len(self._unfinished) > _MAX_LINE_BYTES:
            self.finish()

    def finish(self) -> None:
        if self._unfinished:
            self._print(self._unfinished)
        self._unfinished = b""

    def _print_if_due(self, line: bytes) -> None:
        now = self._clock()
        if line.strip() and now >= self._redrawn_at + REDRAW_INTERVAL_S:
            self._redrawn_at = now
            self._print(line)

    def _print(self, line: bytes) -> None:
        text = line.decode(errors="replace").strip("\r").expandtabs()
        text = escape_unprintable(_CONTROL_SEQUENCE.sub("", text))
        with contextlib.suppress(OSError, ValueError):  # standard error is closed
            sys.stderr.write(f"{self._prefix}{text}\n")
            sys.stderr.flush()
