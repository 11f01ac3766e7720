"""A process that runs a script's imports once, and then forks the script for each simulated site.

python -m appliance.trainer.programs.fork_server DESCRIPTOR MODULE[:NAME]...

Each message on that socket is a JSON value. The server first sends the names of its top-level modules. It then answers
a ``ForkRequest`` with a process ID, and a process ID with that process's exit status, or null while it runs.
"""

import atexit
import contextlib
import gc
import json
import os
import random
import signal
import socket
import sys
from collections.abc import Iterator
from typing import TypedDict

from appliance.trainer.programs import bootstrap

MAX_MESSAGE_BYTES = 2**17
_ALLOCATOR_VARIABLE = "JE_ARROW_MALLOC_CONF"


class ForkRequest(TypedDict):
    """A script to start. Its output and its channel accompany the message, as descriptors.

    Attributes:
        variables: the additions to the server's environment.
        channel: the number that the channel's descriptor must have.
    """

    arguments: list[str]
    directory: str
    variables: dict[str, str]
    channel: int


def _preload(imports: list[str]) -> None:
    """Run the imports. Exit if they leave anything that a fork would lose or share, such as a GPU's driver."""
    descriptors = os.listdir("/proc/self/fd")
    gc.disable()  # imports create many objects, but little garbage
    with _without_allocator_thread():
        for item in imports:
            module, *names = item.split(":")
            __import__(module, fromlist=names)
    gc.freeze()  # a collection in a fork would copy their pages
    gc.enable()

    # OpenBLAS ends its threads before a fork, and starts them again when it needs them.
    if not (trial := _fork()):
        os._exit(0)
    os.waitpid(trial, 0)
    has_threads = len(os.listdir("/proc/self/task")) > 1
    if has_threads or os.listdir("/proc/self/fd") != descriptors:
        os._exit(1)


@contextlib.contextmanager
def _without_allocator_thread() -> Iterator[None]:
    """Keep PyArrow, which pandas imports, from starting a thread."""
    if _ALLOCATOR_VARIABLE in os.environ:
        yield
        return

    os.environ[_ALLOCATOR_VARIABLE] = "background_thread:false"
    yield
    del os.environ[_ALLOCATOR_VARIABLE]


def _fork() -> int:
    state = random.getstate()  # a fork would replace the study's seed
    pid = os.fork()
    random.setstate(state)
    return pid


def _serve(connection: socket.socket) -> tuple[ForkRequest, list[int]]:
    """Answer requests, and exit when the connection ends. It returns only in a fork."""
    reply: object = sorted({name.partition(".")[0] for name in sys.modules})
    while True:
        connection.send(json.dumps(reply).encode())
        message, descriptors, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, maxfds=2)
        if not message:
            os._exit(0)

        request = json.loads(message)
        if isinstance(request, int):
            ended, status = os.waitpid(request, os.WNOHANG)
            reply = os.waitstatus_to_exitcode(status) if ended else None
            continue

        pid = _fork()
        os.setpgid(pid, 0)  # in both processes, because either may run first
        if not pid:
            return request, descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        reply = pid


def _become_program(request: ForkRequest, descriptors: list[int]) -> None:
    output, channel = descriptors
    os.dup2(output, sys.stdout.fileno())
    os.dup2(output, sys.stderr.fileno())
    os.close(output)
    if channel != request["channel"]:
        os.dup2(channel, request["channel"])
        os.close(channel)

    atexit.register(gc.unfreeze)  # otherwise an extension module may report its objects as leaked
    os.chdir(request["directory"])
    os.environ.update(request["variables"])
    sys.argv[1:] = request["arguments"]


def main() -> None:
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        _preload(sys.argv[2:])
        on_interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)  # from now on, the command ends the scripts
        request, descriptors = _serve(connection)

    signal.signal(signal.SIGINT, on_interrupt)
    _become_program(request, descriptors)
    bootstrap.main()


if __name__ == "__main__":
    main()
