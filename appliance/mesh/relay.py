"""Reaches outbound-only peers, by a reverse connection or through a relay node.

A node that needs a connection sends a one-time ticket on a consensus stream. The other side dials back and presents it:

    reverse:  a -> b: DIAL_BACK(ticket).  b dials a and sends the ticket. They proceed as if a had dialed b.
    relayed:  a dials r and sends (ticket, b).  r -> b: DIAL_BACK(ticket, relayed).  b dials r and sends the ticket.
              r splices the two connections.

A relayed connection carries end-to-end TLS between ``a`` and ``b``, so ``r`` can neither read nor modify the traffic.
"""

import asyncio
import contextlib
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.settings import Member
from appliance.mesh.dialer import Dialler
from appliance.mesh.fault_log import PeerFaultLog
from appliance.pki.identity import PASS, POST

_MOST_BYTES = 64 * 1024


class BufferedConnection(asyncio.Protocol):
    """Buffers incoming bytes until the connection is handed over to another protocol.

    Attributes:
        transport: set once the connection is established.
    """

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self._content = bytearray()
        self._news = asyncio.Event()
        self._is_made = self._is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport (asyncio.Protocol)."""
        self.transport = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        self._is_made = True
        self.data_received(b"")  # with nested TLS, the first bytes can arrive before this call

    def data_received(self, data: bytes) -> None:
        """Buffer the bytes, and pause reading when the buffer is full (asyncio.Protocol)."""
        self._content += data
        self._news.set()
        if self._is_made and len(self._content) > _MOST_BYTES:
            self.transport.pause_reading()

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 - asyncio's signature
        """Wake up a waiting reader (asyncio.Protocol)."""
        self._is_lost = True
        self._news.set()

    async def take(self, count: int) -> bytes:
        """Read exactly ``count`` bytes. Raises ConnectionError if the connection closes first."""
        while len(self._content) < count:
            if self._is_lost:
                raise ConnectionResetError("closed by the peer")
            self._news.clear()
            await self._news.wait()
        taken = bytes(self._content[:count])
        del self._content[:count]
        return taken

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Pass the connection and the buffered bytes to another protocol. Raises ConnectionError if it is closed."""
        if self._is_lost:
            raise ConnectionResetError("closed by the peer")
        transport = self.transport
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        owner = transport.get_protocol()  # the new protocol may have handed it over in turn
        if self._content and isinstance(owner, asyncio.Protocol):
            owner.data_received(bytes(self._content))
        transport.resume_reading()


TICKET_BYTES = 16
ANSWER_WITHIN_S = 5.0
PASSED_ON = 256
"""The maximum number of connections that this node relays at once."""
_EACH = 64
"""The per-member limit on relayed connections, and on concurrent dial-backs."""
_THROUGH = b"through"
_UNHEARD_MS = 30_000
_TCP_USER_TIMEOUT = 18

Serve = Callable[[BufferedConnection, NodeName], None]
"""Serves a connection on which the peer sends requests. The second argument is the relay node, or empty."""


class RelayHost(Protocol):
    """The services that ``Relay`` needs from the stream manager."""

    def place(self, peer: NodeName) -> Member:
        """Return a member's address. Raises ConnectionAbortedError if it has just been removed."""

    def call(self, peer: NodeName, content: bytes) -> None:
        """Send ``DIAL_BACK`` to a peer that dials this node. Raises ConnectionError if it does not."""

    def relays_to(self, peer: NodeName) -> list[NodeName]:
        """Return the members that can relay to a peer."""


class _Pipe(asyncio.Protocol):
    """Forwards incoming bytes to another transport, with backpressure."""

    def __init__(self, other: asyncio.Transport, ended: Callable[[], None]) -> None:
        self._other = other
        self._ended = ended

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        channel = transport.get_extra_info("socket")
        if channel is not None:
            with contextlib.suppress(OSError):
                channel.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, _UNHEARD_MS)

    def data_received(self, data: bytes) -> None:
        self._other.write(data)

    def pause_writing(self) -> None:
        self._other.pause_reading()

    def resume_writing(self) -> None:
        self._other.resume_reading()

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 - asyncio's signature
        self._other.close()
        self._ended()


