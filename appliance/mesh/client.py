"""The HTTP client for one peer: a bounded send queue, one sender task and one persistent connection."""

import asyncio
import contextlib
import logging
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp
from aiohttp.abc import AbstractStreamWriter
from aiohttp.client_proto import ResponseHandler
from aiohttp.payload import BytesPayload

from appliance.common.buffers import Parts
from appliance.common.ids import NodeName
from appliance.common.settings import Member
from appliance.mesh.dialer import reason_of
from appliance.mesh.limits import REFUSED_S
from appliance.mesh.stream_manager import StreamManager


@dataclass(frozen=True, slots=True)
class OutboundMessage:
    """An encoded message, as a sequence of buffers.

    Attributes:
        headers: its HTTP headers.
        on_failure: called if delivery fails.
        fallback_tls: the TLS context for a peer whose certificate is rejected, or None if such a peer must not get it.
    """

    headers: Mapping[str, str]
    parts: Parts
    undelivered: Callable[[], None] | None = None
    tls: ssl.SSLContext | None = None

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

    def __init__(self, bound_bytes: int) -> None:
        self.dropped = 0
        self._bound = bound_bytes
        self._size = 0
        self._messages: deque[OutboundMessage] = deque()
        self._filled = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()

    def put(self, message: OutboundMessage) -> None:
        """Append a message, dropping the oldest ones on overflow."""
        if message.size > self._bound:
            self.dropped += 1
            return
        self._messages.append(message)
        self._size += message.size
        while self._size > self._bound:
            self._size -= self._messages.popleft().size
            self.dropped += 1
        self._filled.set()
        self._idle.clear()

    async def get(self) -> OutboundMessage:
        """Wait for the oldest message and remove it. Calling this again marks the previous message as processed."""
        if not self._messages:
            self._filled.clear()
            self._idle.set()
            await self._filled.wait()
        message = self._messages.popleft()
        self._size -= message.size
        return message

    async def drained(self) -> None:
        """Wait until all messages have been processed."""
        await self._idle.wait()


MESSAGES_PATH = "/v1/messages"

_log = logging.getLogger(__name__)
_CONNECT_S = 5.0
_ANSWER_S = 30.0
SLOWEST_BYTES_PER_S = 256 * 1024
"""A message may take 30 s plus its transfer time at this rate. A slower peer is disconnected."""
# Shorter than the server's keep-alive timeout, so that the client is the side that closes an idle connection.
_KEEP_IDLE_S = 60.0
_WRITE_BYTES = 256 * 1024


def time_allowed_s(size: int) -> float:
    """Return the timeout for transferring a message of ``size`` bytes between two nodes."""
    return _ANSWER_S + size / SLOWEST_BYTES_PER_S


class _Body(BytesPayload):
    """A request body written in chunks: aiohttp would encrypt megabytes in one call and block the event loop.

    Each chunk is a view, so a broadcast to N peers holds only one copy of the message.
    """

    def __init__(self, message: OutboundMessage) -> None:
        super().__init__(b"")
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
            for start in range(0, len(view), _WRITE_BYTES):
                await writer.write(view[start : start + _WRITE_BYTES])


class _Connector(aiohttp.TCPConnector):
    """Dials the peer directly or, if it accepts no connections from here, uses a reverse connection or a relay."""

    def __init__(self, peer: NodeName, lanes: StreamManager, **options: Any) -> None:
        super().__init__(**options)
        self._peer = peer
        self._lanes = lanes

    async def _create_connection(self, req: Any, traces: Any, timeout: aiohttp.ClientTimeout) -> ResponseHandler:  # noqa: ASYNC109 - aiohttp's
        if not self._lanes.is_closed(self._peer):
            return await super()._create_connection(req, traces, timeout)
        try:
            held = await self._lanes.ways.open(self._peer)
        except OSError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error
        protocol = self._factory()
        held.hand_over(protocol)
        return protocol


