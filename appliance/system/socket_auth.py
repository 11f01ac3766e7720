"""Access control for the operator API.

Access is granted by file permissions on the Unix socket in the state directory: to root and the service's group.
"""

import contextlib
import grp
import pwd
import socket
import stat
import struct
from pathlib import Path

SOCKET_NAME = "operator.sock"


def permission_hint(folder: Path) -> str:
    """Return advice for a user who lacks permission to access this directory."""
    with contextlib.suppress(OSError, KeyError):
        info = folder.stat()
        if info.st_gid != 0 and info.st_mode & stat.S_IXGRP:
            return f"run it with sudo, or join the group {grp.getgrgid(info.st_gid).gr_name} and log in again"
    return "run it with sudo"


def peer_user(connection: socket.socket) -> str:
    """Identify the peer of a Unix socket by its kernel-verified credentials, e.g. "alice (uid 1001)"."""
    _, uid, _ = _peer_credentials(connection)
    try:
        return f"{pwd.getpwuid(uid).pw_name} (uid {uid})"
    except KeyError:
        return f"uid {uid}"


def peer_pid(connection: socket.socket) -> int:
    """Return the process ID of a Unix socket's peer, or 0 if this PID namespace does not contain it."""
    return _peer_credentials(connection)[0]


def _peer_credentials(connection: socket.socket) -> tuple[int, ...]:
    return struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
