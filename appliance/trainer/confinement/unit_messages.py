"""The messages between the trainer, the launcher and a unit with a study's code. It needs only the standard library.

Each message is a JSON value after its length, and may carry file descriptors.
"""

import hashlib
import json
import os
import socket
import struct
from collections.abc import Mapping, Sequence
from typing import Any

LAUNCHER_SOCKET = "/run/p2pfl-launcher/socket"
PROOF_FILE = "unpacked-bundles/launcher"
"""In the trainer's directory. Landlock can't close a socket, but only the trainer's own code can open this file."""
MAX_MESSAGE_BYTES = 2**23
_MAX_DESCRIPTORS = 32
_LENGTH = struct.Struct("=I")


def send(connection: socket.socket, message: object, descriptors: Sequence[int] = ()) -> None:
    content = json.dumps(message).encode()
    length = _LENGTH.pack(len(content))
    if descriptors:
        socket.send_fds(connection, [length], descriptors)
    else:
        connection.sendall(length)
    connection.sendall(content)


def receive(connection: socket.socket) -> tuple[Any, list[int]]:
    """Return a message and its descriptors. Raises OSError, also at the end of the stream, and ValueError."""
    header, descriptors, _, _ = socket.recv_fds(connection, _LENGTH.size, _MAX_DESCRIPTORS)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    if len(header) != _LENGTH.size:
        raise ConnectionResetError("the connection was closed")

    (length,) = _LENGTH.unpack(header)
    if length > MAX_MESSAGE_BYTES:
        raise ValueError("the message is too long")

    content = b""
    while len(content) < length:
        chunk = connection.recv(length - len(content))
        if not chunk:
            raise ConnectionResetError("the connection was closed")
        content += chunk
    return json.loads(content), descriptors


def digest_mounts(files: Mapping[str, os.stat_result]) -> str:
    """Return a digest of the file that is mounted at each path."""
    listing = sorted((path, status.st_dev, status.st_ino) for path, status in files.items())
    return hashlib.sha256(json.dumps(listing).encode()).hexdigest()
