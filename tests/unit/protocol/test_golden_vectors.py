"""The message vectors of docs/internals/protocol.md, section 3. Malformed input raises only RemoteError."""

import contextlib
import json
from collections.abc import Callable
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.common.errors import RemoteError
from appliance.protocol import base, messages
from appliance.protocol.base import wire_tag
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.operator_requests import Request, SetApproval, SetStudyState, SignedRequest, StartStudy
from appliance.protocol.secagg_messages import decode_shard_digest
from appliance.protocol.transfer_messages import decode_blob_request
from tests.compatibility.vectors.make_messages import FILE, MESSAGES, Message, vector_name

VECTORS: dict[str, dict[str, str]] = json.loads(FILE.read_text())
DECODERS: dict[str, Callable[[bytes], object]] = {
    "mesh": messages.decode_mesh,
    "blob request": decode_blob_request,
    "shard": decode_shard_digest,
    "statement": messages.decode_statement,
    "to leader": messages.decode_to_leader,
    "to participant": messages.decode_to_participant,
    "entry": decode_entry_payload,
}
CASES = [(family, message) for family, members in MESSAGES.items() for message in members]


@pytest.mark.parametrize(("family", "message"), CASES, ids=[vector_name(message) for _, message in CASES])
def test_message_matches_golden_vector(family: str, message: Message) -> None:
    content = bytes.fromhex(VECTORS[family][vector_name(message)])
    assert msgspec.msgpack.encode(message) == content
    assert DECODERS[family](content) == message


def test_every_message_type_has_golden_vector() -> None:
    listed = {name.partition(" +")[0] for family in VECTORS.values() for name in family}
    kinds = {wire_tag(kind) for kind in base.Message.__subclasses__()} - {"Asked"}
    requests = {f"Asked {wire_tag(kind)}" for kind in (*get_args(Request), SignedRequest)}
    committed = {f"Committed {wire_tag(kind)}" for kind in (StartStudy, SetApproval, SetStudyState)}
    entries = {"GlobalModel", "LockedSum", "AnalysisSum", "Demanded", "Part", "ProtocolUpgrade"}
    assert listed == kinds | requests | committed | entries


@pytest.mark.parametrize(("family", "message"), CASES, ids=[vector_name(message) for _, message in CASES])
def test_decoder_rejects_messages_of_other_families(family: str, message: Message) -> None:
    for other, decode in DECODERS.items():
        if other != family:
            with pytest.raises(RemoteError):
                decode(msgspec.msgpack.encode(message))


@given(data=st.data(), case=st.sampled_from(CASES))
def test_truncated_extended_or_corrupted_message_raises_only_remote_error(
    data: st.DataObject, case: tuple[str, Message]
) -> None:
    family, message = case
    content = msgspec.msgpack.encode(message)
    cut = data.draw(st.integers(0, len(content) - 1))
    changed = bytearray(content)
    changed[cut] ^= data.draw(st.integers(1, 255))
    for invalid in (content[:cut], content + b"\x00"):
        with pytest.raises(RemoteError):
            DECODERS[family](invalid)
    with contextlib.suppress(RemoteError):
        DECODERS[family](bytes(changed))


@given(content=st.one_of(st.binary(max_size=200), st.integers(1, 5000).map(lambda depth: b"\x91" * depth)))
def test_random_bytes_and_deep_nesting_are_rejected(content: bytes) -> None:
    for decode in DECODERS.values():
        with pytest.raises(RemoteError):
            decode(content)


@pytest.mark.parametrize(
    "hostile",
    [
        {"type": "line\nbreak"},
        {"type": "ResignWanted", "term": 1, "line\nbreak": 1},
        {"type": "ResignWanted", "term": "line\nbreak"},
        {"type": "Stored", "term": 1, "round": 1, "digest": "line\nbreak"},
    ],
)
def test_decode_error_never_echoes_peer_input(hostile: dict[str, object]) -> None:
    with pytest.raises(RemoteError) as error:
        messages.decode_mesh(msgspec.msgpack.encode(hostile))
    assert "line" not in error.value.reason


def test_decode_error_names_invalid_field() -> None:
    with pytest.raises(RemoteError, match=r"`int`.*`str`.*`\$\.term`"):
        messages.decode_mesh(msgspec.msgpack.encode({"type": "ResignWanted", "term": "1"}))
