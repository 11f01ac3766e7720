"""The listening side: checks who calls, and what and how much is sent."""

import asyncio
import contextlib
import errno
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Collection
from typing import Protocol

from aiohttp import web

from appliance.common.clock import Clock
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Monotonic, NodeName
from appliance.mesh.client import MESSAGES_PATH, time_allowed_s
from appliance.mesh.fault_log import STRANGERS, THIS_NODE, PeerFaultLog
from appliance.mesh.headers import LONG_TYPES, SHORT_MESSAGE_BYTES, MessageHeaders, label_of, read_label
from appliance.mesh.limits import REFUSED_S, EvictingSet, PeerQuota, limits_of
from appliance.mesh.listener import Connection, TlsAcceptor
from appliance.mesh.relay import BufferedConnection
from appliance.mesh.stream_manager import StreamManager
from appliance.pki.identity import LANE
from appliance.protocol.messages import MeshMessage, decode_mesh

# Where a message's bytes are kept while they arrive: in memory, or in a file if the message is long.
#
# A message may be as large as a model, and each peer may be sending one: together they would take more memory than the
# node has. The system keeps a file's bytes in memory as long as there is room, and no longer.


LONG_BYTES = 16 * 1024 * 1024
"""From this length on, a message goes into a file."""


class BodyFile(Protocol):
    """A private file that is deleted when nobody holds it any more."""

    def write(self, part: bytes) -> None:
        """Append. Blocks; raises StateError."""

    def content(self) -> memoryview:
        """Return all that was written, mapped into memory. Raises StateError."""


Spool = Callable[[], BodyFile]
"""Makes a file. Blocks; raises StateError."""


class Body:
    """The bytes of one message, whose length is known from the beginning."""

    def __init__(self, length: int, spool: Spool | None) -> None:
        """``spool``: None to keep messages of any length in memory."""
        self._spool = spool if length >= LONG_BYTES else None
        self._file: BodyFile | None = None
        self._memory = memoryview(bytearray(length if self._spool is None else 0))
        self._filled = 0

    async def write(self, part: bytes) -> None:
        """Append the next bytes. Raises StateError."""
        if self._spool is None:
            self._memory[self._filled : self._filled + len(part)] = part
            self._filled += len(part)
            return
        if self._file is None:
            self._file = await asyncio.to_thread(self._spool)
        await asyncio.to_thread(self._file.write, part)

    def content(self) -> memoryview:
        """Return the message, all of which was written. Raises StateError."""
        return self._memory if self._file is None else self._file.content()


_log = logging.getLogger(__name__)
_CONNECTIONS_PER_MEMBER = 4
"""A member has one, and for a moment two when it starts anew. A member that has more loses its oldest."""
_STOP_S = 1.0
_LINGER_S = 1.0

OnMessage = Callable[[NodeName, MeshMessage], None]
Wants = Callable[[NodeName, MessageHeaders], str | None]
"""Takes each message's label. Returns None to take the message, else why it is of no use, for the log at level debug.
The body is then read and thrown away, and the sender gets the same answer as if it had been taken: an early answer
would cost the connection, and would show on the network whom an envelope is for. It may raise RemoteError, which
refuses the message.
"""


class _Refusal(Exception):  # noqa: N818 - an answer, not an error
    def __init__(self, status: int, reason: str, at_fault: str = "") -> None:
        """``at_fault``: the node at fault, if not the caller."""
        super().__init__(reason)
        self.status = status
        self.reason = reason
        self.at_fault = at_fault


