"""The way to one peer: a queue, one task that empties it, and one connection that is kept."""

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

# The messages that wait for one peer: bounded in bytes; when the queue overflows, the oldest is dropped.


@dataclass(frozen=True, slots=True)
class OutboundMessage:
    """An encoded message, in parts.

    Attributes:
        headers: the HTTP headers that go with it.
        undelivered: is called when it could not be delivered.
        tls: the settings that reach a peer whose certificate does not count; None: such a peer must not get it.
    """

    headers: Mapping[str, str]
    parts: Parts
    undelivered: Callable[[], None] | None = None
    tls: ssl.SSLContext | None = None

    @property
    def size(self) -> int:
        """Length of the message in bytes."""
        return sum(map(len, self.parts))


class SendQueue:
    """A first-in, first-out queue of encoded messages.

    The newest matter most: an opening supersedes the one before it, and a sender repeats an old message that is still
    needed. So an overflow drops the oldest, and only a message that alone exceeds the bound is itself refused.

    Attributes:
        dropped: messages that gave way so far.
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
        """Append a message."""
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
        """Take the oldest message; waits for one. Asking for the next says that the last one is dealt with."""
        if not self._messages:
            self._filled.clear()
            self._idle.set()
            await self._filled.wait()
        message = self._messages.popleft()
        self._size -= message.size
        return message

    async def drained(self) -> None:
        """Wait until every message was taken and dealt with."""
        await self._idle.wait()


MESSAGES_PATH = "/v1/messages"

_log = logging.getLogger(__name__)
_CONNECT_S = 5.0
_ANSWER_S = 30.0
SLOWEST_BYTES_PER_S = 256 * 1024
"""A message may take 30 s plus its size at this rate; a peer that is slower is cut off."""
# Less than the time for which the other side keeps an idle connection, so that this side closes it.
_KEEP_IDLE_S = 60.0
_WRITE_BYTES = 256 * 1024


def time_allowed_s(size: int) -> float:
    """Return how long a message of this size may take from one node to another."""
    return _ANSWER_S + size / SLOWEST_BYTES_PER_S


class _Body(BytesPayload):
    """A message's bytes, written in pieces: aiohttp would encrypt megabytes in one go, and the loop would stand still.

    Each piece is a view, so that a broadcast to N peers holds one copy of the message.
    """

    def __init__(self, message: OutboundMessage) -> None:
        super().__init__(b"")
        self._parts = message.parts
        self._size = message.size

    async def write_with_length(
        self,
        writer: AbstractStreamWriter,
        content_length: int | None,  # noqa: ARG002 - aiohttp's signature; it is the size that this body says of itself
    ) -> None:
        """Write all of it."""
        for part in self._parts:
            view = memoryview(part)
            for start in range(0, len(view), _WRITE_BYTES):
                await writer.write(view[start : start + _WRITE_BYTES])


class _Connector(aiohttp.TCPConnector):
    """Dials the peer. If it takes no connection from here, it dials this node, or a third member passes bytes on."""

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
    """Sends messages to one peer, in order, each once or (after a broken connection) twice, or not at all.

    The caller that opens a link closes it. A failure is logged when it begins and when it ends, not for each message.

    Attributes:
        member: where the peer is reached.
        problem: why the peer can't be reached; empty while it can, or while nobody tried.
        failed: messages that could not be delivered so far.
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
        """Messages that gave way to newer ones because the peer was too slow."""
        return self._queue.dropped

    def put(self, message: OutboundMessage) -> None:
        """Queue a message."""
        self._queue.put(message)

    def set_tls(self, tls: ssl.SSLContext) -> None:
        """Send the next message on a new connection, with these settings."""
        self._tls = tls

    def open(self) -> None:
        """Begin to send; on the event loop."""
        self._session = aiohttp.ClientSession(
            connector=_Connector(self._peer, self._lanes, limit=1, keepalive_timeout=_KEEP_IDLE_S),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=False,
        )
        self._task = asyncio.create_task(self._send_all(self._session), name=f"mesh-link-{self._peer}")

    async def close(self) -> None:
        """Send no more, and close the connection."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        if self._session is not None:
            await self._session.close()

    async def drained(self) -> None:
        """Wait until all that was queued is sent or given up; at once for a peer that can't be reached."""
        if not self.problem:
            await self._queue.drained()

    async def _send_all(self, session: aiohttp.ClientSession) -> None:
        while True:
            # No variable here holds the message: as large as a model, it would stay in memory until the next one.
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
        """Send one message; return why it could not be, or an empty string."""
        try:
            try:
                return await self._post(session, message, self._tls)
            except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError) as error:
                # An idle connection may have been broken since it was last used: once more, on a fresh one. A failed
                # connection attempt (a ClientConnectorError) says that there is nobody, and is not repeated.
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
            return "it did not answer in time"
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
            # A refusal of one message (400, 413) is a reachable peer's answer; the peer logs what was wrong with it.
            status = answer.status
        if status == 403:
            return "it does not take this node for a member of the cluster"
        if status == 507:
            return "it has no space left for a message of this size"
        if status == 429:
            await asyncio.sleep(REFUSED_S)
            return f"it had too many messages from this node, and takes none for {REFUSED_S:g} s"
        return ""

    def _tell(self, problem: str) -> None:
        about = {"peer": self._peer}
        if problem:
            _log.debug("mesh: %s (%s) can't be reached: %s", self._peer, self._address, problem, extra=about)
        else:
            _log.debug("mesh: %s (%s) is reached again", self._peer, self._address, extra=about)
