"""One lane: short messages both ways, on one TLS connection that either side may have opened."""

import asyncio
import contextlib
import socket
from typing import Protocol

from appliance.mesh.frames import FrameKind, FrameReader, frame
from appliance.words.errors import RemoteError
from appliance.words.ids import NodeName

UNSENT_BYTES = 64 * 1024
"""With more than this unsent, further frames are dropped: Raft repeats everything, and late frames are of no use."""
UNHEARD_S = 3
"""Data that nobody acknowledges for so long ends the connection; TCP by itself would try for a quarter of an hour."""
ALIVE_EVERY_S = 2.5
SILENT_S = 10.0
OLDEST_S = 7200.0
GREETED_WITHIN_S = 5.0

_OPTIONS = (
    (18, 1000 * UNHEARD_S),  # TCP_USER_TIMEOUT
    (16, 1),  # TCP_THIN_LINEAR_TIMEOUTS: a lost heartbeat is sent again every 0.2 s, and not after 0.2, 0.4, 0.8 s
    (25, 16 * 1024),  # TCP_NOTSENT_LOWAT
)
"""Linux's numbers: Python names only the first."""


class StreamOwner(Protocol):
    """The owner of the lanes to one peer."""

    def heard(self, lane: "ConsensusStream", kind: int, content: bytes) -> None:
        """A frame came. Raises RemoteError if it ends the lane."""

    def pace(self, size: int, frames: int) -> float:
        """Return for how many seconds nothing more is read of this peer. Raises RemoteError if it floods this node."""

    def hello(self, slot: int) -> bytes:
        """Return what a ``HELLO`` says."""

    def alive(self) -> bytes:
        """Return what an ``ALIVE`` says."""

    def lost(self, lane: "ConsensusStream", reason: BaseException | None) -> None:
        """A lane has ended."""


class ConsensusStream(asyncio.Protocol):
    """This node's end of a lane.

    Attributes:
        opened_here: this node has opened the connection.
        through: the member that passes it on; empty if the connection is direct.
        slot: which of the two lanes of its pair it is; None until the peer, who opened it, has said so.
        serial: of the certificate that the peer showed.
        made_at: when it began, on the loop's clock.
        greeting: done when the peer has said who it is; the result is the error that ended the lane before, or None.
    """

    def __init__(self, keeper: StreamOwner, *, slot: int | None = None, through: NodeName = "") -> None:
        self.opened_here = slot is not None
        self.slot = slot
        self.through = through
        self.serial = 0
        self._loop = asyncio.get_running_loop()
        self.made_at = self._heard_at = self._loop.time()
        self.greeting: asyncio.Future[BaseException | None] = self._loop.create_future()
        self._keeper = keeper
        self._frames = FrameReader()
        self._transport: asyncio.Transport | None = None
        self._beat: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The peer has proven its name (asyncio.Protocol)."""
        self._transport = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        channel = transport.get_extra_info("socket")
        for number, value in _OPTIONS if channel is not None else ():
            with contextlib.suppress(OSError):  # an older kernel
                channel.setsockopt(socket.IPPROTO_TCP, number, value)
        self.serial = int(transport.get_extra_info("peercert")["serialNumber"], 16)
        self._beat = self._loop.call_later(ALIVE_EVERY_S, self._stay_alive)
        if self.slot is not None:
            self.send(FrameKind.HELLO, self._keeper.hello(self.slot))

    def data_received(self, data: bytes) -> None:
        """Hand on each whole frame (asyncio.Protocol)."""
        self._heard_at = self._loop.time()
        count = 0
        try:
            for kind, content in self._frames.feed(data):
                self._keeper.heard(self, kind, content)
                count += 1
            wait_s = self._keeper.pace(len(data), count)
        except RemoteError as error:
            self.end(error)
            return
        if wait_s > 0 and self._transport is not None and not self._transport.is_closing():
            self._heard_at += wait_s  # while this node does not read, it can't tell whether the peer is silent
            self._transport.pause_reading()
            self._loop.call_later(wait_s, self._read_on)

    def _read_on(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._heard_at = self._loop.time()
            self._transport.resume_reading()

    def connection_lost(self, exc: BaseException | None) -> None:
        """The connection has ended (asyncio.Protocol)."""
        self.end(exc)

    def send(self, kind: FrameKind, content: bytes = b"") -> None:
        """Send a frame, or drop it if the network does not keep up."""
        if self._transport is not None and self._transport.get_write_buffer_size() <= UNSENT_BYTES:
            self._transport.write(frame(kind, content))

    def end(self, reason: BaseException | None = None) -> None:
        """End the lane at once, and tell its keeper once."""
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()
            if self._beat is not None:
                self._beat.cancel()
            if not self.greeting.done():
                self.greeting.set_result(reason or ConnectionResetError("it hung up"))
            self._keeper.lost(self, reason)

    def _stay_alive(self) -> None:
        now = self._loop.time()
        silent_s = SILENT_S if self.greeting.done() else GREETED_WITHIN_S
        if now >= self._heard_at + silent_s or now >= self.made_at + OLDEST_S:
            self.end(TimeoutError())
            return
        if self.greeting.done():
            self.send(FrameKind.ALIVE, self._keeper.alive())
        self._beat = self._loop.call_later(ALIVE_EVERY_S, self._stay_alive)
