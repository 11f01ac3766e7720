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

from appliance.cluster.pki.tls import AuthenticatedPeer, get_peer
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.protocol.base import decode_with

MAX_FRAME_BYTES = 1024 * 1024
"""The maximum size of a frame's kind and payload together."""

_LENGTH = struct.Struct(">I")


class FrameKind(enum.IntEnum):
    """The type of a frame. Unknown kinds, which a later version may send, are ignored."""

    CONSENSUS = 0
    DIAL_BACK = 1
    """Asks the receiver to dial the sender and present a ticket (see ``relay``)."""
    KEEPALIVE = 2
    """Keeps firewall state alive. The payload lists the peers that dial the sender."""
    HELLO = 3
    """The first frame from each side."""
    DUPLICATE = 4
    """Reports that the sender sees two processes with the receiver's identity."""
    MESSAGE = 5
    """A small message of a round (``streamed_messages``)."""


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


_hello_decoder = msgspec.msgpack.Decoder(Hello)
_names_decoder: msgspec.msgpack.Decoder[frozenset[NodeName]]
_names_decoder = msgspec.msgpack.Decoder(Annotated[frozenset[NodeName], Meta(max_length=1024)])


def encode_frame(kind: FrameKind, content: bytes = b"") -> bytes:
    """Encode a frame. Raises ValueError if the payload is too large."""
    if len(content) >= MAX_FRAME_BYTES:
        raise ValueError(f"a frame has at most {MAX_FRAME_BYTES} bytes")
    length = _LENGTH.pack(len(content) + 1)  # includes the byte for the kind
    return b"%b%c%b" % (length, kind, content)


def decode_hello(content: bytes) -> Hello:
    """Decode a ``HELLO`` payload. Raises RemoteError if it is malformed."""
    return decode_with(_hello_decoder, content, "opened a consensus stream without a valid HELLO frame")


def decode_keepalive(content: bytes) -> frozenset[NodeName]:
    """Decode the node names in a ``KEEPALIVE`` payload. Raises RemoteError if it is malformed."""
    return decode_with(_names_decoder, content, "sent a malformed keepalive frame")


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
            if not 0 < length <= MAX_FRAME_BYTES:
                raise RemoteError("sent a consensus frame that is empty or too large")

            end = _LENGTH.size + length
            if len(buffer) < end:
                return

            kind = buffer[_LENGTH.size]
            content = bytes(buffer[_LENGTH.size + 1 : end])
            del buffer[:end]
            yield kind, content


MAX_UNSENT_BYTES = 64 * 1024
"""Frames are dropped while more than this is buffered: Raft retransmits everything, and late frames are useless."""
ACK_TIMEOUT_S = 3
"""The connection is closed if data stays unacknowledged for this long. By default TCP retries for about 15 minutes."""
KEEPALIVE_INTERVAL_S = 2.5
IDLE_TIMEOUT_S = 10.0
MAX_AGE_S = 7200.0
HELLO_TIMEOUT_S = 5.0

_TCP_THIN_LINEAR_TIMEOUTS = 16
_TCP_USER_TIMEOUT = 18
_TCP_NOTSENT_LOWAT = 25
_TCP_OPTIONS = (
    (socket.TCP_NODELAY, 1),  # asyncio leaves Nagle's algorithm on for accepted sockets, which delays a frame by an RTT
    (_TCP_USER_TIMEOUT, 1000 * ACK_TIMEOUT_S),
    (_TCP_THIN_LINEAR_TIMEOUTS, 1),  # retransmit a lost heartbeat every 0.2 s instead of after 0.2, 0.4, 0.8 s
    (_TCP_NOTSENT_LOWAT, 16 * 1024),
)
"""Linux socket options by number, because Python does not have constants for all of them."""


class StreamOwner(Protocol):
    """The owner of the streams to one peer."""

    def on_frame(self, stream: "ConsensusStream", kind: int, content: bytes) -> None:
        """Handle a frame. Raises RemoteError to close the stream."""

    def throttle(self, size: int, frames: int) -> float:
        """Return the seconds for which to pause reading from the peer. Raises RemoteError if it is flooding."""

    def hello_payload(self, slot: int) -> bytes:
        """Return the payload of a ``HELLO`` frame."""

    def keepalive_payload(self) -> bytes:
        """Return the payload of a ``KEEPALIVE`` frame."""

    def on_closed(self, stream: "ConsensusStream", reason: BaseException | None) -> None:
        """Handle the close of a stream."""


