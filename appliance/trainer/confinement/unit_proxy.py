"""Stands in for a process that runs in another systemd unit: it passes on signals, and exits as that process does.

Its arguments are: UNIT_FD LAUNCHER_FD group|process COMMAND...

The process gets this one's environment, working directory and descriptors. It needs only the standard library.
"""

import contextlib
import os
import select
import signal
import socket
import sys
from typing import NoReturn

from appliance.trainer.confinement import unit_messages
from appliance.trainer.programs.descendants import KILL_ALL_SIGNAL, exit_with_status

_FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, KILL_ALL_SIGNAL)


def main() -> NoReturn:
    _, unit_fd, launcher_fd, signal_target, *command = sys.argv
    unit = socket.socket(fileno=int(unit_fd))
    launcher = socket.socket(fileno=int(launcher_fd))
    for connection in (unit, launcher):
        connection.set_inheritable(False)
        connection.setblocking(True)

    descriptors = _find_inherited()
    request = {
        "command": command,
        "environment": dict(os.environ),
        "directory": os.getcwd(),
        "descriptors": descriptors,
        "niceness": os.nice(0),
        "signals_group": signal_target == "group",
    }
    unit_messages.send(unit, request, descriptors)

    def forward(signum: int, _: object) -> None:
        with contextlib.suppress(OSError):
            unit.send(bytes([signum]))

    for signum in _FORWARDED_SIGNALS:
        signal.signal(signum, forward)
    exit_with_status(_wait(unit, launcher))


def _find_inherited() -> list[int]:
    descriptors = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # the listing's own descriptor
            if os.get_inheritable(descriptor):
                descriptors.append(descriptor)
    return descriptors


def _wait(unit: socket.socket, launcher: socket.socket) -> int:
    """Return the process's exit status, which is negative for a signal."""
    with contextlib.suppress(OSError):
        status, _ = unit_messages.receive(unit)
        return int(status)

    is_ended_by_launcher, _, _ = select.select([launcher], [], [], 0)
    if not is_ended_by_launcher:
        return -signal.SIGKILL
    sys.stderr.write("The study's code was ended, because a dataset was replaced and must be mounted again.\n")
    return -signal.SIGTERM
