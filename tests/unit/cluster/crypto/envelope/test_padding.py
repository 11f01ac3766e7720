"""Padding gives all updates of a round the same length."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.crypto.envelope.padding import BLOCK_BYTES, LENGTH_BYTES, pad, padded_length, unpad
from appliance.common.errors import RemoteError


def _padded(length: int, *message: bytes) -> bytes:
    return b"".join(pad(length, *message))


@given(st.binary(max_size=3000), st.integers(0, 3000), st.integers(0, 5000))
def test_padding_round_trips_for_whole_and_split_message(message: bytes, cut: int, room: int) -> None:
    length = len(message) + LENGTH_BYTES + room
    content = _padded(length, message)
    assert len(content) == length
    assert bytes(unpad(content)) == message
    assert _padded(length, message[:cut], message[cut:]) == content


@given(st.binary(max_size=200))
def test_unpad_accepts_only_canonical_padding(content: bytes) -> None:
    try:
        message = bytes(unpad(content))
    except RemoteError:
        return
    assert _padded(len(content), message) == content  # the encoding is unique


@pytest.mark.parametrize("weights", [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 1_567_336])
def test_padded_length_fits_metadata_and_hides_its_size(weights: int) -> None:
    length = padded_length(weights)
    assert length % BLOCK_BYTES == 0
    assert length - weights >= BLOCK_BYTES
    assert {len(_padded(length, bytes(weights + metadata_bytes))) for metadata_bytes in (900, 3000)} == {length}


def test_padding_oversized_message_raises_value_error() -> None:
    with pytest.raises(ValueError, match="can't be padded"):
        pad(107, bytes(60), bytes(40))


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "truncated"),
        (bytes(7), "truncated"),
        ((9).to_bytes(8, "big") + bytes(8), "truncated"),
        ((2**64 - 1).to_bytes(8, "big"), "truncated"),
        ((1).to_bytes(8, "big") + b"m\0\0x", "not all zeros"),
    ],
)
def test_unpad_rejects_truncated_content_and_nonzero_padding(content: bytes, reason: str) -> None:
    with pytest.raises(RemoteError, match=reason):
        unpad(content)
