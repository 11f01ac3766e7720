"""One lane: short messages both ways, on one TLS connection that either side may have opened."""

import asyncio
import contextlib
import enum
import socket
import struct
from collections.abc import Iterator
from typing import Annotated, Protocol

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName

# Short messages on a lane: each is a frame of its length (4 bytes), its kind (1 byte) and its content. Pure.


FRAME_BYTES = 1024 * 1024
"""Kind and content of a frame, at most."""

_LENGTH = struct.Struct(">I")


class FrameKind(enum.IntEnum):
    """What a frame is. A node of a later version may send other kinds: they are ignored."""

    CONSENSUS = 0
    CALL = 1
    """Dial me, and bring this ticket (``ways``)."""
    ALIVE = 2
    """Keeps firewalls from forgetting the lane. Its content names the peers that dial the sender."""
    HELLO = 3
    """The first frame of each side."""
    TWICE = 4
    """The sender hears its peer from two processes."""


class Hello(Struct, frozen=True, array_like=True):
    """Who the sender is. A later version may add fields at the end.

    Attributes:
        protocol: ``PROTOCOL`` of the sender.
        start: random; another one after each start of the sender.
        slot: which of the two lanes of the pair this is.
        cluster: its name, as the sender's configuration has it.
    """

    protocol: Annotated[int, Meta(ge=0, lt=2**31)]
    start: Annotated[bytes, Meta(min_length=8, max_length=8)]
    slot: Annotated[int, Meta(ge=0, le=1)]
    cluster: Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{0,64}$")] = ""


_hello = msgspec.msgpack.Decoder(Hello)
_names: msgspec.msgpack.Decoder[frozenset[NodeName]]
_names = msgspec.msgpack.Decoder(Annotated[frozenset[NodeName], Meta(max_length=1024)])


def frame(kind: FrameKind, content: bytes = b"") -> bytes:
    """Return a frame's bytes. Raises ValueError if the content is too long."""
    if len(content) >= FRAME_BYTES:
        raise ValueError(f"a frame has at most {FRAME_BYTES} bytes")
    return b"%b%c%b" % (_LENGTH.pack(len(content) + 1), kind, content)


def read_hello(content: bytes) -> Hello:
    """Parse a ``HELLO``. Raises RemoteError if the content is not a valid one."""
    try:
        return _hello.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("begins a connection for consensus with something else than its protocol") from None


def read_names(content: bytes) -> frozenset[NodeName]:
    """Parse the names in an ``ALIVE``. Raises RemoteError if the content is not a valid list."""
    try:
        return _names.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("says who dials it in a way that can't be read") from None


class FrameReader:
    """Takes bytes as they come, and gives whole frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield kind and content of each frame that is whole now. Raises RemoteError on an invalid one."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer)
            if not 0 < length <= FRAME_BYTES:
                if buffer.startswith(b"HTTP"):
                    raise RemoteError("answers as version 0.1 does, which this version does not hear: upgrade it")
                raise RemoteError("sent a message for consensus that is empty or too long")
            end = _LENGTH.size + length
            if len(buffer) < end:
                return
            kind, content = buffer[_LENGTH.size], bytes(buffer[_LENGTH.size + 1 : end])
            del buffer[:end]
            yield kind, content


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
