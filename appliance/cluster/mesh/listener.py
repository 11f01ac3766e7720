"""Accepts inbound TLS connections, and limits the number and lifetime of those that are not yet authenticated."""

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
import ssl
from collections.abc import Callable, Hashable
from typing import Protocol

from aiohttp import web

from appliance.cluster.mesh.limits import EvictingSet, KeyedRateLimiter
from appliance.cluster.mesh.misbehaviour_log import THIS_NODE, UNAUTHENTICATED, PeerFaultLog
from appliance.cluster.pki.identity import ALPN_RELAY, ALPN_STREAM
from appliance.cluster.pki.tls import AuthenticatedPeer, get_peer
from appliance.common.clock import Clock
from appliance.common.ids import NodeName
from appliance.protocol.settings import ALL_INTERFACES

_KEEPALIVE_TIMEOUT_S = 90.0
_READ_BUFFER_BYTES = 256 * 1024
_MAX_HEADER_BYTES = 1024
_MAX_HEADERS = 32


class ConnectionObserver(Protocol):
    """Receives connection events."""

    fault_log: PeerFaultLog

    def on_authenticated(self, connection: "Connection") -> None:
        """Handle a completed TLS handshake. ``connection.names`` identifies the client."""

    def on_protocol_switch(self, connection: "Connection", transport: asyncio.Transport, alpn: str) -> None:
        """Take over a connection whose handshake selected a protocol other than HTTP."""

    def on_closed(self, connection: "Connection") -> None:
        """Handle the close of a connection that had completed its handshake."""

    def on_bad_request(self, connection: "Connection", reason: str) -> None:
        """Handle a request that is not valid HTTP or has oversized headers."""


class Connection(web.RequestHandler):
    """An inbound HTTP connection and the identity of its client. Created on accept, before the TLS handshake.

    The connection is closed after 90 s without complete request headers, even if bytes keep trickling in.

    Attributes:
        source: the client's address, without the port.
        peer: the client and its certificate; None before the handshake.
        is_closed: whether the connection has ended or was aborted.
        via: the member that relays the connection; empty for a direct connection.
    """

    def __init__(
        self,
        http: web.Server,
        sock: socket.socket | None,
        source: str,
        observer: ConnectionObserver,
        via: NodeName = "",
    ) -> None:
        """``sock`` is None for a reverse or relayed connection, whose TLS handshake has already completed."""
        super().__init__(
            http,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # as AppRunner does it
            keepalive_timeout=_KEEPALIVE_TIMEOUT_S,
            # Our own handler drains the rest of a rejected message, subject to the sender's rate limit.
            lingering_time=0.0,
            # Otherwise an attacker's gzip body would be decompressed before any limit applies.
            auto_decompress=False,
            read_bufsize=_READ_BUFFER_BYTES,
            max_line_size=_MAX_HEADER_BYTES,
            max_field_size=_MAX_HEADER_BYTES,
            max_headers=_MAX_HEADERS,
        )

        self.source = source
        self.peer: AuthenticatedPeer | None = None
        self.is_closed = False
        self.via = via
        self._socket = sock
        self._tls_transport: asyncio.Transport | None = None
        self._observer = observer

    @property
    def names(self) -> tuple[NodeName, ...]:
        """The client's name as a tuple of one element; an empty tuple before the handshake."""
        return () if self.peer is None else (self.peer.name,)

    @property
    def is_established(self) -> bool:
        """Whether the TLS handshake has completed."""
        return self._tls_transport is not None

    def abort(self) -> None:
        """Abort the connection immediately, in any state."""
        self.is_closed = True
        if self._tls_transport is not None:
            self._tls_transport.abort()
        elif self._socket is not None:
            # During the handshake asyncio does not expose the transport, but closes it on EOF.
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Read the client's certificate and dispatch on the ALPN protocol (asyncio.Protocol)."""
        self._tls_transport = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        if self.is_closed:
            self.abort()
            return

        self.peer = get_peer(transport)
        alpn = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        is_direct_relay_request = alpn == ALPN_RELAY and self._socket is not None
        if alpn == ALPN_STREAM or is_direct_relay_request:
            self._observer.on_protocol_switch(self, self._tls_transport, alpn)  # type: ignore[arg-type]  # assigned above
            return

        super().connection_made(transport)
        self._observer.on_authenticated(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Notify the observer (asyncio.Protocol)."""
        self.is_closed = True
        super().connection_lost(exc)
        self._observer.on_closed(self)

    def handle_error(
        self,
        request: web.BaseRequest,  # noqa: ARG002 - aiohttp's signature
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a malformed or failed request. By default aiohttp sends a page and logs a traceback every time."""
        if status < web.HTTPInternalServerError.status_code:
            self._observer.on_bad_request(self, "sent a malformed HTTP request or oversized headers")
        else:
            self._observer.fault_log.log_internal_error(exc or RuntimeError(message))

        response = web.Response(status=status)
        response.force_close()
        return response


AUTH_TIMEOUT_S = 5.0
"""The time a client has to authenticate as a member. A handshake takes milliseconds; this allows for bad networks."""
HANDSHAKES_PER_S = 10.0
"""The sustained limit per address; the burst allows all members to connect at once. A handshake costs 1 to 2 ms."""

_STALLED_HANDSHAKE_REMEDY = (
    "block the address or, if it is a member's, test its path, which may lose large packets: p2pfl-node check --peers"
)
_BACKLOG = 128
_TCP_KEEPALIVE_S = 4
"""Keeps firewalls from forgetting a connection that is idle while the sites train."""
_ACCEPT_BATCH_SIZE = 16
_ACCEPT_RETRY_S = 1.0
_SHUTDOWN_TIMEOUT_S = 2.0
_RESOURCE_ERRNOS = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}


