"""Tunnels through an HTTP proxy (CONNECT, RFC 9110, 9.3.6; Basic authentication, RFC 7617)."""

import asyncio
import base64
import ipaddress
import re
import socket
from dataclasses import dataclass, field
from http import HTTPStatus

from appliance.common.problems.connections import build_failure
from appliance.common.routes import Cause
from appliance.protocol.settings import join_host_port, parse_ip

_MAX_REPLY_BYTES = 16 * 1024
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] +([1-5]\d\d)\b")


class ProxyError(OSError):
    """A failure to open a tunnel. The message has no credentials, and no text from the proxy."""

    def __init__(self, cause: Cause, detail: str) -> None:
        self.failure = build_failure(cause, detail=detail)
        super().__init__(self.failure.text)


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy.

    Attributes:
        credentials: ``USER:PASSWORD``, or empty.
        exceptions: the entries of ``NO_PROXY``.
    """

    host: str
    port: int
    credentials: bytes = field(default=b"", repr=False)
    exceptions: tuple[str, ...] = ()

    @property
    def address(self) -> str:
        return join_host_port(self.host, self.port)

    def applies_to(self, host: str, port: int) -> bool:
        """Return whether connections to this address use the proxy."""
        return not any(_matches(entry, host.lower().removesuffix("."), port) for entry in self.exceptions)

    async def open_tunnel(self, sock: socket.socket, host: str, port: int) -> None:
        """Turn a connection to the proxy into one to ``host``, which the proxy resolves. Raises OSError."""
        target = join_host_port(host, port)
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}", "User-Agent: p2pfl-node"]
        if self.credentials:
            lines.append(f"Proxy-Authorization: Basic {base64.b64encode(self.credentials).decode()}")
        await asyncio.get_running_loop().sock_sendall(sock, "\r\n".join([*lines, "", ""]).encode())
        status = await self._read_status(sock)
        detail = f"{self.address} answers CONNECT {target} with {status}"
        if status in {HTTPStatus.PROXY_AUTHENTICATION_REQUIRED, HTTPStatus.UNAUTHORIZED}:  # tinyproxy sends both
            raise ProxyError("proxy-credentials", detail)
        if status in {HTTPStatus.BAD_REQUEST, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED}:
            raise ProxyError("proxy-invalid", detail)
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise ProxyError("proxy-gateway", detail)
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            raise ProxyError("proxy-forbidden", detail)

    async def _read_status(self, sock: socket.socket) -> int:
        """Read the final reply. No byte of the tunnel can follow it, because a TLS client speaks first."""
        buffer, received = b"", 0
        while b"HTTP/".startswith(buffer[:5]):
            head, *rest = re.split(rb"\r?\n\r?\n", buffer, maxsplit=1)
            if not rest:
                if received >= _MAX_REPLY_BYTES:
                    break
                if not (data := await asyncio.get_running_loop().sock_recv(sock, _MAX_REPLY_BYTES - received)):
                    raise ProxyError("proxy-invalid", f"{self.address} closes the connection")
                buffer, received = buffer + data, received + len(data)
            elif (match := _STATUS_LINE.match(head)) is None:
                break
            elif int(match[1]) >= HTTPStatus.OK:
                return int(match[1])
            else:
                buffer = rest[0]
        raise ProxyError("proxy-invalid", f"{self.address} sends a malformed or oversized reply")


def _matches(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of ``NO_PROXY`` covers an address: ``*``, a domain or an IP network, with any port."""
    if with_port := re.fullmatch(r"(\[.*\]|[^:]*):([0-9]{1,5})", entry):
        return int(with_port[2]) == port and _matches(with_port[1], host, port)
    if entry == "*":
        return True
    if (address := parse_ip(host)) is None:
        return f".{host}".endswith(f".{entry.lstrip('*').strip('.')}")
    try:
        return address in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
