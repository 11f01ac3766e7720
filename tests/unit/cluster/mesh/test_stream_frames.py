"""Framing of consensus streams: arbitrary chunking, size limits and malformed frames."""

import msgspec
import pytest

from appliance.cluster.mesh.stream import (
    MAX_FRAME_BYTES,
    FrameKind,
    FrameReader,
    Hello,
    decode_hello,
    decode_keepalive,
    encode_frame,
)
from appliance.common.errors import RemoteError

STREAM = (
    encode_frame(FrameKind.HELLO, b"hello")
    + encode_frame(FrameKind.KEEPALIVE)
    + encode_frame(FrameKind.CONSENSUS, bytes(1000))
    + b"\0\0\0\2\xffx"
)
FRAMES = [(FrameKind.HELLO, b"hello"), (FrameKind.KEEPALIVE, b""), (FrameKind.CONSENSUS, bytes(1000)), (255, b"x")]


@pytest.mark.parametrize("size", [1, 3, 7, 1000, len(STREAM)])
def test_frames_are_reassembled_from_any_chunk_size(size: int) -> None:
    reader = FrameReader()
    parts = [STREAM[offset : offset + size] for offset in range(0, len(STREAM), size)]
    assert [frame for part in parts for frame in reader.feed(part)] == FRAMES


def test_frame_size_limit_is_exact() -> None:
    longest = encode_frame(FrameKind.CONSENSUS, bytes(MAX_FRAME_BYTES - 1))
    assert [len(content) for _, content in FrameReader().feed(longest)] == [MAX_FRAME_BYTES - 1]
    with pytest.raises(ValueError, match="at most"):
        encode_frame(FrameKind.CONSENSUS, bytes(MAX_FRAME_BYTES))
    for length in (0, MAX_FRAME_BYTES + 1, 2**32 - 1):
        with pytest.raises(RemoteError, match="empty or too large"):
            list(FrameReader().feed(length.to_bytes(4)))


def test_hello_allows_extra_fields_and_malformed_frames_are_rejected() -> None:
    assert decode_hello(msgspec.msgpack.encode([7, b"12345678", 1, "demo", "more"])) == Hello(7, b"12345678", 1, "demo")
    for bad in (b"", b"\xff", [], [1, b"short", 0], [1, b"12345678", 2], [-1, b"12345678", 0]):
        with pytest.raises(RemoteError, match="valid HELLO frame"):
            decode_hello(bad if isinstance(bad, bytes) else msgspec.msgpack.encode(bad))
    with pytest.raises(RemoteError, match="malformed keepalive"):
        decode_keepalive(msgspec.msgpack.encode(["Not a name"]))
