"""The main process of a unit that the launcher has started: it runs one command of the trainer, and watches it.

/usr/libexec/p2pfl-trainer --confined ADDRESS DIGEST
"""

import contextlib
import fcntl
import os
import select
import signal
import socket
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

from appliance.system.sandbox import has_sandbox
from appliance.trainer.confinement import unit_messages
from appliance.trainer.programs.descendants import (
    KILL_ALL_SIGNAL,
    become_subreaper,
    exit_with_parent,
    find_descendants,
    kill_descendants,
)
from appliance.trainer.programs.stacks import dump_stacks
from appliance.trainer.programs.write_log import find_writable_files

_STDERR = 2
_CANNOT_EXECUTE = 127


def main(address: str, digest: str) -> None:
    trainer = socket.socket(socket.AF_UNIX)
    trainer.connect(f"\0{address}")
    paths, (proxy_fd,) = unit_messages.receive(trainer)
    is_confined = _has_mounts(paths, digest)
    unit_messages.send(trainer, is_confined)
    if not is_confined:
        sys.exit("systemd has not applied this unit's mounts")

    proxy = socket.socket(fileno=proxy_fd)
    request, descriptors = unit_messages.receive(proxy)
    by_number = dict(zip(request["descriptors"], descriptors, strict=True))
    become_subreaper()
    watcher = _Watcher(trainer, proxy, by_number[_STDERR], signals_group=request["signals_group"])
    parent = os.getpid()
    child = os.fork()
    if not child:
        exit_with_parent(parent)
        _execute(request, by_number)

    status = watcher.wait(child)
    kill_descendants()
    with contextlib.suppress(OSError):
        unit_messages.send(proxy, status)


def _has_mounts(paths: Sequence[str], digest: str) -> bool:
    """Return whether each path has the file that the launcher chose. systemd 239 may skip all mounts in silence."""
    try:
        files = {path: os.stat(path) for path in paths}
    except OSError:
        return False
    return has_sandbox() and unit_messages.digest_mounts(files) == digest


def _execute(request: dict[str, Any], descriptors: dict[int, int]) -> NoReturn:
    """Execute the command, with each descriptor under the number that it has in the trainer."""
    try:
        os.setpgid(0, 0)
        become_subreaper()
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, 0, request["niceness"])

        first_free = max(descriptors) + 1
        moved = {number: fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, first_free) for number, fd in descriptors.items()}
        for number, descriptor in moved.items():
            os.dup2(descriptor, number)

        os.chdir(request["directory"])
        command = request["command"]
        os.execvpe(command[0], command, request["environment"])  # noqa: S606 - approved code
    except OSError as error:
        os.write(_STDERR, f"{error}\n".encode())
    finally:
        os._exit(_CANNOT_EXECUTE)


class _Watcher:
    """Passes on the proxy's signals, and answers the trainer, which can't inspect processes of another group."""

    def __init__(self, trainer: socket.socket, proxy: socket.socket, output: int, *, signals_group: bool) -> None:
        self._trainer = trainer
        self._proxy = proxy
        self._output = output
        self._signals_group = signals_group
        self._wakeup, self._wakeup_sender = socket.socketpair()
        self._wakeup_sender.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_sender.fileno())
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def wait(self, child: int) -> int:
        """Return the child's exit status, or that of SIGKILL once the proxy has ended."""
        sockets = [self._wakeup, self._proxy, self._trainer]
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == child:
                return os.waitstatus_to_exitcode(status)
            if pid:  # an orphan
                continue

            readable, _, _ = select.select(sockets, [], [])
            if self._wakeup in readable:
                self._wakeup.recv(4096)
            if self._proxy in readable and not self._forward_signal(child):
                return -signal.SIGKILL
            if self._trainer in readable and not self._answer(child):
                sockets.remove(self._trainer)

    def _forward_signal(self, child: int) -> bool:
        """Return False if the proxy has ended."""
        received = self._proxy.recv(1)
        if not received:
            return False

        signum = received[0]
        with contextlib.suppress(ProcessLookupError):
            if self._signals_group and signum != KILL_ALL_SIGNAL:
                os.killpg(child, signum)
            else:
                os.kill(child, signum)
        return True

    def _answer(self, child: int) -> bool:
        """Return False if the trainer has closed its connection."""
        try:
            question, _ = unit_messages.receive(self._trainer)
            pids = find_descendants(root=child)
            answer: object = None
            if question == "writable-files":
                answer = sorted(find_writable_files(pids))
            else:
                dump_stacks(pids, self._write_line)
            unit_messages.send(self._trainer, answer)
        except OSError:
            return False
        return True

    def _write_line(self, text: str) -> None:
        os.write(self._output, f"\n{text}\n".encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
