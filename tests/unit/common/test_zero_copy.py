"""``encode_parts`` produces the same bytes as plain encoding, without copying large fields."""

import msgspec
import pytest
from hypothesis import given

from appliance.common.ids import Digest
from appliance.common.zero_copy import encode_parts
from appliance.protocol.messages import (
    EnvelopeMessage,
    MeshMessage,
    RelayedEnvelope,
    SignedStatement,
    Update,
    decode_mesh,
    encode,
)
from appliance.protocol.model_metadata import Metrics
from tests.unit.protocol.messages_helpers import mesh, to_leader, to_participant

DIGEST: Digest = "sha256:" + "0" * 64


@pytest.mark.slow
@given(mesh | to_leader | to_participant)
def test_joined_parts_equal_plain_encoding(message: MeshMessage | Update) -> None:
    assert b"".join(encode_parts(message)) == encode(message)


@pytest.mark.parametrize("length", [0, 1, 2**8 - 1, 2**8, 2**16 - 1, 2**16, 2**24])
def test_large_field_is_separate_part_and_not_copied(length: int) -> None:
    large = memoryview(bytes(length))
    update = Update(bytes(16), bytes(32), bytes(256), 1, DIGEST, 5, b"counts", bytes(256), bytes(32), "float32", large)
    for message in (
        EnvelopeMessage(large),
        RelayedEnvelope(large),
        SignedStatement(b"payload", b"certificate", b"signature", large),
        update,
    ):
        head, rest = encode_parts(message)
        assert rest is large
        assert len(head) < 1000
        assert b"".join([head, rest]) == encode(message)


def test_decoded_large_field_is_view_of_input_buffer() -> None:
    content = bytearray(encode(EnvelopeMessage(memoryview(b"envelope"))))
    message = decode_mesh(content)
    assert isinstance(message, EnvelopeMessage)
    content[-8:] = b"ENVELOPE"
    assert bytes(message.envelope) == b"ENVELOPE"


def test_struct_without_large_field_is_one_part() -> None:
    metrics = Metrics(0.5, 1.0, 10)
    assert encode_parts(metrics) == (msgspec.msgpack.encode(metrics),)