class Relay:
    """Requests, answers and relays reverse connections. All methods must run on the event loop.

    Args:
        serve: see ``Serve``.
    """

    def __init__(self, lanes: RelayHost, dialler: Dialler, complaints: PeerFaultLog, serve: Serve) -> None:
        self._lanes = lanes
        self._dialler = dialler
        self._complaints = complaints
        self._serve = serve
        self._wanted: dict[bytes, tuple[NodeName, asyncio.Future[BufferedConnection]]] = {}
        self._passed_on: Counter[NodeName] = Counter()
        self._ends: set[asyncio.Transport] = set()
        self._answering: Counter[NodeName] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Abort all relayed connections and cancel pending dial-backs."""
        for end in list(self._ends):
            end.abort()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # --- requesting a connection -------------------------------------------------------------------------------------

    async def open(self, peer: NodeName) -> BufferedConnection:
        """Return a reverse or relayed connection for sending requests to a peer. Raises OSError if both fail."""
        with contextlib.suppress(ConnectionError):
            return await self._call(peer, secrets.token_bytes(TICKET_BYTES))
        for third in self._lanes.relays_to(peer):
            with contextlib.suppress(OSError):
                return await self.through(third, peer, POST)
        raise ConnectionRefusedError("no relay to it is available")

    async def through(self, third: NodeName, peer: NodeName, kind: str) -> BufferedConnection:
        """Return a connection to a peer through the given relay node. Raises OSError."""
        ticket = secrets.token_bytes(TICKET_BYTES)
        outer, inner = await self._dial(third, ticket, peer), BufferedConnection()
        try:
            inner.connection_made(await self._dialler.within(outer, inner, kind, peer))
        except BaseException:
            outer.abort()
            raise
        return inner

    async def _call(self, peer: NodeName, ticket: bytes, about: bytes = b"") -> BufferedConnection:
        """Ask a peer to dial this node, and wait for the connection. Raises OSError."""
        answer: asyncio.Future[BufferedConnection] = asyncio.get_running_loop().create_future()
        self._wanted[ticket] = peer, answer
        try:
            self._lanes.call(peer, ticket + about)
            async with asyncio.timeout(ANSWER_WITHIN_S):
                return await answer
        finally:
            del self._wanted[ticket]

    async def _dial(self, to: NodeName, ticket: bytes, peer: NodeName = "") -> asyncio.Transport:
        transport = await self._dialler.dial(to, self._lanes.place(to), PASS, BufferedConnection())
        name = peer.encode()
        transport.write(ticket + bytes([len(name)]) + name)
        return transport

    # --- dialing back ------------------------------------------------------------------------------------------------

    def called(self, caller: NodeName, content: bytes) -> None:
        """Handle a peer's request to be dialed back. Raises RemoteError if it is malformed or over the limit."""
        ticket, about = content[:TICKET_BYTES], content[TICKET_BYTES:]
        if len(ticket) < TICKET_BYTES or about not in {b"", _THROUGH}:
            raise RemoteError("sent a malformed dial-back request")
        if self._answering[caller] >= _EACH:
            raise RemoteError("sent too many dial-back requests")
        self._answering[caller] += 1
        task = self._begin(self._answer(ticket, caller, is_passed_on=bool(about)))
        task.add_done_callback(lambda _: self._answering.subtract([caller]))

    async def _answer(self, ticket: bytes, caller: NodeName, *, is_passed_on: bool) -> None:
        transport = await self._dial(caller, ticket)
        held = transport.get_protocol()
        assert isinstance(held, BufferedConnection)  # noqa: S101 - see _dial
        try:
            if is_passed_on:
                inner = BufferedConnection()
                inner.connection_made(await self._dialler.within(transport, inner, POST, None))
                held = inner
            self._serve(held, caller if is_passed_on else "")
        except BaseException:
            transport.abort()
            raise

    # --- accepting a ticket ------------------------------------------------------------------------------------------

    def accept(self, peer: NodeName, transport: asyncio.Transport) -> None:
        """Accept a connection on which a member will present a ticket."""
        held = BufferedConnection()
        transport.set_protocol(held)
        held.connection_made(transport)
        task = self._begin(self._receive(peer, held))
        task.add_done_callback(lambda done: transport.abort() if done.cancelled() else None)

    async def _receive(self, peer: NodeName, held: BufferedConnection) -> None:
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S):
                ticket = await held.take(TICKET_BYTES)
                (length,) = await held.take(1)
                wanted = (await held.take(length)).decode(errors="replace")
            if wanted:
                await self._join(peer, held, ticket, wanted)
                return
            called, answer = self._wanted.get(ticket, ("", None))
            if answer is None or answer.done() or called != peer:
                self._complaints.say(peer, "presented an unknown or expired dial-back ticket")
                raise ConnectionRefusedError
            answer.set_result(held)
        except BaseException:
            held.transport.abort()
            raise

    async def _join(self, peer: NodeName, held: BufferedConnection, ticket: bytes, wanted: NodeName) -> None:
        """Ask ``target`` to dial back, and splice its connection with that of ``peer``. Raises OSError."""
        if self._passed_on.total() >= PASSED_ON or self._passed_on[peer] >= _EACH:
            self._complaints.say(peer, f"exceeded the limit on relayed connections ({_EACH} per member)")
            raise ConnectionRefusedError
        if ticket in self._wanted:
            raise ConnectionRefusedError
        self._passed_on[peer] += 1
        self._ends.add(held.transport)

        def ended() -> None:
            if held.transport in self._ends:
                self._ends.remove(held.transport)
                self._passed_on[peer] -= 1

        try:
            other = await self._call(wanted, ticket, _THROUGH)
            try:
                other.hand_over(_Pipe(held.transport, ended))
                held.hand_over(_Pipe(other.transport, ended))
            except OSError:
                other.transport.abort()
                raise
        except BaseException:
            ended()
            raise

    def _begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        async def quietly() -> None:
            with contextlib.suppress(OSError):  # the requesting side retries, possibly through another relay
                await work

        task = asyncio.get_running_loop().create_task(quietly())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: work.close())  # a task cancelled before it starts never awaits the coroutine
        return task
