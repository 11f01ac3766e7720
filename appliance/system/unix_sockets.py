"""Unix sockets with long paths: the kernel allows only 107 bytes, and a state directory's path may be longer."""

import contextlib
import http.client
import os
import socket
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def short_socket_path(path: Path) -> Iterator[str]:
    """Yield a short alias of the socket's path, via ``/proc/self/fd``.

    Raises OSError if the socket's directory is missing or inaccessible.
    """
    dir_fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{dir_fd}/{path.name}"
    finally:
        os.close(dir_fd)


class UnixConnection(http.client.HTTPConnection):
    """An HTTP connection to a Unix socket."""

    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        """Connect to the socket. Raises OSError."""
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        with short_socket_path(self._path) as path:
            self.sock.connect(path)
