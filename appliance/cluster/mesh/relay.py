"""Reaches outbound-only peers, which accept no inbound connections, by a reverse connection or through a relay node.

A node that needs a connection sends a one-time random ticket on a consensus stream. The other side dials back and
presents it. Below, ``a`` wants to reach the outbound-only peer ``b``, and ``r`` is a relay node:

    reverse:  a -> b: DIAL_BACK(ticket).  b dials a and sends the ticket. They proceed as if a had dialed b.
    relayed:  a dials r and sends (ticket, b).  r -> b: DIAL_BACK(ticket, relayed).  b dials r and sends the ticket.
              r splices the two connections.

A relayed connection carries end-to-end TLS between ``a`` and ``b``, so ``r`` can neither read nor modify the traffic.
"""

import asyncio
import contextlib
import secrets
import socket
import weakref
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from typing import Protocol

from appliance.cluster.mesh.dialer import Dialer
from appliance.cluster.mesh.misbehaviour_log import PeerFaultLog
from appliance.cluster.pki.identity import ALPN_HTTP, ALPN_RELAY
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.protocol.settings import Member

_MAX_BUFFER_BYTES = 64 * 1024


class BufferedConnection(asyncio.Protocol):
    """Buffers incoming bytes until the connection is handed over to another protocol.

    Attributes:
        transport: set once the connection is established.
    """

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self._buffer = bytearray()
        self._wakeup = asyncio.Event()
        self._is_established = False
        self._is_closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport (asyncio.Protocol)."""
        self.transport = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        self._is_established = True
        # Pause reading if the buffer is full already: with nested TLS, bytes can arrive before this call.
        self.data_received(b"")

    def data_received(self, data: bytes) -> None:
        """Buffer the bytes, and pause reading when the buffer is full (asyncio.Protocol)."""
        self._buffer += data
        self._wakeup.set()
        if self._is_established and len(self._buffer) > _MAX_BUFFER_BYTES:
            self.transport.pause_reading()

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 - asyncio's signature
        """Wake up a waiting reader (asyncio.Protocol)."""
        self._is_closed = True
        self._wakeup.set()

    async def read_exactly(self, count: int) -> bytes:
        """Read exactly ``count`` bytes. Raises ConnectionError if the connection closes first."""
        while len(self._buffer) < count:
            if self._is_closed:
                raise ConnectionResetError("closed by the peer")
            self._wakeup.clear()
            await self._wakeup.wait()

        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Pass the connection and the buffered bytes to another protocol. Raises ConnectionError if it is closed."""
        if self._is_closed:
            raise ConnectionResetError("closed by the peer")

        transport = self.transport
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

        owner = transport.get_protocol()  # the new protocol may have handed it over in turn
        if self._buffer and isinstance(owner, asyncio.Protocol):
            owner.data_received(bytes(self._buffer))
        transport.resume_reading()


TICKET_BYTES = 16
DIAL_BACK_TIMEOUT_S = 10.0
"""Allows for a peer that dials through a proxy on a slow link."""
MAX_RELAYED = 256
"""The maximum number of connections that this node relays at once."""
_MAX_PER_MEMBER = 64
"""The per-member limit on relayed connections, and on concurrent dial-backs."""
_RELAYED_FLAG = b"through"
_USER_TIMEOUT_MS = 30_000
_TCP_USER_TIMEOUT = 18

Serve = Callable[[BufferedConnection, NodeName], None]
"""Serves a connection on which the peer sends requests. The second argument is the relay node, or empty."""


class RelayHost(Protocol):
    """The services that ``Relay`` needs from the stream manager."""

    def get_member(self, peer: NodeName) -> Member:
        """Return a member's address. Raises ConnectionAbortedError if it has just been removed."""

    def request_dial_back(self, peer: NodeName, content: bytes) -> None:
        """Send ``DIAL_BACK`` to a peer that dials this node. Raises ConnectionError if it does not."""

    def relays_to(self, peer: NodeName) -> list[NodeName]:
        """Return the members that can relay to a peer."""


class _Pipe(asyncio.Protocol):
    """Forwards incoming bytes to another transport, with backpressure."""

    def __init__(self, other: asyncio.Transport, on_closed: Callable[[], None]) -> None:
        self._other = other
        self._on_closed = on_closed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        sock = transport.get_extra_info("socket")
        if sock is not None:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, _USER_TIMEOUT_MS)

    def data_received(self, data: bytes) -> None:
        self._other.write(data)

    def pause_writing(self) -> None:
        self._other.pause_reading()

    def resume_writing(self) -> None:
        self._other.resume_reading()

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 - asyncio's signature
        self._other.close()
        self._on_closed()


