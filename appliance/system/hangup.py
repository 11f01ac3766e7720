"""Ends a process's work when the program that has asked for it is gone."""

import os
import select
import signal
import threading


def interrupt_on_hangup(descriptor: int) -> None:
    """Raise KeyboardInterrupt in the main thread once the other end of a pipe or a socket is closed."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores SIGINT
    threading.Thread(target=_await_hangup, args=(descriptor,), name="hangup", daemon=True).start()


def _await_hangup(descriptor: int) -> None:
    poller = select.poll()
    poller.register(descriptor, select.POLLHUP)
    poller.poll()
    os.kill(os.getpid(), signal.SIGINT)
