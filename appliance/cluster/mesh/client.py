"""The HTTP client for one peer: a bounded send queue, one sender task, and connections for pulling blobs."""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import cast

import aiohttp
import msgspec
from aiohttp.abc import AbstractStreamWriter
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.http import HttpProcessingError
from aiohttp.payload import BytesPayload
from aiohttp.tracing import Trace

from appliance.cluster.mesh.blobs import RECONNECT_GRACE_FACTOR, Response
from appliance.cluster.mesh.dialer import TlsDialer, describe_connection_error
from appliance.cluster.mesh.headers import MAX_SMALL_MESSAGE_BYTES
from appliance.cluster.mesh.limits import BAN_DURATION_S
from appliance.cluster.mesh.meter import TransferMeter
from appliance.cluster.mesh.stream_manager import StreamManager
from appliance.cluster.pki.identity import ALPN_HTTP
from appliance.common.ids import NodeName
from appliance.common.routes import Failure
from appliance.common.zero_copy import Parts
from appliance.protocol.settings import Member, join_host_port
from appliance.protocol.transfer_messages import BlobRequest


@dataclass(frozen=True, slots=True)
class OutboundMessage:
    """An encoded message, as a sequence of buffers.

    Attributes:
        headers: its HTTP headers.
        on_failure: called if delivery fails.
        allow_revoked: whether the message is also sent to a peer with a revoked certificate. True only for a CRL.
    """

    headers: Mapping[str, str]
    parts: Parts
    on_failure: Callable[[], None] | None = None
    allow_revoked: bool = False

    @property
    def size(self) -> int:
        """The message size in bytes."""
        return sum(map(len, self.parts))


class SendQueue:
    """A FIFO queue of encoded messages, bounded in bytes.

    New messages matter most: a round announcement supersedes the previous one, and senders retransmit old messages that
    are still needed. So an overflow drops the oldest. A new message is dropped only if it alone exceeds the bound.

    Attributes:
        dropped: the number of messages dropped so far.
    """

    def __init__(self, max_bytes: int) -> None:
        self.dropped = 0
        self._max_bytes = max_bytes
        self._size = 0
        self._messages: deque[OutboundMessage] = deque()
        self._not_empty = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()

    def put(self, message: OutboundMessage) -> None:
        """Append a message, dropping the oldest ones on overflow."""
        if message.size > self._max_bytes:
            self.dropped += 1
            return

        self._messages.append(message)
        self._size += message.size
        while self._size > self._max_bytes:
            self._size -= self._messages.popleft().size
            self.dropped += 1

        self._not_empty.set()
        self._idle.clear()

    async def get(self) -> OutboundMessage:
        """Wait for the oldest message and remove it. Calling this again marks the previous message as processed."""
        if not self._messages:
            self._not_empty.clear()
            self._idle.set()
            await self._not_empty.wait()

        message = self._messages.popleft()
        self._size -= message.size
        return message

    async def drained(self) -> None:
        """Wait until all messages have been processed."""
        await self._idle.wait()


MESSAGES_PATH = "/v1/messages"
BLOBS_PATH = "/v1/blobs"
MAX_PULLS = 6
"""The limit on concurrent pulls from one peer."""

_log = logging.getLogger(__name__)
_FIRST_RESPONSE_TIMEOUT_S = 3.0
"""After this time, a small message is sent again on a new connection: a firewall may have forgotten the old one."""
PUSH_SILENCE_TIMEOUT_S = 30.0
"""A pushed message fails once none of its bytes has moved for this long."""
# Shorter than the server's keep-alive timeout, so that the client is the side that closes an idle connection.
_KEEPALIVE_TIMEOUT_S = 60.0
_CHUNK_BYTES = 256 * 1024


class _ChunkedPayload(BytesPayload):
    """A request body written in chunks: aiohttp would encrypt megabytes in one call and block the event loop.

    Each chunk is a view, so a broadcast to N peers holds only one copy of the message.
    """

    def __init__(self, message: OutboundMessage, on_written: Callable[[int], None]) -> None:
        super().__init__(b"")
        self._on_written = on_written
        self._parts = message.parts
        self._size = message.size

    async def write_with_length(
        self,
        writer: AbstractStreamWriter,
        content_length: int | None,  # noqa: ARG002 - aiohttp's signature; always this payload's own size
    ) -> None:
        """Write the whole body."""
        for part in self._parts:
            view = memoryview(part)
            for start in range(0, len(view), _CHUNK_BYTES):
                chunk = view[start : start + _CHUNK_BYTES]
                await writer.write(chunk)
                self._on_written(len(chunk))


