"""Accepts inbound TLS connections, and limits the number and lifetime of those that are not yet authenticated."""

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
import ssl
from collections.abc import Callable
from typing import Any, Protocol

from aiohttp import web

from appliance.common.clock import Clock
from appliance.common.ids import NodeName
from appliance.mesh.fault_log import STRANGERS, THIS_NODE, PeerFaultLog
from appliance.mesh.limits import EvictingSet, KeyedRateLimiter
from appliance.pki.identity import LANE, PASS

_KEEP_IDLE_S = 90.0
_READ_BYTES = 256 * 1024
_FIELD_BYTES = 1024
_FIELDS = 32


class Listener(Protocol):
    """Receives connection events."""

    def proven(self, connection: "Connection") -> None:
        """Handle a completed TLS handshake. ``connection.names`` identifies the client."""

    def turns(self, connection: "Connection", transport: asyncio.Transport, kind: str) -> None:
        """Take over a connection whose handshake selected a protocol other than HTTP."""

    def lost(self, connection: "Connection") -> None:
        """Handle the close of a connection that had completed its handshake."""

    def at_fault(self, connection: "Connection", reason: str) -> None:
        """Handle a request that is not valid HTTP or has oversized headers."""

    def has_bug(self, error: BaseException) -> None:
        """Handle an unexpected exception in a request handler."""


