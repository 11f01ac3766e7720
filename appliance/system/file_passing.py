"""Passes an open file in an HTTP response on a Unix socket (``SCM_RIGHTS`` in unix(7)), instead of its content."""

import contextlib
import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING

from appliance.system.unix_sockets import UnixConnection

if TYPE_CHECKING:
    from asyncio import BaseTransport  # a client need not import asyncio

_RESPONSE = b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n"


def respond_with_file(transport: "BaseTransport", path: Path) -> None:
    """Send a response that carries a read-only descriptor, and close the connection. After an error, none is sent."""
    with (
        contextlib.closing(transport),
        contextlib.suppress(OSError),
        path.open("rb", buffering=0) as file,
        transport.get_extra_info("socket").dup() as connection,
    ):
        socket.send_fds(connection, [_RESPONSE], [file.fileno()])


def request_file(socket_path: Path, route: str, timeout_s: float) -> int | None:
    """Return the descriptor in the response to a GET request, which the caller must close.

    Return None if none arrives: the request has failed, the socket is forwarded, or a security policy forbids it.
    """
    with contextlib.closing(UnixConnection(socket_path, timeout_s)) as connection:
        try:
            connection.request("GET", route)
            _, descriptors, _, _ = socket.recv_fds(connection.sock, len(_RESPONSE), maxfds=1)
        except OSError:
            return None

    if not descriptors:
        return None
    os.set_inheritable(descriptors[0], False)  # ``recv_fds`` ignores MSG_CMSG_CLOEXEC in older Pythons
    return descriptors[0]
