"""A fake systemd that receives sd_notify messages."""

import socket
import threading
from pathlib import Path

READ_INTERVAL_S = 0.05


class Systemd:
    """The other end of NOTIFY_SOCKET.

    Like systemd, it reads all the time. The kernel queues as few as 11 datagrams (``net.unix.max_dgram_qlen``), and a
    node drops what does not fit.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.received: list[str] = []
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind(str(path))
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._reader = threading.Thread(target=self._read_until_closed, daemon=True)
        self._reader.start()

    def poll(self) -> list[str]:
        """Return all notifications sent so far."""
        with self._lock:
            while True:
                try:
                    self.received.extend(self._socket.recv(4096).decode().splitlines())
                except BlockingIOError:
                    return list(self.received)

    def close(self) -> None:
        self._closed.set()
        self._reader.join()
        self._socket.close()

    def _read_until_closed(self) -> None:
        while not self._closed.wait(READ_INTERVAL_S):
            self.poll()
