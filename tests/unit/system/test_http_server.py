"""Listeners on Unix sockets."""

import asyncio
import contextlib
import socket
from pathlib import Path

import pytest

from appliance.system.http_server import serve_routes, unix_listener


@pytest.mark.parametrize("iterations", range(6))
async def test_connection_made_during_shutdown_is_closed(tmp_path: Path, iterations: int) -> None:
    path = tmp_path / "socket"
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(5)
        with unix_listener(path) as listener:
            async with serve_routes(listener, []):
                client.connect(str(path))
                for _ in range(iterations):
                    await asyncio.sleep(0)  # one event loop iteration; accepting a connection takes several
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.to_thread(client.recv, 1) == b""
