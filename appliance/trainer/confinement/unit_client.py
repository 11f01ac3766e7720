"""The trainer's side of a systemd unit with a study's code, for a kernel without Landlock.

The trainer may not mount, so it asks ``p2pfl-launcher`` for a copy of its own unit in which the boundary is mounted.
"""

import contextlib
import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

import appliance
from appliance.common.errors import OperatorError
from appliance.system.file_identity import resolve
from appliance.system.socket_auth import peer_pid
from appliance.trainer.confinement import unit_messages
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer.confinement.launch_request import LaunchReply, LaunchRequest, list_entries
from appliance.trainer.confinement.view import resolve_view

TIMEOUT_S = 60.0
_QUERY_TIMEOUT_S = 10.0
_START_PROXY = (
    "import sys; sys.path.append(sys.argv.pop(1)); from appliance.trainer.confinement.unit_proxy import main; main()"
)
"""The proxy has the environment of the command, which may be meant for another Python."""


def has_launcher() -> bool:
    """Return whether this process belongs to the packaged trainer service, whose user owns the launcher's socket."""
    try:
        owner = os.stat(unit_messages.LAUNCHER_SOCKET).st_uid
    except OSError:
        return False
    return owner == os.geteuid() and "INVOCATION_ID" in os.environ


class Unit:
    """A unit that waits for its command. It ends when its proxy does, or after ``close`` if there is none."""

    def __init__(self, boundary: Boundary) -> None:
        """Raises OperatorError."""
        self._launcher = socket.socket(socket.AF_UNIX)
        self._proxy_end, unit_end = socket.socketpair()
        try:
            with unit_end:
                self.queries = self._start(boundary, unit_end)
        except (OSError, ValueError, OperatorError) as error:
            self.close()
            if isinstance(error, OperatorError):
                raise
            raise _start_error(error) from None

    def _start(self, boundary: Boundary, unit_end: socket.socket) -> socket.socket:
        request = _create_request(boundary)
        with socket.create_server(f"\0{request.address}", family=socket.AF_UNIX) as server:
            self._launcher.settimeout(TIMEOUT_S)
            self._launcher.connect(unit_messages.LAUNCHER_SOCKET)
            with (boundary.trainer_dir / unit_messages.PROOF_FILE).open("ab") as proof:
                unit_messages.send(self._launcher, msgspec.to_builtins(request), [proof.fileno()])
            message, _ = unit_messages.receive(self._launcher)
            reply = msgspec.convert(message, LaunchReply)
            if reply.error:
                raise _start_error(reply.error)
            connection = _accept(server, reply.pid)

        unit_messages.send(connection, reply.mounted, [unit_end.fileno()])
        is_confined, _ = unit_messages.receive(connection)
        if not is_confined:
            connection.close()
            raise _start_error("its mounts were not applied")
        return connection

    @property
    def descriptors(self) -> tuple[int, int]:
        """What the proxy must inherit."""
        return self._proxy_end.fileno(), self._launcher.fileno()

    def proxy_command(self, command: Sequence[str], *, signals_group: bool) -> list[str]:
        """Return the command that runs ``command`` in the unit. Signals reach its process, or its process group."""
        target = "group" if signals_group else "process"
        product = str(Path(appliance.__file__).parents[1])
        return [sys.executable, "-I", "-S", "-c", _START_PROXY, product, *map(str, self.descriptors), target, *command]

    def close(self) -> None:
        self._proxy_end.close()
        self._launcher.close()


class UnitProcess(subprocess.Popen[bytes]):
    """The proxy of a process in a unit."""

    def __init__(self, unit: Unit, command: Sequence[str], **options: Any) -> None:
        self._queries = unit.queries
        self._queries.settimeout(_QUERY_TIMEOUT_S)
        inherited = [*options.pop("pass_fds", ()), *unit.descriptors]
        with contextlib.closing(unit):
            super().__init__(unit.proxy_command(command, signals_group=True), pass_fds=inherited, **options)

    def find_writable_files(self) -> set[str]:
        """Return the real paths that the descendants have open for writing."""
        return msgspec.convert(self._ask("writable-files") or [], set[str])

    def dump_stacks(self) -> None:
        """Make the descendants write the stacks of their threads to the standard error."""
        self._ask("stacks")

    def _ask(self, question: str) -> object:
        """Return None once the unit has ended, or has failed to answer."""
        try:
            unit_messages.send(self._queries, question)
            answer, _ = unit_messages.receive(self._queries)
        except (OSError, ValueError):
            self._queries.close()  # a late answer would be taken for the next one
            return None
        return answer

    def wait(self, timeout: float | None = None) -> int:
        status = super().wait(timeout)
        self._queries.close()
        return status


def _create_request(boundary: Boundary) -> LaunchRequest:
    entries = list_entries(resolve_view(boundary))
    own = set(map(resolve, boundary.own_directories))  # the trainer removes some of them once they are unneeded
    watched = [entry.path for entry in entries if Path(entry.path) not in own]
    existing = [entry for entry in entries if os.path.exists(entry.path)]
    return LaunchRequest(address=secrets.token_hex(16), entries=existing, watched=watched)


def _accept(server: socket.socket, pid: int) -> socket.socket:
    """Return the connection of one process. Other studies' code can reach the socket too."""
    server.settimeout(TIMEOUT_S)
    while True:
        connection, _ = server.accept()
        if peer_pid(connection) == pid:
            connection.settimeout(TIMEOUT_S)
            return connection
        connection.close()


def _start_error(reason: object) -> OperatorError:
    return OperatorError(
        f"systemd has not started the unit that confines the study's code ({reason})",
        remedy="see its log",
        command=["journalctl", "-u", "p2pfl-launcher@*", "-u", "p2pfl-job-*"],
    )