class PeerClient:
    """Sends messages to one peer, in order. A message may be lost, or delivered twice after a broken connection.

    Whoever opens the client must close it. Only changes of reachability are logged, not each failed message.

    Attributes:
        member: the peer's address.
        last_error: the reason why the peer is unreachable; empty if it is reachable or has not been tried.
        failed: the number of failed deliveries so far.
    """

    def __init__(
        self, peer: NodeName, member: Member, tls: ssl.SSLContext, queue_bytes: int, lanes: StreamManager
    ) -> None:
        self.member = member
        self.problem = ""
        self.failed = 0
        self._lanes = lanes
        self._peer = peer
        self._address = f"{member.host}:{member.mesh_port}"
        host = f"[{member.host}]" if ":" in member.host else member.host
        self._url = f"https://{host}:{member.mesh_port}{MESSAGES_PATH}"
        self._tls = tls
        self._queue = SendQueue(queue_bytes)
        self._session: aiohttp.ClientSession | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def dropped(self) -> int:
        """The number of messages dropped from the queue because the peer was too slow."""
        return self._queue.dropped

    def put(self, message: OutboundMessage) -> None:
        """Queue a message."""
        self._queue.put(message)

    def set_tls(self, tls: ssl.SSLContext) -> None:
        """Use this TLS context, and therefore a new connection, from the next message on."""
        self._tls = tls

    def open(self) -> None:
        """Start the sender task. Must be called on the event loop."""
        self._session = aiohttp.ClientSession(
            connector=_Connector(self._peer, self._lanes, limit=1, keepalive_timeout=_KEEP_IDLE_S),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=False,
        )
        self._task = asyncio.create_task(self._send_all(self._session), name=f"mesh-link-{self._peer}")

    async def close(self) -> None:
        """Stop sending and close the connection."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        if self._session is not None:
            await self._session.close()

    async def drained(self) -> None:
        """Wait until all queued messages are sent or have failed. Returns at once if the peer is unreachable."""
        if not self.problem:
            await self._queue.drained()

    async def _send_all(self, session: aiohttp.ClientSession) -> None:
        while True:
            # Don't bind the message to a variable: it can be as large as a model, and would live until the next one.
            await self._send(session, await self._queue.get())

    async def _send(self, session: aiohttp.ClientSession, message: OutboundMessage) -> None:
        problem = await self._deliver(session, message)
        self.failed += bool(problem)
        if bool(problem) != bool(self.problem):
            self._tell(problem)
        self.problem = problem
        if problem and message.undelivered is not None:
            message.undelivered()

    async def _deliver(self, session: aiohttp.ClientSession, message: OutboundMessage) -> str:
        """Send one message. Return the reason for a failure, or an empty string on success."""
        try:
            try:
                return await self._post(session, message, self._tls)
            except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError) as error:
                # An idle connection may have broken since its last use, so retry once on a new one. A failed connection
                # attempt (ClientConnectorError) means that the peer is down, and is not retried.
                if isinstance(error, aiohttp.ClientConnectorError):
                    raise
                return await self._post(session, message, self._tls)
        except aiohttp.ClientConnectorCertificateError as error:
            if message.tls is not None:
                with contextlib.suppress(aiohttp.ClientError, OSError):
                    await self._post(session, message, message.tls)
            return self._explain(error.certificate_error)
        except aiohttp.ClientConnectorError as error:
            return self._explain(error.os_error)
        except TimeoutError:
            return "it did not respond in time"
        except (aiohttp.ClientError, OSError) as error:
            return self._explain(error)

    def _explain(self, error: BaseException) -> str:
        return reason_of(error, self._peer, self.member.host)

    async def _post(self, session: aiohttp.ClientSession, message: OutboundMessage, tls: ssl.SSLContext) -> str:
        limits = aiohttp.ClientTimeout(total=time_allowed_s(message.size), sock_connect=_CONNECT_S)
        async with session.post(
            self._url,
            data=_Body(message),
            headers=message.headers,
            ssl=tls,
            server_hostname=self._peer,
            timeout=limits,
            allow_redirects=False,
        ) as answer:
            # A peer that rejects one message (400, 413) is still reachable, and logs the reason itself.
            status = answer.status
        if status == 403:
            return "it does not recognize this node as a member of the cluster"
        if status == 507:
            return "it has no space left for a message of this size"
        if status == 429:
            await asyncio.sleep(REFUSED_S)
            return f"this node exceeded its rate limit, and is rejected for {REFUSED_S:g} s"
        return ""

    def _tell(self, problem: str) -> None:
        about = {"peer": self._peer}
        if problem:
            _log.debug("mesh: %s (%s) is unreachable: %s", self._peer, self._address, problem, extra=about)
        else:
            _log.debug("mesh: %s (%s) is reachable again", self._peer, self._address, extra=about)
