"""Access control for the operator API.

Access is granted by file permissions on the Unix socket in the state directory: to root and the service's group.
The loopback TCP port has no rule of its own: it evaluates the same permissions for the user of each connection.
"""

import contextlib
import grp
import os
import pwd
import socket
import stat
import struct
from dataclasses import replace
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.system.file_access import User, may_write
from appliance.system.tcp_peer import Address, find_client_uid

SOCKET_NAME = "operator.sock"
PERMISSION_DENIED = "permission-denied"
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


def authorize_tcp_client(client: Address, server: Address, socket_path: Path) -> None:
    """Raise OperatorError unless the user of a loopback connection may open this Unix socket. The lookups block."""
    try:
        uid = find_client_uid(client, server)
        if uid is None:
            raise OperatorError(
                "permission denied: no process of this machine has opened this connection",
                kind=PERMISSION_DENIED,
                remedy="connect from the node's machine, or through ssh -L",
            )
        _authorize_user(uid, socket_path)
    except OSError as error:
        cause = f"permission denied: the node can't check who has opened this connection ({error})"
        raise OperatorError(cause, kind=PERMISSION_DENIED, remedy="use the p2pfl-node command") from None


def _authorize_user(uid: int, socket_path: Path) -> None:
    if uid in (0, os.geteuid()):
        return
    user = User.look_up(uid)
    if may_write(user, socket_path):
        return

    info = socket_path.stat()
    group = _group_name(info.st_gid)
    remedy = f"ask an administrator to add you to the group {group}"
    as_member = replace(user, gids=user.gids | {info.st_gid})
    if not may_write(as_member, socket_path):
        owner = _describe_user(info.st_uid)
        remedy = f"connect as {owner}, because not even the group {group} may reach the node's socket"

    cause = f"permission denied: {_describe_user(uid)} may not use this node"
    raise OperatorError(cause, kind=PERMISSION_DENIED, remedy=remedy)


def _group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def peer_user(connection: socket.socket) -> str:
    """Identify the peer of a Unix socket by its kernel-verified credentials, e.g. "alice (uid 1001)"."""
    _, uid, _ = _peer_credentials(connection)
    return _describe_user(uid)


def is_root_or_own_user(connection: socket.socket) -> bool:
    """Return whether the peer of a Unix socket is root or this process's user, rather than a member of its group."""
    _, uid, _ = _peer_credentials(connection)
    return uid in (0, os.geteuid())


def _describe_user(uid: int) -> str:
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
