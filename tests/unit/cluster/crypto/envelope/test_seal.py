"""Envelopes decrypt only unmodified and with the right key (docs/internals/protocol.md, section 2)."""

from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, generate_private_key
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from hypothesis import given, settings
from hypothesis import strategies as st

from appliance.cluster.crypto.envelope.header import EnvelopeKind, parse_header
from appliance.cluster.crypto.envelope.keys import PrivateKey
from appliance.cluster.crypto.envelope.seal import (
    open_envelope,
    open_under_key,
    seal_parts,
    seal_under_key,
)
from appliance.cluster.crypto.envelope.stream import CHUNK_BYTES, TAG_BYTES
from appliance.common.errors import RemoteError

VECTORS = Path(__file__).parents[4] / "compatibility/vectors"
_loaded = load_pem_private_key((VECTORS / "recipient.pem").read_bytes(), None)
assert isinstance(_loaded, RSAPrivateKey)
PRIVATE = PrivateKey(_loaded)
ROUND_KEY = bytes(range(32))
NUMBERS = st.integers(0, 2**62 - 1)
LENGTHS = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES, 3 * CHUNK_BYTES - 5]


def _payload(length: int) -> bytes:
    return (b"0123456789abcdef!" * (length // 17 + 1))[:length]


@given(
    payload=st.binary(max_size=300),
    kind=st.sampled_from([EnvelopeKind.TO_LEADER, EnvelopeKind.TO_PARTICIPANT]),
    term=NUMBERS,
)
def test_envelope_round_trips_with_recipient_key(payload: bytes, kind: EnvelopeKind, term: int) -> None:
    envelope = seal_parts([payload], PRIVATE.recipient, kind=kind, term=term, round=9)
    header = parse_header(envelope)
    assert (header.kind, header.term, header.round) == (kind, term, 9)
    assert header.key_id == PRIVATE.recipient.id
    assert open_envelope(envelope, PRIVATE) == payload


@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("wrap", [bytes, bytearray, memoryview])
def test_payloads_round_trip_at_chunk_boundaries(length: int, wrap: Any) -> None:
    payload = _payload(length)
    envelope = seal_parts([wrap(payload)], PRIVATE.recipient, kind=EnvelopeKind.TO_LEADER, term=1, round=1)
    assert len(envelope) == 72 + 256 + length + TAG_BYTES * max(1, -(-length // CHUNK_BYTES))
    assert open_envelope(wrap(envelope), PRIVATE) == payload
    assert open_under_key(seal_under_key(wrap(payload), ROUND_KEY, term=1, round=1), ROUND_KEY) == payload


def test_sealing_same_payload_twice_gives_different_ciphertexts() -> None:
    first, second = (seal_under_key(bytes(64), ROUND_KEY, term=1, round=1)[72:] for _ in range(2))
    assert not any(a == b for a, b in zip([first[:16], first[16:32]], [second[:16], second[16:32]], strict=True))


SMALL = seal_parts([_payload(100)], PRIVATE.recipient, kind=EnvelopeKind.TO_LEADER, term=5, round=6)
SMALL_PROPOSED = seal_under_key(_payload(100), ROUND_KEY, term=5, round=6)


@pytest.mark.slow
@settings(max_examples=400)
@given(offset=st.integers(0, len(SMALL) - 1), mask=st.integers(1, 255))
def test_envelope_with_modified_byte_is_rejected(offset: int, mask: int) -> None:
    changed = bytearray(SMALL)
    changed[offset] ^= mask
    with pytest.raises(RemoteError):
        open_envelope(changed, PRIVATE)


@pytest.mark.slow
@settings(max_examples=400)
@given(offset=st.integers(0, len(SMALL_PROPOSED) - 1), mask=st.integers(1, 255))
def test_round_key_envelope_with_modified_byte_is_rejected(offset: int, mask: int) -> None:
    changed = bytearray(SMALL_PROPOSED)
    changed[offset] ^= mask
    with pytest.raises(RemoteError):
        open_under_key(changed, ROUND_KEY)


def test_truncated_or_extended_envelope_is_rejected() -> None:
    for length in range(len(SMALL)):
        with pytest.raises(RemoteError):
            open_envelope(SMALL[:length], PRIVATE)
    for tail in (b"\x00", bytes(TAG_BYTES), bytes(CHUNK_BYTES)):
        with pytest.raises(RemoteError):
            open_envelope(SMALL + tail, PRIVATE)


@given(content=st.binary(max_size=2000))
def test_random_bytes_are_rejected(content: bytes) -> None:
    for envelope in (content, SMALL[:72] + content, SMALL[:328] + content):
        with pytest.raises(RemoteError):
            open_envelope(envelope, PRIVATE)
        with pytest.raises(RemoteError):
            open_under_key(envelope, ROUND_KEY)


def _chunks(envelope: bytes) -> list[bytes]:
    body = envelope[72:]
    return [body[start : start + CHUNK_BYTES + TAG_BYTES] for start in range(0, len(body), CHUNK_BYTES + TAG_BYTES)]


@pytest.mark.parametrize(
    ("order", "description"),
    [
        ([0, 1], "last chunk dropped"),
        ([1, 0, 2], "two chunks swapped"),
        ([0, 0, 1, 2], "a chunk doubled"),
        ([0, 2], "a middle chunk dropped"),
        ([0, 1, 2, 2], "the last chunk doubled"),
        ([2], "the last chunk alone"),
    ],
)
def test_dropped_reordered_or_duplicated_chunks_are_rejected(order: list[int], description: str) -> None:
    envelope = seal_under_key(_payload(3 * CHUNK_BYTES), ROUND_KEY, term=1, round=1)
    chunks = _chunks(envelope)
    moved = envelope[:72] + b"".join(chunks[number] for number in order)
    with pytest.raises(RemoteError):
        open_under_key(moved, ROUND_KEY)


def test_empty_last_chunk_is_rejected_by_length() -> None:
    envelope = seal_under_key(_payload(CHUNK_BYTES), ROUND_KEY, term=1, round=1)
    with pytest.raises(RemoteError, match="last chunk is empty"):
        open_under_key(envelope + bytes(TAG_BYTES), ROUND_KEY)


def test_header_from_other_envelope_fails_authentication() -> None:
    other = seal_under_key(_payload(100), ROUND_KEY, term=5, round=7)
    with pytest.raises(RemoteError, match="not authentic"):
        open_under_key(other[:72] + SMALL_PROPOSED[72:], ROUND_KEY)


def test_envelope_for_other_key_is_rejected_before_decryption() -> None:
    other = PrivateKey(generate_private_key(public_exponent=65537, key_size=2048))
    with pytest.raises(RemoteError, match="sealed to another key"):
        open_envelope(SMALL, other)
    with pytest.raises(RemoteError, match="sealed to another key"):
        open_envelope(SMALL_PROPOSED, PRIVATE)
    with pytest.raises(RemoteError, match="under another key"):
        open_under_key(SMALL_PROPOSED, bytes(32))
    with pytest.raises(RemoteError, match="under another key"):
        open_under_key(SMALL, ROUND_KEY)


@given(st.lists(st.sampled_from([0, 1, 7, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1]), max_size=5))
def test_sealing_parts_is_equivalent_to_sealing_concatenation(lengths: list[int]) -> None:
    parts = [_payload(length) for length in lengths]
    envelope = seal_parts(parts, PRIVATE.recipient, kind=EnvelopeKind.TO_LEADER, term=1, round=2)
    assert open_envelope(envelope, PRIVATE) == b"".join(parts)
    assert len(envelope) == len(
        seal_parts([b"".join(parts)], PRIVATE.recipient, kind=EnvelopeKind.TO_LEADER, term=1, round=2)
    )


def test_round_key_of_wrong_size_raises_value_error() -> None:
    with pytest.raises(ValueError, match="32 bytes"):
        seal_under_key(b"", b"short", term=1, round=1)
