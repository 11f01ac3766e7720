"""Standard output of all commands. If it can't be written, the command fails with a sentence, not a stack trace."""

import io
import os
import signal
import sys
from typing import Any

import click


class _Answer(io.RawIOBase):
    """Standard output. A failed write ends the command, and drops everything that the command still writes."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._is_lost = False

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, content: Any, /) -> int:
        if self._is_lost:
            return len(content)
        try:
            return os.write(self._descriptor, content)
        except BrokenPipeError:
            self._is_lost = True
            # Without a message, as in other programs: ``head`` has read enough.
            raise SystemExit(128 + signal.SIGPIPE) from None
        except OSError as error:
            self._is_lost = True
            raise click.ClickException(f"the answer can't be written ({error.strerror})") from None


def check_what_is_written() -> None:
    """Send this process's standard output through ``_Answer``, unless a test or another program has replaced it."""
    out = sys.stdout
    if not isinstance(out, io.TextIOWrapper) or out is not sys.__stdout__:
        return
    out.flush()
    sys.stdout = io.TextIOWrapper(
        io.BufferedWriter(_Answer(out.fileno())),
        encoding=out.encoding,
        errors="backslashreplace",  # if the encoding lacks a letter, the rest is still shown
        line_buffering=out.line_buffering or out.write_through,
    )