class TlsAcceptor:
    """Accepts connections, and closes those that do not authenticate as a member in time.

    Attributes:
        tls: the TLS context for new connections. It may be replaced at any time.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        members: int,
        connection_factory: Callable[[socket.socket, str], Connection],
        fault_log: PeerFaultLog,
        clock: Clock,
    ) -> None:
        self.tls = tls
        self._connection_factory = connection_factory
        self._fault_log = fault_log
        self._clock = clock

        self._unauthenticated: EvictingSet[Connection] = EvictingSet()
        self._rate_limiter = KeyedRateLimiter(per_second=0.0, burst=0.0)  # ``set_cluster_size`` replaces it
        self._deadlines: dict[Connection, asyncio.TimerHandle] = {}
        self._handshakes: set[asyncio.Task[None]] = set()
        self._listeners: list[socket.socket] = []
        self.set_cluster_size(members)

    def set_cluster_size(self, members: int) -> None:
        """Set the limits for a cluster of this size, whose nodes may all connect at once and from one address."""
        self._unauthenticated.per_group = 16 + 2 * members
        self._unauthenticated.total = 64 + 4 * members
        self._rate_limiter = KeyedRateLimiter(per_second=HANDSHAKES_PER_S, burst=32.0 + 4 * members)

    async def open(self, host: str, port: int) -> None:
        """Start listening. Raises OSError."""
        self._listeners = await open_listeners(host, port)
        for listener in self._listeners:
            self._start_accepting(listener)

    async def close(self) -> None:
        """Stop accepting connections, and abort the unauthenticated ones."""
        loop = asyncio.get_running_loop()
        for listener in self._listeners:
            loop.remove_reader(listener)
            listener.close()
        self._listeners.clear()

        for connection in self._unauthenticated:
            self.release(connection)
            connection.abort()
        await asyncio.gather(*self._handshakes)

    def release(self, connection: Connection) -> None:
        """Stop tracking a connection that has authenticated as a member or was closed."""
        self._unauthenticated.discard(connection)
        deadline = self._deadlines.pop(connection, None)
        if deadline is not None:
            deadline.cancel()

    # --- accepting a connection --------------------------------------------------------------------------------------

    def _start_accepting(self, listener: socket.socket) -> None:
        if listener in self._listeners:
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        """Accept a batch of pending connections. The event loop calls this again while more are pending."""
        for _ in range(_ACCEPT_BATCH_SIZE):
            try:
                sock, address = listener.accept()
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                if error.errno not in _RESOURCE_ERRNOS:
                    continue  # the client has already disconnected (accept(2))
                self._pause_accepting(listener, error)
                return

            host = str(address[0])
            self._admit(sock, host)

    def _pause_accepting(self, listener: socket.socket, error: OSError) -> None:
        """Wait for resources to be freed. The listener stays readable, so without a pause the event loop would spin."""
        remedy = "raise the node's open file limit (LimitNOFILE)"
        self._fault_log.warn(THIS_NODE, f"can't accept connections: {error.strerror}; {remedy}")

        loop = asyncio.get_running_loop()
        loop.remove_reader(listener)
        loop.call_later(_ACCEPT_RETRY_S, self._start_accepting, listener)

    def _admit(self, sock: socket.socket, address: str) -> None:
        """Start the TLS handshake on an accepted socket, unless the client's address exceeds its rate limit."""
        source = _rate_limit_key(address)
        if not self._rate_limiter.allow(source, self._clock()):
            self._fault_log.warn(UNAUTHENTICATED, "too many connection attempts from one address", address)
            sock.close()
            return

        sock.setblocking(False)
        with contextlib.suppress(OSError):  # the client has already disconnected
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                sock.setsockopt(socket.IPPROTO_TCP, option, _TCP_KEEPALIVE_S)

        connection = self._connection_factory(sock, address)
        evicted = self._unauthenticated.add(connection, group=source)
        for oldest in evicted:
            self._fault_log.warn(UNAUTHENTICATED, "too many connections without a member certificate", oldest.source)
            self.release(oldest)
            oldest.abort()

        loop = asyncio.get_running_loop()
        self._deadlines[connection] = loop.call_later(AUTH_TIMEOUT_S, self._on_auth_timeout, connection)
        task = loop.create_task(self._handshake(sock, connection))
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

    async def _handshake(self, sock: socket.socket, connection: Connection) -> None:
        started_at = self._clock()
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: connection,
                sock,
                ssl=self.tls,
                ssl_handshake_timeout=2 * AUTH_TIMEOUT_S,  # our own deadline fires first
                # A client that does not acknowledge the TLS shutdown is treated as gone.
                ssl_shutdown_timeout=_SHUTDOWN_TIMEOUT_S,
            )
        except OSError as error:
            is_tls_error = isinstance(error, ssl.SSLError)
            # A member that shuts down disconnects at once, and so does a load balancer's check.
            has_stalled = self._clock() - started_at > AUTH_TIMEOUT_S / 2
            if not connection.is_closed and (is_tls_error or has_stalled):
                reason = f"the TLS handshake failed ({_describe_handshake_error(error)})"
                remedy = "" if is_tls_error else _STALLED_HANDSHAKE_REMEDY
                self._fault_log.warn(UNAUTHENTICATED, reason, connection.source, remedy)
        finally:
            if not connection.is_established:
                self.release(connection)

    def _on_auth_timeout(self, connection: Connection) -> None:
        reason = f"no member certificate within {AUTH_TIMEOUT_S:g} s"
        # A member's handshake stalls too, if the path loses large packets.
        remedy = "" if connection.is_established else _STALLED_HANDSHAKE_REMEDY
        self._fault_log.warn(UNAUTHENTICATED, reason, connection.source, remedy)
        self.release(connection)
        connection.abort()


