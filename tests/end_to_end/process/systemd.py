"""A fake systemd that receives sd_notify messages."""

import socket
from pathlib import Path


class Systemd:
    """The other end of NOTIFY_SOCKET."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.received: list[str] = []
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind(str(path))

    def poll(self) -> list[str]:
        """Return all notifications received so far."""
        while True:
            try:
                self.received.extend(self._socket.recv(4096).decode().splitlines())
            except BlockingIOError:
                return self.received

    def close(self) -> None:
        self._socket.close()