class _Connector(aiohttp.BaseConnector):
    """Dials the peer or, if it accepts no connections from here, uses a reverse connection or a relay."""

    def __init__(self, peer: NodeName, member: Member, dialer: TlsDialer, streams: StreamManager, limit: int) -> None:
        super().__init__(limit=limit, keepalive_timeout=_KEEPALIVE_TIMEOUT_S)
        self._peer = peer
        self._member = member
        self._dialer = dialer
        self._streams = streams

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Trace],  # noqa: ARG002 - aiohttp's signature
        timeout: aiohttp.ClientTimeout,  # noqa: ARG002, ASYNC109 - aiohttp's signature
    ) -> ResponseHandler:
        protocol = self._factory()
        try:
            if self._streams.is_outbound_only(self._peer):
                connection = await self._streams.relay.open(self._peer)
                connection.hand_over(protocol)
            else:
                tls = cast(ssl.SSLContext, req.ssl)  # ``PeerClient`` passes a context with each request
                await self._dialer.connect(self._peer, self._member, tls, protocol)
        except OSError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error

        # Megabytes of unsent data in the kernel would look like silence on a slow link.
        with contextlib.suppress(OSError, AttributeError):  # AttributeError: already closed
            sock = protocol.transport.get_extra_info("socket")  # type: ignore[union-attr]  # None once closed
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _CHUNK_BYTES // 2)
        return protocol

    def _release(self, key: ConnectionKey, protocol: ResponseHandler, *, should_close: bool = False) -> None:
        """Reuse the latest connection first. aiohttp takes the one that was idle longest, which is in slow start."""
        super()._release(key, protocol, should_close=should_close)
        idle = self._conns.get(key)
        if idle and idle[-1][0] is protocol:
            idle.rotate()


