"""Raw connections to node0, for testing the resource limits on malicious clients."""

import asyncio
import contextlib
import ssl

import pytest

from appliance.protocol.base import wire_tag
from appliance.protocol.messages import MeshMessage, ResignRequest
from tests.unit.cluster.mesh.loopback_cluster import TIMEOUT_S, LoopbackCluster

ATTACKER_ADDRESS = "127.0.0.2"
"""The source address of attackers, so that per-address limits do not affect the members."""


def port(cluster: LoopbackCluster) -> int:
    """Return the port on which node0 listens."""
    return cluster.members["node0"].mesh_port


async def connect(port: int, tls: ssl.SSLContext | None = None, source: str = ATTACKER_ADDRESS) -> "RawConnection":
    """Connect to node0, with or without TLS."""
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", port, ssl=tls, server_hostname="node0" if tls else None, local_addr=(source, 0)
    )
    return RawConnection(reader, writer)


class RawConnection:
    """An attacker-controlled connection to node0."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def read_status(self) -> bytes:
        """Return the status line of the next response, or empty bytes if the connection is closed."""
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            async with asyncio.timeout(TIMEOUT_S):
                head = await self.reader.readuntil(b"\r\n\r\n")
                return head.partition(b"\r\n")[0]
        return b""

    async def wait_closed(self) -> None:
        """Wait until the server closes the connection."""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(TIMEOUT_S):
                while await self.reader.read(65536):
                    pass

    @property
    def is_open(self) -> bool:
        return not (self.reader.at_eof() or self.reader.exception() or self.writer.is_closing())

    def close(self) -> None:
        self.writer.transport.abort()


def request(
    body: bytes, length: int | None = None, path: str = "/v1/messages", kind: type[MeshMessage] = ResignRequest
) -> bytes:
    """Return an HTTP request whose declared length and type need not match its body."""
    declared = len(body) if length is None else length
    headers = f"Host: a\r\np2pfl-type: {wire_tag(kind)}\r\nContent-Length: {declared}"
    return f"POST {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode() + body


async def send_slowly(connection: RawConnection, content: bytes, interval_s: float = 0.05) -> None:
    """Send one byte at a time until the server closes the connection."""
    for byte in content:
        if not connection.is_open:
            return
        connection.writer.write(bytes([byte]))
        await asyncio.sleep(interval_s)


def count_logged(caplog: pytest.LogCaptureFixture, text: str) -> int:
    """Return the number of log records that contain ``text``."""
    return sum(text in record.getMessage() for record in caplog.records)
