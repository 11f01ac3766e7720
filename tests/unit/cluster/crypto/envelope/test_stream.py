"""Random access to an envelope's payload: each chunk is authenticated, and decrypted once in a sequential read."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.crypto.envelope.header import SALT_BYTES, EnvelopeKind, Header
from appliance.cluster.crypto.envelope.keys import round_key_id
from appliance.cluster.crypto.envelope.seal import seal_content
from appliance.cluster.crypto.envelope.stream import CHUNK_BYTES, SEALED_CHUNK_BYTES, PayloadReader
from appliance.common.errors import RemoteError

KEY = bytes(range(32))
HEADER = Header(EnvelopeKind.PROPOSED, 3, 7, round_key_id(KEY), b"s" * SALT_BYTES, b"")
LENGTHS = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES - 5]


def payload(length: int) -> bytes:
    return (b"0123456789abcdef!" * (length // 17 + 1))[:length]


class StoredEnvelope:
    """An in-memory envelope that records which ranges are read."""

    def __init__(self, length: int) -> None:
        self.envelope = bytearray(seal_content([payload(length)], KEY, HEADER))
        self.reads: list[tuple[int, int]] = []

    def read(self, start: int, stop: int) -> bytes:
        self.reads.append((start, stop))
        return bytes(self.envelope[start:stop])

    def reader(self) -> PayloadReader:
        return PayloadReader(self.read, len(self.envelope), KEY, HEADER)


@given(st.sampled_from(LENGTHS), st.data())
def test_reader_returns_any_range_of_payload(length: int, data: st.DataObject) -> None:
    reader = StoredEnvelope(length).reader()
    for _ in range(3):
        start = data.draw(st.integers(0, length))
        stop = data.draw(st.integers(start, length))
        assert reader.read(start, stop) == payload(length)[start:stop]


def test_sequential_read_loads_each_chunk_once() -> None:
    stored = StoredEnvelope(3 * CHUNK_BYTES - 5)
    reader = stored.reader()
    step = CHUNK_BYTES // 3
    assert b"".join(reader.read(at, min(at + step, 3 * CHUNK_BYTES - 5)) for at in range(0, 3 * CHUNK_BYTES - 5, step))
    assert [stop - start for start, stop in stored.reads] == [
        SEALED_CHUNK_BYTES,
        SEALED_CHUNK_BYTES,
        SEALED_CHUNK_BYTES - 5,
    ]


@pytest.mark.parametrize("number", [0, 1, 2])
def test_corrupted_chunk_is_rejected_and_other_chunks_stay_readable(number: int) -> None:
    stored = StoredEnvelope(3 * CHUNK_BYTES)
    stored.envelope[HEADER.size + number * SEALED_CHUNK_BYTES + 99] ^= 1
    reader = stored.reader()
    for each in range(3):
        part = slice(each * CHUNK_BYTES, (each + 1) * CHUNK_BYTES)
        if each == number:
            with pytest.raises(RemoteError, match="not authentic"):
                reader.read(part.start, part.start + 1)
        else:
            assert reader.read(part.start, part.stop) == payload(3 * CHUNK_BYTES)[part]


def test_swapped_chunks_are_rejected() -> None:
    stored = StoredEnvelope(3 * CHUNK_BYTES)
    start = HEADER.size
    (
        stored.envelope[start : start + SEALED_CHUNK_BYTES],
        stored.envelope[start + SEALED_CHUNK_BYTES : start + 2 * SEALED_CHUNK_BYTES],
    ) = (
        stored.envelope[start + SEALED_CHUNK_BYTES : start + 2 * SEALED_CHUNK_BYTES],
        stored.envelope[start : start + SEALED_CHUNK_BYTES],
    )
    with pytest.raises(RemoteError, match="not authentic"):
        stored.reader().read(0, 1)
