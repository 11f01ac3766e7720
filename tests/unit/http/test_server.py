"""Listeners on Unix sockets."""

import asyncio
import contextlib
import socket
from pathlib import Path

import pytest

from appliance.http.server import serve_routes, unix_listener


@pytest.mark.parametrize("turns", range(6))
async def test_whoever_connects_while_a_listener_closes_is_hung_up_on(tmp_path: Path, turns: int) -> None:
    path = tmp_path / "socket"
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(5)
        with unix_listener(path) as listener:
            async with serve_routes(listener, []):
                client.connect(str(path))
                for _ in range(turns):
                    await asyncio.sleep(0)  # one turn of the loop: asyncio accepts a connection in several
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.to_thread(client.recv, 1) == b""
