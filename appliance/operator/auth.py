"""Who may operate a node: users who may open the Unix socket in its state folder, so root and the service's group."""

import contextlib
import grp
import pwd
import socket
import stat
import struct
from pathlib import Path

NAME = "operator.sock"


def advice(folder: Path) -> str:
    """Return what a user can do who has no permission for this folder."""
    with contextlib.suppress(OSError, KeyError):
        found = folder.stat()
        if found.st_gid != 0 and found.st_mode & stat.S_IXGRP:
            return f"run it with sudo, or join the group {grp.getgrgid(found.st_gid).gr_name} and log in again"
    return "run it with sudo"


def caller(connection: socket.socket) -> str:
    """Return who is at the other end of a Unix socket, such as "alice (uid 1001)"; the kernel vouches for it."""
    _, uid, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
    try:
        return f"{pwd.getpwuid(uid).pw_name} (uid {uid})"
    except KeyError:
        return f"uid {uid}"
