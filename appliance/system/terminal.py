"""The terminal of a command, which a study's code can share for a debugger."""

import contextlib
import os
import signal
import termios
from collections.abc import Iterator

STDIN = 0
STDERR = 2


def is_interactive() -> bool:
    """Return whether this process is in the foreground of a terminal that is its standard input and error."""
    try:
        return os.tcgetpgrp(STDIN) == os.getpgrp() and os.isatty(STDERR)
    except OSError:
        return False


@contextlib.contextmanager
def lending_terminal() -> Iterator[None]:
    """Let a child in another session use the terminal. Call it in the main thread, if ``is_interactive``.

    Ctrl-Z is ignored, because the child would keep running, and read what the user types to the shell.
    """
    settings = termios.tcgetattr(STDIN)
    previous_handler = signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGTSTP, previous_handler)
        with contextlib.suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(STDIN, termios.TCSANOW, settings)  # a debugger that is killed leaves the echo off
