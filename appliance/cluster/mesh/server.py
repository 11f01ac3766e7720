"""The mesh's HTTP server: authenticates clients, enforces size and rate limits, decodes messages and serves blobs."""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import Collection

from aiohttp import web

from appliance.cluster.mesh.blobs import Blobs
from appliance.cluster.mesh.client import BLOBS_PATH, MAX_PULLS, MESSAGES_PATH, PUSH_SILENCE_TIMEOUT_S
from appliance.cluster.mesh.headers import MAX_SMALL_MESSAGE_BYTES, parse_headers
from appliance.cluster.mesh.limits import BAN_DURATION_S, EvictingSet, PeerQuota, compute_rate_limits
from appliance.cluster.mesh.listen_address import ListenAddress
from appliance.cluster.mesh.listener import Connection, TlsAcceptor
from appliance.cluster.mesh.message_body import BodyBuffer, MessageFilter, OnMessage, Spool, check_length
from appliance.cluster.mesh.misbehaviour_log import THIS_NODE, UNAUTHENTICATED, PeerFaultLog
from appliance.cluster.mesh.probe import PROBE_PATH, answer_probe, get_probe_sizes
from appliance.cluster.mesh.relay import BufferedConnection
from appliance.cluster.mesh.stream_manager import StreamManager
from appliance.cluster.mesh.tcp import OpenSockets
from appliance.cluster.pki.identity import ALPN_STREAM
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.clock import Clock
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.messages import MeshMessage
from appliance.protocol.transfer_messages import decode_blob_request

_log = logging.getLogger(__name__)
_MAX_CONNECTIONS_PER_MEMBER = 2 * (1 + MAX_PULLS)
"""A member needs one connection for messages and one for each pull. After its restart, as many old ones may remain."""
_STOP_TIMEOUT_S = 1.0
_LINGER_S = 1.0

_MAX_BLOB_REQUEST_BYTES = 2048


class _Rejection(Exception):  # noqa: N818 - an HTTP response, not an error
    def __init__(self, status: int, reason: str, at_fault: str = "") -> None:
        """``at_fault`` names the node to blame, if it is not the client."""
        super().__init__(reason)
        self.status = status
        self.reason = reason
        self.at_fault = at_fault