def _rate_limit_key(address: str) -> Hashable:
    """Return a rate-limiting key that a client can't choose freely: its IPv4 address, or its IPv6 /64 prefix."""
    without_zone, _, _ = address.partition("%")
    ip = ipaddress.ip_address(without_zone)
    if ip.version == 4:
        return ip
    return int(ip) >> 64


def _describe_handshake_error(error: OSError) -> str:
    """Describe a handshake error without including any client-supplied text."""
    if isinstance(error, ssl.SSLError):
        return error.reason or type(error).__name__
    return error.strerror or type(error).__name__


async def open_listeners(host: str, port: int) -> list[socket.socket]:
    """Return non-blocking listening sockets for all addresses of ``host`` that are local to this machine.

    ``::`` stands for all interfaces, with IPv4 and IPv6.

    Raises:
        OSError: none of the addresses is local, or the port is in use on one of them.
    """
    loop = asyncio.get_running_loop()
    name = None if host == ALL_INTERFACES else host
    addresses = await loop.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    distinct_addresses = dict.fromkeys(addresses)

    listeners: list[socket.socket] = []
    last_error = OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    for family, _, _, _, address in distinct_addresses:
        try:
            listener = socket.create_server(address, family=family, backlog=_BACKLOG)
        except OSError as error:
            last_error = OSError(error.errno, os.strerror(error.errno or 0))
            if error.errno in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}:
                continue  # e.g. ::1 for localhost on a machine without IPv6
            for opened in listeners:
                opened.close()
            raise last_error from None
        listener.setblocking(False)
        listeners.append(listener)

    if not listeners:
        raise last_error
    return listeners
