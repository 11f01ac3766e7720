"""Keeps the process of ``model predict`` between the calls of ``Node``, because importing PyTorch takes seconds.

Each call runs the whole command, so it reads the configuration, asks the node and chooses its sandbox again.
"""

import atexit
import contextlib
import multiprocessing
import os
import re
import subprocess
import weakref
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

import msgspec

COMMAND = ("model", "serve-predictions")
_STOP_TIMEOUT_S = 10.0
_CREDENTIALS = re.compile(rb"^(?:Pid|Uid|Gid|Groups|Umask):.*", re.MULTILINE)


class Call(msgspec.Struct, frozen=True):
    """The node's configuration file, and the arguments and standard input of ``model predict``."""

    config: bytes
    words: list[bytes]
    stdin: bytes


class Outcome(msgspec.Struct, frozen=True):
    """A command's exit status and output."""

    status: int
    stdout: bytes = b""
    stderr: bytes = b""


_connections: weakref.WeakSet[Connection] = weakref.WeakSet()


def _close_connections() -> None:
    """A fork that held them open would hide this program's end from the processes."""
    for connection in list(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_connections)


class _Process:
    """A process that runs one call at a time. ``inherited`` is what it has taken from this process."""

    def __init__(self, program: Sequence[str], inherited: object) -> None:
        self.inherited = inherited
        self._connection, other_end = multiprocessing.Pipe()
        _connections.add(self._connection)
        with other_end:
            # In its own session, it survives a notebook's interrupt of another cell.
            self._process = subprocess.Popen(  # noqa: S603 - this product's own command, without a shell
                [*program, *COMMAND], stdin=other_end.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
            )

    def offer(self, request: bytes) -> bool:
        """Send a call, and return whether the process has accepted it. It ends when it has been idle for long."""
        try:
            self._connection.send_bytes(request)
            self._connection.recv_bytes()
        except (EOFError, ConnectionError):
            return False
        return True

    def await_outcome(self) -> Outcome:
        try:
            reply = self._connection.recv_bytes()
        except (EOFError, OSError):
            return Outcome(status=self._process.wait() or 1)
        return msgspec.msgpack.decode(reply, type=Outcome)

    def stop(self) -> None:
        """Close the connection, on which the command removes its unfinished file and ends."""
        self._connection.close()
        try:
            self._process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


_idle: list[_Process] = []


def run_prediction(program: Sequence[str], config: Path, words: Sequence[str], content: bytes) -> Outcome:
    """Run ``model predict`` with these arguments. Calls from several threads get a process each."""
    call = Call(config=os.fsencode(config), words=list(map(os.fsencode, words)), stdin=content)
    request = msgspec.msgpack.encode(call)
    inherited = _find_inherited(program)

    for process in _take_idle():
        with _interrupting(process):
            if process.inherited == inherited and process.offer(request):
                return _finish(process)
        process.stop()

    process = _Process(program, inherited)
    with _interrupting(process):
        process.offer(request)
        return _finish(process)


@atexit.register
def stop_idle_processes() -> None:
    for process in _take_idle():
        process.stop()


def _find_inherited(program: Sequence[str]) -> object:
    """Return what a new process would inherit. A kept process is used only while that stays the same."""
    credentials = _CREDENTIALS.findall(Path("/proc/self/status").read_bytes())
    directory = Path("/proc/self/cwd")
    return program, credentials, directory.readlink(), directory.stat().st_ino, dict(os.environ)


def _take_idle() -> Iterator[_Process]:
    with contextlib.suppress(IndexError):
        while True:
            yield _idle.pop()


@contextlib.contextmanager
def _interrupting(process: _Process) -> Iterator[None]:
    try:
        yield
    except BaseException:
        process.stop()
        raise


def _finish(process: _Process) -> Outcome:
    outcome = process.await_outcome()
    _idle.append(process)
    return outcome