class Connection(web.RequestHandler):
    """An inbound HTTP connection and the identity of its client. Created on accept, before the TLS handshake.

    The connection is closed after 90 s without complete request headers, even if bytes keep trickling in.

    Attributes:
        source: the client's address, without the port.
        names: the DNS names in the client's certificate; empty before the handshake.
        serial: the certificate's serial number.
        is_closed: whether the connection has ended or was aborted.
        via: the relay node; empty for a direct connection.
    """

    def __init__(
        self, http: web.Server, channel: socket.socket | None, source: str, keeper: Listener, through: NodeName = ""
    ) -> None:
        """``sock`` is None for a connection that is already established."""
        super().__init__(
            http,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # as AppRunner does it
            keepalive_timeout=_KEEP_IDLE_S,
            # Our own handler drains the rest of a rejected message, subject to the sender's rate limit.
            lingering_time=0.0,
            # Otherwise an attacker's gzip body would be decompressed before any limit applies.
            auto_decompress=False,
            read_bufsize=_READ_BYTES,
            max_line_size=_FIELD_BYTES,
            max_field_size=_FIELD_BYTES,
            max_headers=_FIELDS,
        )
        self.source = source
        self.names: tuple[str, ...] = ()
        self.serial = 0
        self.is_lost = False
        self.through = through
        self._socket = channel
        self._channel: asyncio.Transport | None = None
        self._keeper = keeper

    @property
    def is_made(self) -> bool:
        """Whether the TLS handshake has completed."""
        return self._channel is not None

    def drop(self) -> None:
        """Abort the connection immediately, in any state."""
        self.is_lost = True
        if self._channel is not None:
            self._channel.abort()
        elif self._socket is not None:
            # During the handshake asyncio does not expose the transport, but closes it on EOF.
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Read the client's certificate and dispatch on the ALPN protocol (asyncio.Protocol)."""
        self._channel = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        if self.is_lost:
            self.drop()
            return
        certificate: dict[str, Any] = transport.get_extra_info("peercert") or {}
        self.names = tuple(name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS")
        self.serial = int(certificate.get("serialNumber", "0"), 16)
        kind = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        if kind == LANE or (kind == PASS and self._socket is not None):
            self._keeper.turns(self, self._channel, kind)  # type: ignore[arg-type]  # assigned above
            return
        super().connection_made(transport)
        self._keeper.proven(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Notify the observer (asyncio.Protocol)."""
        self.is_lost = True
        super().connection_lost(exc)
        self._keeper.lost(self)

    def handle_error(
        self,
        request: web.BaseRequest,  # noqa: ARG002 - aiohttp's signature
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a malformed or failed request. By default aiohttp sends a page and logs a traceback every time."""
        if status < web.HTTPInternalServerError.status_code:
            self._keeper.at_fault(self, "sent a malformed HTTP request or oversized headers")
        else:
            self._keeper.has_bug(exc or RuntimeError(message))
        response = web.Response(status=status)
        response.force_close()
        return response


PROVE_WITHIN_S = 5.0
"""A handshake takes milliseconds; this allows for bad networks. Non-members are also disconnected after this time."""
HANDSHAKES_PER_S = 10.0
"""Per address, after a burst that is large enough for all members. A handshake costs one or two milliseconds."""

_BACKLOG = 128
_ACCEPTS_AT_ONCE = 16
_ACCEPT_AGAIN_S = 1.0
_SHUTDOWN_S = 2.0
_NO_RESOURCES = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}


class TlsAcceptor:
    """Accepts connections, and closes those that do not authenticate as a member in time.

    Attributes:
        tls: the TLS context for new connections. It may be replaced at any time.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        members: int,
        make: Callable[[socket.socket, str], Connection],
        complaints: PeerFaultLog,
        clock: Clock,
    ) -> None:
        self.tls = tls
        self._make = make
        self._complaints = complaints
        self._clock = clock
        self._unproven: EvictingSet[Connection] = EvictingSet()
        self._turnstile = KeyedRateLimiter(0.0, 0.0)
        self._deadlines: dict[Connection, asyncio.TimerHandle] = {}
        self._handshakes: set[asyncio.Task[None]] = set()
        self._listeners: list[socket.socket] = []
        self.expect(members)

    def expect(self, members: int) -> None:
        """Set the limits for a cluster of this size, whose nodes may all connect at once and from one address."""
        self._unproven.per_group = 16 + 2 * members
        self._unproven.total = 64 + 4 * members
        self._turnstile = KeyedRateLimiter(HANDSHAKES_PER_S, 32.0 + 4 * members)

    async def open(self, host: str, port: int) -> None:
        """Start listening. Raises OSError."""
        self._listeners = await _listen(host, port)
        for listener in self._listeners:
            self._watch(listener)

    async def close(self) -> None:
        """Stop accepting connections, and abort the unauthenticated ones."""
        loop = asyncio.get_running_loop()
        for listener in self._listeners:
            loop.remove_reader(listener)
            listener.close()
        self._listeners.clear()
        for connection in self._unproven:
            self.release(connection)
            connection.drop()
        await asyncio.gather(*self._handshakes)

    def release(self, connection: Connection) -> None:
        """Stop tracking a connection that has authenticated as a member or was closed."""
        self._unproven.leave(connection)
        deadline = self._deadlines.pop(connection, None)
        if deadline is not None:
            deadline.cancel()

    # --- accepting a connection --------------------------------------------------------------------------------------

    def _watch(self, listener: socket.socket) -> None:
        if listener in self._listeners:
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        """Accept a batch of pending connections. The event loop calls this again while more are pending."""
        for _ in range(_ACCEPTS_AT_ONCE):
            try:
                channel, address = listener.accept()
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                if error.errno not in _NO_RESOURCES:
                    continue  # the client has already disconnected (accept(2))
                # The listener stays readable, so without a pause the event loop would spin.
                todo = "raise the node's open file limit (LimitNOFILE)"
                self._complaints.say(THIS_NODE, f"can't accept connections: {error.strerror}; {todo}")
                loop = asyncio.get_running_loop()
                loop.remove_reader(listener)
                loop.call_later(_ACCEPT_AGAIN_S, self._watch, listener)
                return
            self._take_in(channel, str(address[0]))

    def _take_in(self, channel: socket.socket, address: str) -> None:
        source = _source_of(address)
        if not self._turnstile.admits(source, self._clock()):
            self._complaints.say(STRANGERS, "too many connection attempts from one address", address)
            channel.close()
            return
        channel.setblocking(False)
        connection = self._make(channel, address)
        for oldest in self._unproven.enter(connection, source):
            self._complaints.say(STRANGERS, "too many connections without a member certificate", oldest.source)
            self.release(oldest)
            oldest.drop()
        self._deadlines[connection] = asyncio.get_running_loop().call_later(PROVE_WITHIN_S, self._too_late, connection)
        task = asyncio.get_running_loop().create_task(self._shake_hands(channel, connection))
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

    async def _shake_hands(self, channel: socket.socket, connection: Connection) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: connection,
                channel,
                ssl=self.tls,
                ssl_handshake_timeout=2 * PROVE_WITHIN_S,  # our own deadline fires first
                # A client that does not acknowledge the TLS shutdown is treated as gone.
                ssl_shutdown_timeout=_SHUTDOWN_S,
            )
        except OSError as error:
            if not connection.is_lost:
                self._complaints.say(STRANGERS, f"the TLS handshake failed ({_reason_of(error)})", connection.source)
        finally:
            if not connection.is_made:
                self.release(connection)

    def _too_late(self, connection: Connection) -> None:
        reason = f"no member certificate within {PROVE_WITHIN_S:g} s"
        self._complaints.say(STRANGERS, reason, connection.source)
        self.release(connection)
        connection.drop()


def _source_of(address: str) -> object:
    """Return a rate-limiting key that a client can't choose freely: its IPv4 address, or its IPv6 /64 prefix."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    return ip if ip.version == 4 else int(ip) >> 64


def _reason_of(error: OSError) -> str:
    """Describe a handshake error without including any client-supplied text."""
    if isinstance(error, ssl.SSLError):
        return error.reason or type(error).__name__
    return error.strerror or type(error).__name__


async def _listen(host: str, port: int) -> list[socket.socket]:
    """Return non-blocking listening sockets for all addresses of ``host`` that are local to this machine.

    Raises:
        OSError: none of the addresses is local, or the port is in use on one of them.
    """
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    listeners: list[socket.socket] = []
    problem = OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    for family, _, _, _, address in dict.fromkeys(found):
        try:
            listener = socket.create_server(address, family=family, backlog=_BACKLOG)
        except OSError as error:
            problem = OSError(error.errno, os.strerror(error.errno or 0))
            if error.errno in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}:
                continue  # e.g. ::1 for localhost on a machine without IPv6
            for taken in listeners:
                taken.close()
            raise problem from None
        listener.setblocking(False)
        listeners.append(listener)
    if not listeners:
        raise problem
    return listeners
