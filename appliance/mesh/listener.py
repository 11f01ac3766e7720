"""Accepts connections. Few at a time may be without a member's certificate, and not for long."""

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

# One connection from a caller: aiohttp's HTTP, and who the caller is.


_KEEP_IDLE_S = 90.0
_READ_BYTES = 256 * 1024
_FIELD_BYTES = 1024
_FIELDS = 32


class Listener(Protocol):
    """Is told what happens to the connections."""

    def proven(self, connection: "Connection") -> None:
        """TLS has checked the caller's certificate: ``names`` says whose it is."""

    def turns(self, connection: "Connection", transport: asyncio.Transport, kind: str) -> None:
        """The same for a connection that is not for HTTP, but of another kind."""

    def lost(self, connection: "Connection") -> None:
        """A connection has ended, after its handshake."""

    def at_fault(self, connection: "Connection", reason: str) -> None:
        """The caller sent something that is not HTTP, or too long a head."""

    def has_bug(self, error: BaseException) -> None:
        """Our own code failed to deal with a request."""


class Connection(web.RequestHandler):
    """Made for each socket that is accepted; the TLS handshake begins after that.

    An idle connection is cut after 90 s, and so is one with an incomplete head of a request, however often a byte of it
    comes.

    Attributes:
        source: the caller's address, without its port.
        names: the DNS names in the caller's certificate; empty before it has shown one.
        serial: the certificate's serial number.
        is_lost: the connection has ended, or was dropped.
        through: the member that passes it on; empty if the connection is direct.
    """

    def __init__(
        self, http: web.Server, channel: socket.socket | None, source: str, keeper: Listener, through: NodeName = ""
    ) -> None:
        """``channel``: None for a connection that was made before."""
        super().__init__(
            http,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # as AppRunner does it
            keepalive_timeout=_KEEP_IDLE_S,
            # What is left of a refused message is read at its sender's rate, by our own handler.
            lingering_time=0.0,
            # An attacker's gzip would otherwise be unpacked before any limit.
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
        """Whether the TLS handshake was completed."""
        return self._channel is not None

    def drop(self) -> None:
        """End the connection at once, in whatever state it is."""
        self.is_lost = True
        if self._channel is not None:
            self._channel.abort()
        elif self._socket is not None:
            # During the handshake, asyncio keeps the transport to itself, and ends it when the stream ends.
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The handshake is over (asyncio.Protocol)."""
        self._channel = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        if self.is_lost:
            self.drop()
            return
        certificate: dict[str, Any] = transport.get_extra_info("peercert") or {}
        self.names = tuple(name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS")
        self.serial = int(certificate.get("serialNumber", "0"), 16)
        kind = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        if kind == LANE or (kind == PASS and self._socket is not None):
            self._keeper.turns(self, self._channel, kind)  # type: ignore[arg-type]  # it was set just now
            return
        super().connection_made(transport)
        self._keeper.proven(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        """The connection has ended (asyncio.Protocol)."""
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
        """Answer a request that the parser refuses; aiohttp would send a page, and log a traceback each time."""
        if status < web.HTTPInternalServerError.status_code:
            self._keeper.at_fault(self, "sent something that is not an HTTP request, or has too long a head")
        else:
            self._keeper.has_bug(exc or RuntimeError(message))
        response = web.Response(status=status)
        response.force_close()
        return response


PROVE_WITHIN_S = 5.0
"""A handshake takes milliseconds; this is for bad networks. A caller that is not a member is heard for as long."""
HANDSHAKES_PER_S = 10.0
"""For one address, after a burst that is large enough for all members. A handshake costs a millisecond or two."""

_BACKLOG = 128
_ACCEPTS_AT_ONCE = 16
_ACCEPT_AGAIN_S = 1.0
_SHUTDOWN_S = 2.0
_NO_RESOURCES = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}


class TlsAcceptor:
    """Accepts connections and has them prove a certificate of the authority, or end.

    Attributes:
        tls: the settings for each connection that is accepted from now on; may be replaced at any time.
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
        """Set the bounds for a cluster of this size, whose nodes may all call at once, and from one address."""
        self._unproven.per_group = 16 + 2 * members
        self._unproven.total = 64 + 4 * members
        self._turnstile = KeyedRateLimiter(HANDSHAKES_PER_S, 32.0 + 4 * members)

    async def open(self, host: str, port: int) -> None:
        """Listen. Raises OSError."""
        self._listeners = await _listen(host, port)
        for listener in self._listeners:
            self._watch(listener)

    async def close(self) -> None:
        """Accept no more connections, and end the unproven ones."""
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
        """Stop watching a connection: it has shown a member's certificate, or ended."""
        self._unproven.leave(connection)
        deadline = self._deadlines.pop(connection, None)
        if deadline is not None:
            deadline.cancel()

    # --- one connection's way in -------------------------------------------------------------------------------------

    def _watch(self, listener: socket.socket) -> None:
        if listener in self._listeners:
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        """Accept a few waiting connections; the loop calls again while there are more."""
        for _ in range(_ACCEPTS_AT_ONCE):
            try:
                channel, address = listener.accept()
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                if error.errno not in _NO_RESOURCES:
                    continue  # the caller is gone already (accept(2))
                # The listener stays readable: without a pause the loop would do nothing else.
                todo = "allow the node more open files (LimitNOFILE)"
                self._complaints.say(THIS_NODE, f"can't accept connections now: {error.strerror}; {todo}")
                loop = asyncio.get_running_loop()
                loop.remove_reader(listener)
                loop.call_later(_ACCEPT_AGAIN_S, self._watch, listener)
                return
            self._take_in(channel, str(address[0]))

    def _take_in(self, channel: socket.socket, address: str) -> None:
        source = _source_of(address)
        if not self._turnstile.admits(source, self._clock()):
            self._complaints.say(STRANGERS, "connect too often from one address", address)
            channel.close()
            return
        channel.setblocking(False)
        connection = self._make(channel, address)
        for oldest in self._unproven.enter(connection, source):
            self._complaints.say(STRANGERS, "too many connections without a member's certificate", oldest.source)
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
                ssl_handshake_timeout=2 * PROVE_WITHIN_S,  # the deadline is ours, and comes first
                # A caller that doesn't confirm the end of the connection is as good as gone.
                ssl_shutdown_timeout=_SHUTDOWN_S,
            )
        except OSError as error:
            if not connection.is_lost:
                self._complaints.say(STRANGERS, f"the TLS handshake failed ({_reason_of(error)})", connection.source)
        finally:
            if not connection.is_made:
                self.release(connection)

    def _too_late(self, connection: Connection) -> None:
        reason = f"no member's certificate within {PROVE_WITHIN_S:g} s"
        self._complaints.say(STRANGERS, reason, connection.source)
        self.release(connection)
        connection.drop()


def _source_of(address: str) -> object:
    """Return what a caller can't choose at will: its IPv4 address, or the /64 network of its IPv6 address."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    return ip if ip.version == 4 else int(ip) >> 64


def _reason_of(error: OSError) -> str:
    """Return the reason, without any text from the caller."""
    if isinstance(error, ssl.SSLError):
        return error.reason or type(error).__name__
    return error.strerror or type(error).__name__


async def _listen(host: str, port: int) -> list[socket.socket]:
    """Return non-blocking listening sockets, on those addresses of a host's name that this machine has.

    Raises:
        OSError: it has none of them, or the port is taken on one.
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
                continue  # such as ::1 for localhost, on a machine without IPv6
            for taken in listeners:
                taken.close()
            raise problem from None
        listener.setblocking(False)
        listeners.append(listener)
    if not listeners:
        raise problem
    return listeners