class Relay:
    """Sets up reverse and relayed connections, as requester, target or relay. All methods must run on the event loop.

    Args:
        serve: called with each connection that this node opened by dialing back, to serve the peer's requests on it.
    """

    def __init__(self, host: RelayHost, dialer: Dialer, fault_log: PeerFaultLog, serve: Serve) -> None:
        self._host = host
        self._dialer = dialer
        self._fault_log = fault_log
        self._serve = serve

        self._pending_tickets: dict[bytes, tuple[NodeName, asyncio.Future[BufferedConnection]]] = {}
        self._attempts: Counter[NodeName] = Counter()
        self._relayed_count: Counter[NodeName] = Counter()
        self._relayed_transports: set[asyncio.Transport] = set()
        self._dial_back_count: Counter[NodeName] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._open_transports: weakref.WeakSet[asyncio.Transport] = weakref.WeakSet()
        self._is_closed = False

    async def close(self) -> None:
        """Abort all reverse and relayed connections, even those in a graceful shutdown, and cancel dial-backs."""
        self._is_closed = True
        for transport in list(self._open_transports):
            transport.abort()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # --- requesting a connection -------------------------------------------------------------------------------------

    async def open(self, peer: NodeName) -> BufferedConnection:
        """Return a reverse or relayed connection for sending requests to a peer. Raises OSError if both fail."""
        with contextlib.suppress(ConnectionError):
            return await self._request_dial_back(peer, secrets.token_bytes(TICKET_BYTES))

        relays = deque(self._host.relays_to(peer))
        relays.rotate(-self._attempts[peer])
        for relay in relays:
            self._attempts[peer] += 1  # the next connection tries another relay first, in case this one hangs
            with contextlib.suppress(OSError):
                return await self.open_via(relay, peer, ALPN_HTTP)
        raise ConnectionRefusedError("no relay to it is available")

    async def open_via(self, relay: NodeName, peer: NodeName, alpn: str) -> BufferedConnection:
        """Return a connection to a peer through the given relay node. Raises OSError."""
        ticket = secrets.token_bytes(TICKET_BYTES)
        outer = await self._dial(relay, ticket, peer)

        inner = BufferedConnection()
        try:
            inner_transport = await self._dialer.start_inner_tls(outer, inner, alpn, peer)
            inner.connection_made(inner_transport)
        except BaseException:
            outer.abort()
            raise
        return inner

    async def _request_dial_back(self, peer: NodeName, ticket: bytes, flag: bytes = b"") -> BufferedConnection:
        """Ask a peer to dial this node, and wait for the connection. Raises OSError."""
        future: asyncio.Future[BufferedConnection] = asyncio.get_running_loop().create_future()
        self._pending_tickets[ticket] = peer, future
        try:
            self._host.request_dial_back(peer, ticket + flag)
            async with asyncio.timeout(DIAL_BACK_TIMEOUT_S):
                return await future
        finally:
            del self._pending_tickets[ticket]

    async def _dial(self, to: NodeName, ticket: bytes, peer: NodeName = "") -> asyncio.Transport:
        """Dial the member ``to`` and present a ticket. If ``peer`` is given, ask the member to relay to that peer."""
        member = self._host.get_member(to)
        transport = await self._dialer.dial(to, member, ALPN_RELAY, BufferedConnection())
        self._open_transports.add(transport)

        name = peer.encode()
        length_byte = bytes([len(name)])
        transport.write(ticket + length_byte + name)
        return transport

    # --- dialing back ------------------------------------------------------------------------------------------------

    def on_dial_back_request(self, requester: NodeName, content: bytes) -> None:
        """Handle a peer's request to be dialed back. Raises RemoteError if it is malformed or over the limit."""
        ticket = content[:TICKET_BYTES]
        flag = content[TICKET_BYTES:]
        if len(ticket) < TICKET_BYTES or flag not in {b"", _RELAYED_FLAG}:
            raise RemoteError("sent a malformed dial-back request")
        if self._dial_back_count[requester] >= _MAX_PER_MEMBER:
            raise RemoteError("sent too many dial-back requests")

        self._dial_back_count[requester] += 1
        is_relayed = flag == _RELAYED_FLAG
        task = self._spawn(self._dial_back(ticket, requester, is_relayed=is_relayed))
        task.add_done_callback(lambda _: self._dial_back_count.subtract([requester]))

    async def _dial_back(self, ticket: bytes, requester: NodeName, *, is_relayed: bool) -> None:
        transport = await self._dial(requester, ticket)
        connection = transport.get_protocol()
        assert isinstance(connection, BufferedConnection)  # noqa: S101 - see _dial

        try:
            if is_relayed:
                inner = BufferedConnection()
                inner_transport = await self._dialer.start_inner_tls(transport, inner, ALPN_HTTP, peer=None)
                inner.connection_made(inner_transport)
                self._serve(inner, requester)  # the requester is the relay node
            else:
                self._serve(connection, "")  # a reverse connection has no relay node
        except BaseException:
            transport.abort()
            raise

    # --- accepting a ticket ------------------------------------------------------------------------------------------

    def accept(self, peer: NodeName, transport: asyncio.Transport) -> None:
        """Accept a connection on which a member will present a ticket."""
        if self._is_closed:
            transport.abort()
            return

        self._open_transports.add(transport)
        connection = BufferedConnection()
        transport.set_protocol(connection)
        connection.connection_made(transport)

        def abort_if_cancelled(task: asyncio.Task[None]) -> None:
            if task.cancelled():
                transport.abort()

        task = self._spawn(self._read_ticket(peer, connection))
        task.add_done_callback(abort_if_cancelled)

    async def _read_ticket(self, peer: NodeName, connection: BufferedConnection) -> None:
        """Read a ticket. If a target's name follows, relay to the target; otherwise the peer is dialing back."""
        try:
            async with asyncio.timeout(DIAL_BACK_TIMEOUT_S):
                ticket = await connection.read_exactly(TICKET_BYTES)
                (name_length,) = await connection.read_exactly(1)
                name = await connection.read_exactly(name_length)
                target = name.decode(errors="replace")

            if target:
                await self._splice(peer, connection, ticket, target)
            else:
                self._redeem_ticket(peer, connection, ticket)
        except BaseException:
            connection.transport.abort()
            raise

    def _redeem_ticket(self, peer: NodeName, connection: BufferedConnection, ticket: bytes) -> None:
        """Pass a connection to the task that sent this ticket to the peer. Raises OSError if no task is waiting."""
        if ticket in self._pending_tickets:
            expected_peer, future = self._pending_tickets[ticket]
            if peer == expected_peer and not future.done():
                future.set_result(connection)
                return

        self._fault_log.warn(peer, "presented an unknown or expired dial-back ticket")
        raise ConnectionRefusedError

    async def _splice(self, peer: NodeName, connection: BufferedConnection, ticket: bytes, target: NodeName) -> None:
        """Ask ``target`` to dial back, and splice its connection with the connection of ``peer``. Raises OSError."""
        if self._relayed_count.total() >= MAX_RELAYED or self._relayed_count[peer] >= _MAX_PER_MEMBER:
            self._fault_log.warn(peer, f"exceeded the limit on relayed connections ({_MAX_PER_MEMBER} per member)")
            raise ConnectionRefusedError
        if ticket in self._pending_tickets:
            raise ConnectionRefusedError

        self._relayed_count[peer] += 1
        self._relayed_transports.add(connection.transport)

        def on_closed() -> None:
            if connection.transport in self._relayed_transports:
                self._relayed_transports.remove(connection.transport)
                self._relayed_count[peer] -= 1

        try:
            target_connection = await self._request_dial_back(target, ticket, _RELAYED_FLAG)
            try:
                target_connection.hand_over(_Pipe(connection.transport, on_closed))
                connection.hand_over(_Pipe(target_connection.transport, on_closed))
            except OSError:
                target_connection.transport.abort()
                raise
        except BaseException:
            on_closed()
            raise

    def _spawn(self, coroutine: Coroutine[object, None, None]) -> asyncio.Task[None]:
        async def ignore_os_errors() -> None:
            with contextlib.suppress(OSError):  # the requesting side retries, possibly through another relay
                await coroutine

        task = asyncio.get_running_loop().create_task(ignore_os_errors())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # A task that is cancelled before it starts never awaits the coroutine.
        task.add_done_callback(lambda _: coroutine.close())
        return task