class ConsensusStream(asyncio.Protocol):
    """The local end of a consensus stream.

    Attributes:
        is_outbound: whether this node opened the connection.
        via: the relay node; empty for a direct connection.
        slot: the index among the two streams to the peer. For an inbound stream, None until the peer's ``HELLO``.
        peer: the peer and its certificate; None until the connection is established.
        created_at: the creation time, on the event loop's clock.
        handshake: resolves to None when the peer's ``HELLO`` arrives, or to the error that closed the stream before.
    """

    def __init__(self, owner: StreamOwner, *, slot: int | None = None, via: NodeName = "") -> None:
        self.is_outbound = slot is not None
        self.slot = slot
        self.via = via
        self.peer: AuthenticatedPeer | None = None
        self._loop = asyncio.get_running_loop()
        self.created_at = self._loop.time()
        self._last_received_at = self.created_at
        self.handshake: asyncio.Future[BaseException | None] = self._loop.create_future()

        self._owner = owner
        self._socket: socket.socket | None = None
        self._grace_s = 0.0
        self._reader = FrameReader()
        self._transport: asyncio.Transport | None = None
        self._keepalive_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the stream on an authenticated connection (asyncio.Protocol)."""
        self._transport = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        # Keep the socket: ``get_extra_info`` raises once the outer TLS connection of a relayed stream is closed.
        self._socket = transport.get_extra_info("socket")
        if self._socket is not None:
            for option, value in _TCP_OPTIONS:
                with contextlib.suppress(OSError):  # an older kernel
                    self._socket.setsockopt(socket.IPPROTO_TCP, option, value)

        self.peer = get_peer(transport)
        self._last_received_at = self._loop.time()  # dialing through a proxy may have taken seconds
        self._keepalive_timer = self._loop.call_later(KEEPALIVE_INTERVAL_S, self._on_keepalive_timer)
        if self.slot is not None:  # this node has opened the stream, so it speaks first
            self.send(FrameKind.HELLO, self._owner.hello_payload(self.slot))

    def set_grace(self, grace_s: float) -> None:
        """Let data stay unacknowledged for this much longer, because transfers saturate the link."""
        if self._socket is None or grace_s == self._grace_s:
            return

        self._grace_s = grace_s
        timeout_ms = round(1000 * (ACK_TIMEOUT_S + grace_s))
        with contextlib.suppress(OSError):  # the socket has just been closed
            self._socket.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, timeout_ms)

    def data_received(self, data: bytes) -> None:
        """Pass each complete frame to the owner (asyncio.Protocol)."""
        self._last_received_at = self._loop.time()
        frames = 0
        try:
            for kind, content in self._reader.feed(data):
                self._owner.on_frame(self, kind, content)
                frames += 1
            wait_s = self._owner.throttle(len(data), frames)
        except RemoteError as error:
            self.abort(error)
            return

        if wait_s > 0:
            self._pause_reading(wait_s)

    def _pause_reading(self, wait_s: float) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._last_received_at += wait_s  # time spent with reading paused must not count as the peer's silence
            self._transport.pause_reading()
            self._loop.call_later(wait_s, self._resume_reading)

    def _resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._last_received_at = self._loop.time()
            self._transport.resume_reading()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Close the stream (asyncio.Protocol)."""
        self.abort(exc)

    def send(self, kind: FrameKind, content: bytes = b"") -> None:
        """Send a frame, or drop it if the write buffer is full."""
        if self._transport is not None and self._transport.get_write_buffer_size() <= MAX_UNSENT_BYTES:
            self._transport.write(encode_frame(kind, content))

    @property
    def is_drained(self) -> bool:
        """Whether a frame would go to the kernel at once."""
        return self._transport is not None and not self._transport.get_write_buffer_size()

    def abort(self, reason: BaseException | None = None) -> None:
        """Abort the stream immediately, and notify its owner at most once."""
        transport = self._transport
        if transport is None:
            return
        self._transport = None
        transport.abort()

        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        if not self.handshake.done():
            self.handshake.set_result(reason or ConnectionResetError("closed by the peer"))
        self._owner.on_closed(self, reason)

    def _on_keepalive_timer(self) -> None:
        now = self._loop.time()
        timeout_s = IDLE_TIMEOUT_S if self.handshake.done() else HELLO_TIMEOUT_S
        is_silent = now >= self._last_received_at + timeout_s
        is_too_old = now >= self.created_at + MAX_AGE_S
        if is_silent or is_too_old:
            self.abort(TimeoutError())
            return

        if self.handshake.done():
            self.send(FrameKind.KEEPALIVE, self._owner.keepalive_payload())
        self._keepalive_timer = self._loop.call_later(KEEPALIVE_INTERVAL_S, self._on_keepalive_timer)
