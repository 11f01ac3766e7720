"""Measures the throughput of one plain TCP connection between two sites. It runs itself at both ends."""

import contextlib
import socket
import subprocess
import sys
import time

from bench.links.network import SiteNamespace

_PORT = 5201
_CHUNK_BYTES = 1 << 16
_TIMEOUT_S = 60.0


def measure_tcp_mbit(sender: SiteNamespace, receiver: SiteNamespace, seconds: float) -> float:
    """Return the payload rate in Mbit/s, including slow start. The receiver must accept connections."""
    program = (sys.executable, "-m", __name__)
    listen = receiver.command(*program, "receive", receiver.address, seconds)
    with subprocess.Popen(listen, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            sender.run(*program, "send", receiver.address)
            return float(process.stdout.readline())
        finally:
            process.kill()


def _receive(address: str, seconds: float) -> None:
    with socket.create_server((address, _PORT)) as server:
        print("listening", flush=True)
        connection, _ = server.accept()
        with connection:
            received, start = 0, time.monotonic()
            while time.monotonic() < start + seconds and (chunk := connection.recv(_CHUNK_BYTES)):
                received += len(chunk)
            print(8 * received / 1e6 / (time.monotonic() - start), flush=True)


def _send(address: str) -> None:
    # The receiver ends the measurement by closing the connection.
    with socket.create_connection((address, _PORT)) as connection, contextlib.suppress(ConnectionError):
        while True:
            connection.sendall(bytes(_CHUNK_BYTES))


if __name__ == "__main__":
    socket.setdefaulttimeout(_TIMEOUT_S)
    if sys.argv[1] == "receive":
        _receive(sys.argv[2], float(sys.argv[3]))
    else:
        _send(sys.argv[2])
