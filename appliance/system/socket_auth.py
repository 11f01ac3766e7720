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
_UCRED = struct.Struct("3i")
"""The layout of Linux's ``struct ucred``."""


def permission_hint(folder: Path) -> str:
    """Return advice for a user who lacks permission to access this directory."""
    with contextlib.suppress(OSError, KeyError):
        info = folder.stat()
        group_may_enter = bool(info.st_mode & stat.S_IXGRP)
        if info.st_gid != 0 and group_may_enter:
            group = grp.getgrgid(info.st_gid).gr_name
            return f"run it with sudo, or join the group {group} and log in again"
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
    pid, _, _ = _peer_credentials(connection)
    return pid


def _peer_credentials(connection: socket.socket) -> tuple[int, ...]:
    """Return the peer's process ID, user ID and group ID."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    return _UCRED.unpack(credentials)