class PeerClient:
    """Sends messages to one peer, in order. A message may be lost, or delivered twice after a broken connection.

    Create it on the event loop, and call ``close``. Only changes of reachability are logged, not each failed message.

    Attributes:
        member: the peer's address.
        last_error: the reason why the peer is unreachable; None if it is reachable or has not been tried.
        failed: the number of failed deliveries so far.
        stalled: the number of messages and pulls so far that ended in silence.
    """

    def __init__(
        self,
        peer: NodeName,
        member: Member,
        dialer: TlsDialer,
        queue_bytes: int,
        streams: StreamManager,
        *,
        meter: TransferMeter,
    ) -> None:
        self.member = member
        self.last_error: Failure | None = None
        self.failed = 0
        self.stalled = 0

        self._streams = streams
        self._peer = peer
        host, port = dialer.tcp.get_address(peer, member)
        self._address = join_host_port(host, port)
        self._origin = f"https://{self._address}"
        self._meter = meter
        self._dialer = dialer

        self._queue = SendQueue(queue_bytes)
        self._session = self._create_session(connections=1)
        self._pull_session = self._create_session(connections=MAX_PULLS)
        self._task = asyncio.create_task(self._send_loop(), name=f"mesh-link-{peer}")

    @property
    def dropped(self) -> int:
        """The number of messages dropped from the queue because the peer was too slow."""
        return self._queue.dropped

    def put(self, message: OutboundMessage) -> None:
        """Queue a message."""
        self._queue.put(message)

    @property
    def _tls(self) -> ssl.SSLContext:
        """The current TLS context. aiohttp pools connections by context, so a new identity gets new connections."""
        return self._dialer.get_context(self._peer, ALPN_HTTP)

    def _create_session(self, connections: int) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=_Connector(self._peer, self.member, self._dialer, self._streams, limit=connections),
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=False,
            read_bufsize=_CHUNK_BYTES,
        )

    async def pull(self, request: BlobRequest) -> Response:
        """Send a blob request, and yield the response in pieces. Raises OSError."""
        if self._pull_session.closed:
            raise ConnectionAbortedError("it is no longer a member")

        loop = asyncio.get_running_loop()
        moved_at = loop.time()
        try:
            async with self._pull_session.post(
                self._origin + BLOBS_PATH,
                data=msgspec.msgpack.encode(request),
                ssl=self._tls,
                allow_redirects=False,
            ) as response:
                if response.status != HTTPStatus.OK:
                    raise ConnectionRefusedError(f"HTTP status {response.status}")
                while piece := await response.content.readany():
                    yield piece
                    moved_at = loop.time()
        except asyncio.CancelledError:  # this is how the reader's timeout for silence arrives here
            if loop.time() > moved_at + _FIRST_RESPONSE_TIMEOUT_S:
                self.stalled += 1
            raise
        except (aiohttp.ClientError, HttpProcessingError) as error:
            raise ConnectionResetError(type(error).__name__) from None

    async def close(self) -> None:
        """Stop sending and close the connection."""
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task

        for session in (self._session, self._pull_session):
            if session.connector is not None:
                await session.connector.close(abort_ssl=True)
            await session.close()

    async def drained(self) -> None:
        """Wait until all queued messages are sent or have failed. Returns at once if the peer is unreachable."""
        if not self.last_error:
            await self._queue.drained()

    async def _send_loop(self) -> None:
        while True:
            # Don't bind the message to a variable: it can be as large as a model, and would live until the next one.
            await self._send(await self._queue.get())

    async def _send(self, message: OutboundMessage) -> None:
        failure = await self._deliver(message)
        if failure:
            self.failed += 1

        became_unreachable = failure is not None and self.last_error is None
        became_reachable = failure is None and self.last_error is not None
        if became_unreachable or became_reachable:
            self._log_reachability(failure)
        self.last_error = failure

        if failure and message.on_failure is not None:
            message.on_failure()

    async def _deliver(self, message: OutboundMessage) -> Failure | None:
        """Send one message. Return the failure, or None on success."""
        if message.size <= MAX_SMALL_MESSAGE_BYTES:
            first_timeout_s = _FIRST_RESPONSE_TIMEOUT_S + RECONNECT_GRACE_FACTOR * self._meter.grace_s
        else:
            first_timeout_s = PUSH_SILENCE_TIMEOUT_S

        try:
            try:
                return await self._post(message, self._tls, first_timeout_s)
            except aiohttp.ClientConnectorError:
                raise  # a failed connection attempt means that the peer is down, and is not retried
            except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, TimeoutError) as error:
                if isinstance(error, TimeoutError):
                    self.stalled += 1
                # An idle connection may have broken since its last use, so retry once on a new connection.
                return await self._post(message, self._tls, PUSH_SILENCE_TIMEOUT_S)
        except aiohttp.ClientConnectorError as error:
            if message.allow_revoked and isinstance(error.os_error, ssl.SSLCertVerificationError):
                # A revoked peer gets the message all the same, but still counts as unreachable.
                tls = self._dialer.get_context(self._peer, ALPN_HTTP, allow_revoked=True)
                with contextlib.suppress(aiohttp.ClientError, OSError):
                    await self._post(message, tls, PUSH_SILENCE_TIMEOUT_S)
            return self._describe_error(error.os_error)
        except TimeoutError:
            return Failure("it did not respond in time")
        except (aiohttp.ClientError, OSError) as error:
            return self._describe_error(error)

    def _describe_error(self, error: BaseException) -> Failure:
        host = self._dialer.get_host(self._peer, self.member)
        return describe_connection_error(error, self._peer, host)

    async def _post(self, message: OutboundMessage, tls: ssl.SSLContext, silence_s: float) -> Failure | None:
        """Send a message in one request. Return the failure that the peer's response reports, or None.

        The request times out after ``silence_s``. Each written chunk of a large message restarts the timeout.
        """

        def on_written(count: int) -> None:
            if message.size > MAX_SMALL_MESSAGE_BYTES:
                self._meter.on_sent(self._peer, count)
                with contextlib.suppress(RuntimeError):  # the request has ended
                    timeout.reschedule(asyncio.get_running_loop().time() + silence_s)

        async with (
            asyncio.timeout(silence_s) as timeout,
            self._session.post(
                self._origin + MESSAGES_PATH,
                data=_ChunkedPayload(message, on_written),
                headers=message.headers,
                ssl=tls,
                allow_redirects=False,
            ) as response,
        ):
            # A peer that rejects one message (400, 413) is still reachable, and logs the reason itself.
            status = response.status

        if status == HTTPStatus.FORBIDDEN:
            return Failure("it does not recognize this node as a member of the cluster")
        if status == HTTPStatus.INSUFFICIENT_STORAGE:
            return Failure("it has no space left for a message of this size")
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            await asyncio.sleep(BAN_DURATION_S)  # the peer would reject the next messages until its ban ends
            return Failure(f"this node exceeded its rate limit, and is rejected for {BAN_DURATION_S:g} s")
        return None

    def _log_reachability(self, failure: Failure | None) -> None:
        extra = {"peer": self._peer}
        if failure:
            _log.debug("mesh: %s (%s) is unreachable: %s", self._peer, self._address, failure.text, extra=extra)
        else:
            _log.debug("mesh: %s (%s) is reachable again", self._peer, self._address, extra=extra)
