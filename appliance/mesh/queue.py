"""The messages that wait for one peer: bounded in bytes; when the queue overflows, the oldest is dropped."""

import asyncio
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from appliance.words.parts import Parts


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
