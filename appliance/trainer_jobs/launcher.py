"""``p2pfl-launcher``: starts a unit for a study's code when the trainer asks, on a kernel without Landlock.

systemd runs it as root for each connection, which is its standard input. The unit has the trainer's user and sandbox,
and the request can only hide paths from it. The launcher learns no command, and opens no data.
"""

import contextlib
import fcntl
import os
import pwd
import select
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError
from appliance.system.effective_user import acting_as
from appliance.system.files import TRAINER_SERVICE_DIR
from appliance.system.hidden_paths import TEMPORARY_DIRECTORIES
from appliance.system.socket_auth import peer_pid
from appliance.trainer.confinement import unit_messages
from appliance.trainer.confinement.launch_request import LaunchReply, LaunchRequest
from appliance.trainer_jobs import unit_file
from appliance.trainer_jobs.service_user import TRAINER_USER, find_service_user
from appliance.trainer_jobs.view_mounts import ViewMounts

REQUEST_TIMEOUT_S = 10.0
WATCH_INTERVAL_S = 0.05
_OVERRIDES = """
[Unit]
Description=p2pfl-trainer, for a study's code
# The private /tmp and the loopback are the trainer's.
JoinsNamespaceOf={trainer}
# At shutdown, the trainer stops first, and so lets the code save a checkpoint.
Before={trainer}

[Service]
ExecStart=/usr/libexec/p2pfl-trainer --confined {address} {digest}
"""


def main() -> None:
    connection = socket.socket(fileno=sys.stdin.fileno())
    connection.settimeout(REQUEST_TIMEOUT_S)
    try:
        _serve(connection, receive_request(connection, TRAINER_SERVICE_DIR))
    except (OperatorError, OSError, ValueError) as error:
        with contextlib.suppress(OSError):
            unit_messages.send(connection, msgspec.to_builtins(LaunchReply(error=str(error))))
        sys.exit(str(error))


def receive_request(connection: socket.socket, trainer_dir: Path) -> LaunchRequest:
    """Return a valid request of the trainer's own code. Raises OperatorError, OSError and ValueError."""
    message, descriptors = unit_messages.receive(connection)
    try:
        is_trainer = len(descriptors) == 1 and _is_proof(descriptors[0], trainer_dir)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
    if not is_trainer:
        raise OperatorError("only the trainer may ask for a unit")

    request = msgspec.convert(message, LaunchRequest)
    for entry in request.entries:
        path = Path(entry.path)
        is_private = any(map(path.is_relative_to, TEMPORARY_DIRECTORIES))  # root has other files there
        if ".." in path.parts or path.anchor != "/" or is_private:
            raise OperatorError(f"{entry.path!r} can't be mounted")
    return request


def _is_proof(descriptor: int, trainer_dir: Path) -> bool:
    is_writable = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
    return is_writable and os.path.samestat(os.fstat(descriptor), (trainer_dir / unit_messages.PROOF_FILE).lstat())


def _serve(connection: socket.socket, request: LaunchRequest) -> None:
    """Run the unit until the trainer closes the connection, or a watched path is replaced."""
    trainer_root = f"/proc/{peer_pid(connection)}/root"
    watched = [trainer_root + path for path in request.watched]
    inodes = _read_inodes(watched)

    unit = unit_file.TransientUnit()
    with unit.cleaning_up():
        unit.copies.mkdir(mode=0o700)
        mounts = ViewMounts(request.entries, unit.copies / "hidden")
        user = find_service_user(TRAINER_USER)
        files = {str(target): _find_source(source, target, user) for target, source in mounts.sources.items()}
        overrides = _OVERRIDES.format(
            trainer=unit_file.PACKAGED_UNIT.name, address=request.address, digest=unit_messages.digest_mounts(files)
        )
        unit.start(overrides + unit.own_group_settings(user) + mounts.settings)
        reply = LaunchReply(pid=unit.read_main_pid(), mounted=list(files))
        unit_messages.send(connection, msgspec.to_builtins(reply))

        while _read_inodes(watched) == inodes:
            is_closed, _, _ = select.select([connection], [], [], WATCH_INTERVAL_S)
            if is_closed:
                return
        connection.shutdown(socket.SHUT_WR)  # tells the proxy that the code has not failed
        with contextlib.suppress(OperatorError):  # it has just ended
            unit.kill()


def _find_source(source: Path, target: Path, user: pwd.struct_passwd) -> os.stat_result:
    """Return the file to mount. Unless it is root's empty one, the trainer must reach it without a symbolic link."""
    if source != target:
        return source.stat()

    with acting_as(user):
        descriptor = os.open(source, os.O_PATH)
    try:
        if os.readlink(f"/proc/self/fd/{descriptor}") != str(source):
            raise OperatorError(f"{source} leads through a symbolic link")
        return os.fstat(descriptor)
    finally:
        os.close(descriptor)


def _read_inodes(paths: Sequence[str]) -> list[int]:
    """Return 0 for a missing path."""
    inodes = []
    for path in paths:
        try:
            inodes.append(os.lstat(path).st_ino)
        except OSError:
            inodes.append(0)
    return inodes