class Server:
    """Receives messages from members over mutually authenticated TLS connections.

    The resources that clients can consume are bounded: unauthenticated connections (``TlsAcceptor``), each member's
    connections and in-flight bytes, and each member's message and byte rates (``PeerQuota``).

    Args:
        members: the nodes that may send.
        max_message_bytes: a message with a larger declared length is rejected before it is read.
        on_message: called on the event loop, in arrival order for each peer. It may raise RemoteError to reject the
            message.
        message_filter: filters messages by sender and headers (``MessageFilter``). None accepts all.
        blobs: answers blob requests.
        spool: creates files for large messages. None keeps them in memory.

    Attributes:
        certificates: the certificate (DER) that each member last connected with.
    """

    def __init__(
        self,
        members: Collection[NodeName],
        max_message_bytes: int,
        on_message: OnMessage,
        clock: Clock,
        *,
        tls: ssl.SSLContext,
        sockets: OpenSockets,
        blobs: Blobs,
        fault_log: PeerFaultLog,
        message_filter: MessageFilter | None,
        spool: Spool | None,
    ) -> None:
        self._members = frozenset(members)
        self._max_message_bytes = max_message_bytes
        self._on_message = on_message
        self._filter = message_filter
        self._spool = spool
        self._clock = clock
        self._blobs = blobs
        self.fault_log = fault_log

        self._connections: EvictingSet[Connection] = EvictingSet(per_group=_MAX_CONNECTIONS_PER_MEMBER)
        self._in_flight: EvictingSet[Connection] = EvictingSet(per_group=max_message_bytes)
        self._quotas: dict[str, PeerQuota] = {}
        self._sockets = sockets

        # Cancel a handler when its client disconnects; otherwise throttled handlers would pile up.
        self._http = web.Server(self._handle_request, handler_cancellation=True)
        self._acceptor = TlsAcceptor(
            tls=tls,
            members=len(self._members),
            connection_factory=self._create_connection,
            fault_log=fault_log,
            clock=clock,
        )
        self._streams: StreamManager
        self.certificates: dict[NodeName, bytes] = {}
        self._trust: TrustStore | None = None

    # --- lifecycle ---------------------------------------------------------------------------------------------------

    async def start(self, address: ListenAddress | None, streams: StreamManager) -> None:
        """Start serving. Connections that are not HTTP are passed to ``streams``.

        Without an address, only reverse and relayed connections are served.

        Raises:
            OperatorError: the port is in use or privileged, or the address is not local to this machine.
        """
        self._streams = streams
        if address is not None:
            try:
                await self._acceptor.open(address.host, address.port)
            except OSError as error:
                raise OperatorError(address.describe_error(error)) from None

    def reauthenticate(self, tls: ssl.SSLContext, trust: TrustStore) -> None:
        """Use ``tls`` for new connections, and abort the connections that ``trust`` rejects.

        A connection whose handshake is in progress is checked when the handshake completes.
        """
        self._acceptor.tls = tls
        self._trust = trust
        for connection in list(self._connections):
            if not self._is_trusted(connection):
                connection.abort()

    def set_members(self, members: Collection[NodeName]) -> None:
        """Replace the set of nodes from which messages are accepted."""
        if len(members) != len(self._members):
            self._quotas.clear()  # the limits have changed
            self._acceptor.set_cluster_size(len(members))
        self._members = frozenset(members)

    async def stop(self) -> None:
        """Stop listening, and give running handlers a second to finish."""
        await self._acceptor.close()
        self._http.pre_shutdown()
        await self._http.shutdown(_STOP_TIMEOUT_S)
        for connection in self._connections:
            connection.abort()

    # --- connections -------------------------------------------------------------------------------------------------

    def _create_connection(self, sock: socket.socket, source: str) -> Connection:
        self._sockets.add(sock)
        return Connection(self._http, sock, source, observer=self)

    def on_authenticated(self, connection: Connection) -> None:
        """Count a connection towards its member's limit. A non-member's connection stays unauthenticated."""
        if not self._is_trusted(connection):
            connection.abort()
            return
        peer = self._identify_member(connection)
        if peer is None or connection.peer is None:
            return

        self._acceptor.release(connection)
        self.certificates[peer] = connection.peer.certificate
        evicted = self._connections.add(connection, group=peer)
        for oldest in evicted:
            self.fault_log.warn(peer, "has too many connections; closing the oldest")
            oldest.abort()

    def on_protocol_switch(self, connection: Connection, transport: asyncio.Transport, alpn: str) -> None:
        """Hand a non-HTTP connection over to the stream manager or its ``Relay``."""
        self.on_closed(connection)  # the connection stays open, but the HTTP server stops tracking it
        peer = self._identify_member(connection)

        if not self._is_trusted(connection):
            transport.abort()
        elif alpn == ALPN_STREAM:
            if peer is not None and connection.peer is not None:
                self.certificates[peer] = connection.peer.certificate
            self._streams.accept(connection.names, transport, connection.via)
        elif peer is not None:
            self._streams.relay.accept(peer, transport)
        else:
            self.fault_log.warn(UNAUTHENTICATED, "is not a member of this cluster", connection.source)
            transport.abort()

    def serve(self, connection: BufferedConnection, via: NodeName) -> None:
        """Serve requests on a connection that the member ``via`` relays or, if empty, on a reverse connection."""
        source = via or "reverse connection"
        handler = Connection(self._http, sock=None, source=source, observer=self, via=via)
        connection.hand_over(handler)

    def on_closed(self, connection: Connection) -> None:
        """Stop tracking a connection."""
        self._connections.discard(connection)
        self._acceptor.release(connection)

    def on_bad_request(self, connection: Connection, reason: str) -> None:
        """Log a client's malformed request."""
        peer = self._identify_member(connection)
        if peer is None:
            self.fault_log.warn(UNAUTHENTICATED, reason, connection.source)
        else:
            self.fault_log.warn(peer, reason)

    def _is_trusted(self, connection: Connection) -> bool:
        """Return False if the trust store of the latest ``reauthenticate`` rejects the client's certificate."""
        if self._trust is None or connection.peer is None:
            return True
        return connection.peer.is_trusted_by(self._trust)

    def _identify_member(self, connection: Connection) -> NodeName | None:
        """Return the member that this connection authenticated as, or None for a non-member."""
        for name in connection.names:
            if name in self._members:
                return name
        return None

    # --- messages ----------------------------------------------------------------------------------------------------

    async def _handle_request(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = request.protocol
        if not isinstance(connection, Connection):
            raise TypeError("the HTTP server only serves instances of Connection")

        peer = self._identify_member(connection)
        try:
            if peer is None:
                raise _Rejection(403, "is not a member of this cluster")
            if request.method == "POST" and request.path == BLOBS_PATH:
                return await self._serve_blob(request, connection, peer)
            if request.method == "POST" and request.path == PROBE_PATH:
                request_bytes, reply_bytes = get_probe_sizes(request)
                await self._throttle(peer, length=request_bytes + reply_bytes, quota_name=f"{peer} {PROBE_PATH}")
                return await answer_probe(request)
            await self._receive_message(request, connection, peer)
        except _Rejection as rejection:
            certified_name = ", ".join(connection.names)
            client = peer or certified_name or "an unnamed client"
            self.fault_log.warn(rejection.at_fault or client, rejection.reason)
            return await self._reject(request, peer or UNAUTHENTICATED, rejection.status)
        except RemoteError as error:
            self.fault_log.warn(peer or UNAUTHENTICATED, error.reason)
            return await self._reject(request, peer or UNAUTHENTICATED, status=400)
        except (ConnectionError, web.RequestPayloadError):
            # The client disconnected mid-message. If it is still running, it resends on a new connection.
            return web.Response(status=400)
        return web.Response(status=204)

    async def _serve_blob(self, request: web.BaseRequest, connection: Connection, peer: NodeName) -> web.StreamResponse:
        await self._throttle(peer, length=0, quota_name=f"{peer} {BLOBS_PATH}")
        if request.content_length is None or request.content_length > _MAX_BLOB_REQUEST_BYTES:
            raise _Rejection(413, "sent an oversized blob request, or one without a Content-Length")
        blob_request = decode_blob_request(await request.read())

        response = web.StreamResponse()
        try:
            async with contextlib.aclosing(self._blobs.serve(peer, blob_request)) as pieces:
                async for piece in pieces:
                    await response.prepare(request)
                    await response.write(piece)
        except StateError as error:
            self.fault_log.warn(THIS_NODE, str(error))
            connection.abort()
        return response

    async def _receive_message(self, request: web.BaseRequest, connection: Connection, peer: NodeName) -> None:
        length = request.content_length
        await self._throttle(peer, length=length or 0, quota_name=peer)
        if request.path != MESSAGES_PATH or request.method != "POST":
            raise _Rejection(404, "requested an unknown path or method")
        if length is None or length > self._max_message_bytes:
            limit = self._max_message_bytes
            raise _Rejection(413, f"sent a message larger than {limit} bytes, or without a Content-Length")

        # A connection has one message in flight. If a member's partly received messages together exceed the maximum
        # message size, the older ones were abandoned or the member is sending too much, so abort their connections.
        evicted = self._in_flight.add(connection, group=peer, size=length)
        for oldest in evicted:
            oldest.abort()

        try:
            message = await self._read_message(request, peer, length)
        except TimeoutError:
            raise _Rejection(408, "stopped in the middle of a message") from None
        except StateError as error:
            raise _Rejection(507, str(error), at_fault=THIS_NODE) from None
        finally:
            self._in_flight.discard(connection)

        if message is not None:
            self._on_message(peer, message)

    async def _throttle(self, peer: NodeName, length: int, quota_name: str) -> None:
        """Charge a request to one of the peer's quotas, and delay reading until the peer is within its rate limit."""
        now = self._clock()
        quota = self._get_quota(quota_name, now)
        wait_s = 0.0
        if not quota.ban_remaining_s(now):
            charged_bytes = min(length, self._max_message_bytes)
            wait_s = quota.spend(charged_bytes, now)

        if quota.ban_remaining_s(now):  # the charge may have begun a ban
            raise _Rejection(429, f"keeps exceeding its rate limit; rejecting its requests for {BAN_DURATION_S:g} s")
        if wait_s > 0:
            self.fault_log.warn(peer, "exceeds its rate limit; delaying its requests")
            await asyncio.sleep(wait_s)

    async def _read_message(self, request: web.BaseRequest, peer: NodeName, length: int) -> MeshMessage | None:
        """Read and decode a message. Return None if the filter ignores it based on its headers. Raises StateError."""
        headers = parse_headers(request.headers)
        check_length(headers, length)

        ignore_reason = None if self._filter is None else self._filter(peer, headers)
        if ignore_reason is None:
            body = BodyBuffer(length, self._spool)
        else:
            _log.debug("mesh: ignoring a %s from %s: %s", headers.type, peer, ignore_reason)
            body = None

        meter = self._blobs.meter
        with contextlib.ExitStack() as stack:
            transfer = None
            if length > MAX_SMALL_MESSAGE_BYTES:
                has_envelope = headers.key_id is not None
                transfer = stack.enter_context(meter.track(length, is_anonymous=has_envelope))

            while chunk := await _read_chunk(request):
                if transfer is not None:
                    transfer.add(len(chunk))
                    meter.on_received(peer, len(chunk))
                if body is not None:
                    await body.write(chunk)

        return None if body is None else body.decode(headers)

    async def _reject(self, request: web.BaseRequest, peer: str, status: int) -> web.Response:
        """Respond to a rejected message, after discarding its remainder for up to a second at the sender's rate limit.

        Closing a connection with unread bytes resets it, so the sender would miss the response. A member that sent a
        complete but invalid message keeps its connection, because reconnecting would cost both sides more.
        """
        response = web.Response(status=status)
        if status == web.HTTPTooManyRequests.status_code:
            response.headers["Retry-After"] = f"{BAN_DURATION_S:.0f}"
        else:
            with contextlib.suppress(TimeoutError, ConnectionError, web.RequestPayloadError):
                await self._discard_rest(request, peer)

        keeps_connection = status == web.HTTPBadRequest.status_code and request.content.at_eof()
        if not keeps_connection:
            response.force_close()
        return response

    async def _discard_rest(self, request: web.BaseRequest, peer: str) -> None:
        """Discard the rest of a request at the peer's rate limit. Raises TimeoutError after ``_LINGER_S``."""
        async with asyncio.timeout(_LINGER_S):
            while chunk := await request.content.readany():
                now = self._clock()
                quota = self._get_quota(peer, now)
                wait_s = quota.spend(len(chunk), now, messages=0)
                await asyncio.sleep(wait_s)

    def _get_quota(self, peer: str, now: Monotonic) -> PeerQuota:
        quota = self._quotas.get(peer)
        if quota is None:
            limits = compute_rate_limits(len(self._members), self._max_message_bytes)
            quota = PeerQuota(limits, now)
            self._quotas[peer] = quota
        return quota


async def _read_chunk(request: web.BaseRequest) -> bytes:
    async with asyncio.timeout(PUSH_SILENCE_TIMEOUT_S):
        return await request.content.readany()
