"""Wraps standard output so that a write error produces a one-line error message instead of a traceback."""

import io
import os
import signal
import sys
from typing import Any

import click


class BrokenPipeExit(SystemExit):
    """The reader of standard output has closed the pipe."""


class _CheckedStdout(io.RawIOBase):
    """Raw standard output. A failed write aborts the command, and all later writes are discarded."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._failed = False

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, content: Any, /) -> int:
        if self._failed:
            return len(content)
        try:
            return os.write(self._descriptor, content)
        except BrokenPipeError:
            self._failed = True
            # Exit silently, like other Unix tools, when a reader such as ``head`` closes the pipe.
            raise BrokenPipeExit(128 + signal.SIGPIPE) from None
        except OSError as error:
            self._failed = True
            raise click.ClickException(f"cannot write to standard output ({error.strerror})") from None


def install_checked_stdout() -> None:
    """Route standard output through ``_CheckedStdout``, unless a test or a host program has replaced it."""
    out = sys.stdout
    if not isinstance(out, io.TextIOWrapper) or out is not sys.__stdout__:
        return

    out.flush()
    checked = _CheckedStdout(out.fileno())
    sys.stdout = io.TextIOWrapper(
        io.BufferedWriter(checked),
        encoding=out.encoding,
        errors="backslashreplace",  # escape characters that the encoding lacks instead of failing
        line_buffering=out.line_buffering or out.write_through,
    )
