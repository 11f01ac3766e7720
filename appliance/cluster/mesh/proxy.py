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
_REPLY_PREFIX = b"HTTP/"
_BLANK_LINE = re.compile(rb"\r?\n\r?\n")
_HOST_WITH_PORT = re.compile(r"(?P<host>\[.*\]|[^:]*):(?P<port>[0-9]{1,5})")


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
        normalized_host = host.lower().removesuffix(".")
        return not any(_matches(entry, normalized_host, port) for entry in self.exceptions)

    async def open_tunnel(self, sock: socket.socket, host: str, port: int) -> None:
        """Turn a connection to the proxy into a tunnel to ``host``, which the proxy resolves. Raises OSError."""
        target = join_host_port(host, port)
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}", "User-Agent: p2pfl-node"]
        if self.credentials:
            encoded_credentials = base64.b64encode(self.credentials).decode()
            lines.append(f"Proxy-Authorization: Basic {encoded_credentials}")
        request = "\r\n".join(lines) + "\r\n\r\n"
        await asyncio.get_running_loop().sock_sendall(sock, request.encode())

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
        """Return the status of the proxy's final reply, after skipping any informational (1xx) replies.

        No byte of the tunnel can follow the reply, because a TLS client speaks first.
        """
        buffer = b""
        received = 0
        while _may_be_reply(buffer):
            if _BLANK_LINE.search(buffer):
                head, buffer = _BLANK_LINE.split(buffer, maxsplit=1)
                status_line = _STATUS_LINE.match(head)
                if status_line is None:
                    break
                status = int(status_line[1])
                if status >= HTTPStatus.OK:
                    return status
                continue

            if received >= _MAX_REPLY_BYTES:
                break
            data = await asyncio.get_running_loop().sock_recv(sock, _MAX_REPLY_BYTES - received)
            if not data:
                raise ProxyError("proxy-invalid", f"{self.address} closes the connection")
            buffer += data
            received += len(data)

        raise ProxyError("proxy-invalid", f"{self.address} sends a malformed or oversized reply")


def _may_be_reply(buffer: bytes) -> bool:
    """Return whether the bytes received so far, however few, can be the beginning of an HTTP reply."""
    beginning = buffer[: len(_REPLY_PREFIX)]
    return _REPLY_PREFIX.startswith(beginning)


def _matches(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of ``NO_PROXY`` covers an address.

    An entry is ``*``, a domain (which covers its subdomains) or an IP network, and may be followed by a port.
    """
    if with_port := _HOST_WITH_PORT.fullmatch(entry):
        if int(with_port["port"]) != port:
            return False
        return _matches(with_port["host"], host, port)
    if entry == "*":
        return True

    address = parse_ip(host)
    if address is None:
        domain = entry.lstrip("*").strip(".")
        return host == domain or host.endswith(f".{domain}")

    try:
        return address in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
