"""A consensus stream: short framed messages in both directions on one TLS connection, which either side may open.

A frame consists of its length (4 bytes), its kind (1 byte) and its payload.
"""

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

FRAME_BYTES = 1024 * 1024
"""The maximum size of a frame's kind and payload together."""

_LENGTH = struct.Struct(">I")


class FrameKind(enum.IntEnum):
    """The type of a frame. Unknown kinds, which a later version may send, are ignored."""

    CONSENSUS = 0
    CALL = 1
    """Asks the receiver to dial the sender and present a ticket (see ``relay``)."""
    ALIVE = 2
    """Keeps firewall state alive. The payload lists the peers that dial the sender."""
    HELLO = 3
    """The first frame from each side."""
    TWICE = 4
    """Reports that the sender sees two processes with the receiver's identity."""


class Hello(Struct, frozen=True, array_like=True):
    """The payload of a ``HELLO`` frame. A later version may append fields.

    Attributes:
        protocol: the sender's protocol version.
        start: the sender's boot ID, chosen at random on each start.
        slot: the index of this stream among the two between the nodes.
        cluster: the cluster name in the sender's configuration.
    """

    protocol: Annotated[int, Meta(ge=0, lt=2**31)]
    start: Annotated[bytes, Meta(min_length=8, max_length=8)]
    slot: Annotated[int, Meta(ge=0, le=1)]
    cluster: Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{0,64}$")] = ""


_hello = msgspec.msgpack.Decoder(Hello)
_names: msgspec.msgpack.Decoder[frozenset[NodeName]]
_names = msgspec.msgpack.Decoder(Annotated[frozenset[NodeName], Meta(max_length=1024)])


def frame(kind: FrameKind, content: bytes = b"") -> bytes:
    """Encode a frame. Raises ValueError if the payload is too large."""
    if len(content) >= FRAME_BYTES:
        raise ValueError(f"a frame has at most {FRAME_BYTES} bytes")
    return b"%b%c%b" % (_LENGTH.pack(len(content) + 1), kind, content)


def read_hello(content: bytes) -> Hello:
    """Decode a ``HELLO`` payload. Raises RemoteError if it is malformed."""
    try:
        return _hello.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("opened a consensus stream without a valid HELLO frame") from None


def read_names(content: bytes) -> frozenset[NodeName]:
    """Decode the node names in a ``KEEPALIVE`` payload. Raises RemoteError if it is malformed."""
    try:
        return _names.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("sent a malformed keepalive frame") from None


class FrameReader:
    """Reassembles frames from a byte stream."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the kind and payload of each frame that is now complete. Raises RemoteError on an invalid frame."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer)
            if not 0 < length <= FRAME_BYTES:
                if buffer.startswith(b"HTTP"):
                    raise RemoteError("appears to run version 0.1, which is incompatible with this one: upgrade it")
                raise RemoteError("sent a consensus frame that is empty or too large")
            end = _LENGTH.size + length
            if len(buffer) < end:
                return
            kind, content = buffer[_LENGTH.size], bytes(buffer[_LENGTH.size + 1 : end])
            del buffer[:end]
            yield kind, content


UNSENT_BYTES = 64 * 1024
"""Frames are dropped while more than this is buffered: Raft retransmits everything, and late frames are useless."""
UNHEARD_S = 3
"""The connection is closed if data stays unacknowledged for this long. By default TCP retries for about 15 minutes."""
ALIVE_EVERY_S = 2.5
SILENT_S = 10.0
OLDEST_S = 7200.0
GREETED_WITHIN_S = 5.0

_OPTIONS = (
    (18, 1000 * UNHEARD_S),  # TCP_USER_TIMEOUT
    (16, 1),  # TCP_THIN_LINEAR_TIMEOUTS: retransmit a lost heartbeat every 0.2 s instead of after 0.2, 0.4, 0.8 s
    (25, 16 * 1024),  # TCP_NOTSENT_LOWAT
)
"""Linux socket options by number, because Python does not have constants for all of them."""


class StreamOwner(Protocol):
    """The owner of the streams to one peer."""

    def heard(self, lane: "ConsensusStream", kind: int, content: bytes) -> None:
        """Handle a frame. Raises RemoteError to close the stream."""

    def pace(self, size: int, frames: int) -> float:
        """Return the seconds for which to pause reading from the peer. Raises RemoteError if it is flooding."""

    def hello(self, slot: int) -> bytes:
        """Return the payload of a ``HELLO`` frame."""

    def alive(self) -> bytes:
        """Return the payload of a ``KEEPALIVE`` frame."""

    def lost(self, lane: "ConsensusStream", reason: BaseException | None) -> None:
        """Handle the close of a stream."""


class ConsensusStream(asyncio.Protocol):
    """The local end of a consensus stream.

    Attributes:
        is_outbound: whether this node opened the connection.
        via: the relay node; empty for a direct connection.
        slot: the index among the two streams to the peer. For an inbound stream, None until the peer's ``HELLO``.
        serial: the serial number of the peer's certificate.
        created_at: the creation time, on the event loop's clock.
        handshake: resolves to None when the peer's ``HELLO`` arrives, or to the error that closed the stream before.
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
        """Start the stream on an authenticated connection (asyncio.Protocol)."""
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
        """Pass each complete frame to the owner (asyncio.Protocol)."""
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
            self._heard_at += wait_s  # time spent with reading paused must not count as the peer's silence
            self._transport.pause_reading()
            self._loop.call_later(wait_s, self._read_on)

    def _read_on(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._heard_at = self._loop.time()
            self._transport.resume_reading()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Close the stream (asyncio.Protocol)."""
        self.end(exc)

    def send(self, kind: FrameKind, content: bytes = b"") -> None:
        """Send a frame, or drop it if the write buffer is full."""
        if self._transport is not None and self._transport.get_write_buffer_size() <= UNSENT_BYTES:
            self._transport.write(frame(kind, content))

    def end(self, reason: BaseException | None = None) -> None:
        """Abort the stream immediately, and notify its owner at most once."""
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()
            if self._beat is not None:
                self._beat.cancel()
            if not self.greeting.done():
                self.greeting.set_result(reason or ConnectionResetError("closed by the peer"))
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