class Server:
    """Takes messages from members, on TLS connections that prove the sender's name.

    What a caller can cost is bounded: connections that have proven nothing (``TlsAcceptor``), connections and bytes on their
    way for each member, and the rates of each member (``rates``).

    Args:
        members: the names that may send.
        max_message_bytes: a longer message is refused by its declared length, before it is read.
        on_message: called on the event loop, in the order in which messages arrive from one peer. It may raise
            RemoteError, which refuses the message.
        wants: see ``Wants``; None takes all.
        spool: for long messages; None keeps them in memory too.

    Attributes:
        serials: of the certificate with which each member called last.
        held_back: for each member, how many of its messages had to wait, or were refused, for their number or size.
    """

    def __init__(
        self,
        members: Collection[NodeName],
        max_message_bytes: int,
        on_message: OnMessage,
        clock: Clock,
        *,
        wants: Wants | None = None,
        spool: Spool | None = None,
    ) -> None:
        self._members = frozenset(members)
        self._max_message_bytes = max_message_bytes
        self._on_message = on_message
        self._wants = wants
        self._spool = spool
        self._clock = clock
        self.complaints = self._complaints = PeerFaultLog(clock)
        self._connections: EvictingSet[Connection] = EvictingSet(per_group=_CONNECTIONS_PER_MEMBER)
        self._bodies: EvictingSet[Connection] = EvictingSet(per_group=max_message_bytes)
        self._allowances: dict[str, PeerQuota] = {}
        self._http: web.Server | None = None
        self._door: TlsAcceptor | None = None
        self._lanes: StreamManager | None = None
        self.held_back: Counter[NodeName] = Counter()
        self.serials: dict[NodeName, int] = {}

    # --- its life ----------------------------------------------------------------------------------------------------

    async def start(
        self, node: NodeName, host: str, port: int, tls: ssl.SSLContext, lanes: StreamManager | None = None
    ) -> None:
        """Listen. ``lanes`` take the connections that are not HTTP.

        Raises:
            OperatorError: the port is in use, or the address is not this machine's.
        """
        self._lanes = lanes
        # A caller that hangs up ends its handler, too: else handlers that wait for their turn would pile up.
        self._http = http = web.Server(self._answer, handler_cancellation=True)

        def make(channel: socket.socket, source: str) -> Connection:
            return Connection(http, channel, source, self)

        self._door = TlsAcceptor(tls, len(self._members), make, self._complaints, self._clock)
        try:
            await self._door.open(host, port)
        except OSError as error:
            raise OperatorError(_listen_problem(error, node, host, port)) from None

    def set_tls(self, tls: ssl.SSLContext) -> None:
        """Use these settings for each new connection."""
        if self._door is not None:
            self._door.tls = tls

    def drop(self, serials: Collection[int]) -> None:
        """End the connections that were made with these certificates."""
        for connection in list(self._connections):
            if connection.serial in serials:
                connection.drop()

    def set_members(self, members: Collection[NodeName]) -> None:
        """Take messages from these from now on, and from nobody else."""
        if len(members) != len(self._members):
            self._allowances.clear()  # the limits have changed
            if self._door is not None:
                self._door.expect(len(members))
        self._members = frozenset(members)

    async def stop(self) -> None:
        """Stop listening; handlers that still run get a second."""
        if self._door is not None:
            await self._door.close()
        if self._http is not None:
            self._http.pre_shutdown()
            await self._http.shutdown(_STOP_S)
        for connection in self._connections:
            connection.drop()

    # --- connections -------------------------------------------------------------------------------------------------

    def proven(self, connection: Connection) -> None:
        """Count a connection for the member whose certificate it showed; a stranger's stays unproven."""
        peer = self._member_of(connection)
        if peer is None or self._door is None:
            return
        self._door.release(connection)
        self.serials[peer] = connection.serial
        for oldest in self._connections.enter(connection, peer):
            self._complaints.say(peer, "has too many connections; the oldest is closed")
            oldest.drop()

    def turns(self, connection: Connection, transport: asyncio.Transport, kind: str) -> None:
        """Hand a connection over to the lanes, or to their ``Ways``."""
        self.lost(connection)
        peer = self._member_of(connection)
        if self._lanes is None:
            transport.abort()
        elif kind == LANE:
            if peer is not None:
                self.serials[peer] = connection.serial
            self._lanes.accept(connection.names, transport, connection.through)
        elif peer is not None:
            self._lanes.ways.accept(peer, transport)
        else:
            self._complaints.say(STRANGERS, "is not a member of this cluster", connection.source)
            transport.abort()

    def serve(self, held: BufferedConnection, through: NodeName) -> None:
        """Answer on a connection that this node has opened itself, or that a third member passes on."""
        if self._http is not None:
            held.hand_over(Connection(self._http, None, through or "dialled from here", self, through))

    def lost(self, connection: Connection) -> None:
        """Forget a connection that has ended."""
        self._connections.leave(connection)
        if self._door is not None:
            self._door.release(connection)

    def at_fault(self, connection: Connection, reason: str) -> None:
        """Say what a caller did wrong."""
        peer = self._member_of(connection)
        if peer is None:
            self._complaints.say(STRANGERS, reason, connection.source)
        else:
            self._complaints.say(peer, reason)

    def has_bug(self, error: BaseException) -> None:
        """Say that a request met a fault of ours."""
        self._complaints.bug(error)

    def _member_of(self, connection: Connection) -> NodeName | None:
        """Return the member whose certificate this connection showed; None for a stranger."""
        return next((name for name in connection.names if name in self._members), None)

    # --- messages ----------------------------------------------------------------------------------------------------

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        connection = request.protocol
        if not isinstance(connection, Connection):
            raise TypeError("the HTTP server serves connections that the door took in, and no others")
        peer = self._member_of(connection)
        try:
            if peer is None:
                raise _Refusal(403, "is not a member of this cluster")
            await self._take(request, connection, peer)
        except _Refusal as refusal:
            caller = peer or ", ".join(connection.names) or "a nameless caller"
            self._complaints.say(refusal.at_fault or caller, refusal.reason)
            return await self._refuse(request, peer or STRANGERS, refusal.status)
        except RemoteError as error:
            self._complaints.say(peer or STRANGERS, error.reason)
            return await self._refuse(request, peer or STRANGERS, 400)
        except (ConnectionError, web.RequestPayloadError):
            # The caller ended in the middle of its message. If it still runs, it sends it again, on a new connection.
            return web.Response(status=400)
        return web.Response(status=204)

    async def _take(self, request: web.BaseRequest, connection: Connection, peer: NodeName) -> None:
        length = request.content_length
        await self._wait_for_turn(peer, length or 0)
        if request.path != MESSAGES_PATH or request.method != "POST":
            raise _Refusal(404, "asked for what is not there")
        if length is None or length > self._max_message_bytes:
            limit = self._max_message_bytes
            raise _Refusal(413, f"sent a message that is longer than {limit} bytes, or of no stated length")
        # A connection has one message on its way. Another one of this member that still waits for the rest of its
        # message was given up, or is one too many.
        for oldest in self._bodies.enter(connection, peer, length):
            oldest.drop()
        try:
            async with asyncio.timeout(time_allowed_s(length)):
                message = await self._read(request, peer, length)
        except TimeoutError:
            raise _Refusal(408, "sent a message too slowly") from None
        except StateError as error:
            raise _Refusal(507, str(error), THIS_NODE) from None
        finally:
            self._bodies.leave(connection)
        if message is not None:
            self._on_message(peer, message)

    async def _wait_for_turn(self, peer: NodeName, length: int) -> None:
        """Count a message, and read nothing more of this peer until it is within its rate again."""
        now = self._clock()
        allowance = self._allowance(peer, now)
        wait_s = 0.0
        if not allowance.refused_s(now):
            wait_s = allowance.spend(min(length, self._max_message_bytes), now)
        if allowance.refused_s(now):
            self.held_back[peer] += 1
            raise _Refusal(429, f"goes on sending more than its share: it is refused for {REFUSED_S:g} s")
        if wait_s > 0:
            self.held_back[peer] += 1
            self._complaints.say(peer, "sends more than its share: it has to wait")
            await asyncio.sleep(wait_s)

    async def _read(self, request: web.BaseRequest, peer: NodeName, length: int) -> MeshMessage | None:
        """Read a message of a declared length; None if it is of no use, by its label. Raises StateError."""
        label = read_label(request.headers)
        if length > SHORT_MESSAGE_BYTES and label.type not in LONG_TYPES:
            raise RemoteError("sent a message that is longer than its type can be")
        if self._wants is not None and (reason := self._wants(peer, label)) is not None:
            _log.debug("mesh: a %s from %s is of no use: %s", label.type, peer, reason)
            while await request.content.readany():
                pass
            return None
        body = Body(length, self._spool)
        while part := await request.content.readany():
            await body.write(part)
        message = decode_mesh(body.content())
        if label_of(message) != label:
            raise RemoteError("sent a message whose HTTP headers say another thing than the message")
        return message

    async def _refuse(self, request: web.BaseRequest, peer: str, status: int) -> web.Response:
        """Answer a refused message. For a second, the rest of it is read at the sender's rate, and thrown away.

        A connection that is closed with bytes unread breaks, and the sender would not see the answer. A member that
        sent a whole bad message keeps its connection: a new one would cost both sides more.
        """
        response = web.Response(status=status)
        if status == web.HTTPTooManyRequests.status_code:
            response.headers["Retry-After"] = f"{REFUSED_S:.0f}"
        else:
            with contextlib.suppress(TimeoutError, ConnectionError, web.RequestPayloadError):
                await self._linger(request, peer)
        if status != web.HTTPBadRequest.status_code or not request.content.at_eof():
            response.force_close()
        return response

    async def _linger(self, request: web.BaseRequest, peer: str) -> None:
        async with asyncio.timeout(_LINGER_S):
            while part := await request.content.readany():
                now = self._clock()
                await asyncio.sleep(self._allowance(peer, now).spend(len(part), now, messages=0))

    def _allowance(self, peer: str, now: Monotonic) -> PeerQuota:
        allowance = self._allowances.get(peer)
        if allowance is None:
            limits = limits_of(len(self._members), self._max_message_bytes)
            allowance = self._allowances[peer] = PeerQuota(limits, now)
        return allowance


def _listen_problem(error: OSError, node: NodeName, host: str, port: int) -> str:
    key = f"cluster.members.{node}"
    if error.errno == errno.EADDRINUSE:
        return f"{key}.mesh_port: port {port} is in use by another process; stop that one, or choose another port"
    if error.errno == errno.EACCES:
        return f"{key}.mesh_port: port {port} needs privileges; choose one above 1023"
    return f"{key}.host: can't listen on {host} ({error.strerror or error}); it must be an address of this machine"
