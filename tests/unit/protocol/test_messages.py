"""Every message round-trips, and malformed input raises only RemoteError."""

import contextlib
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.common.errors import RemoteError
from appliance.protocol import messages
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    ModelProposal,
    RoundAnnouncement,
    SealingParameters,
)
from appliance.protocol.secagg_messages import (
    Cohort,
)
from appliance.protocol.site_work import MAX_REPORTED_STUDIES, LeaderState, SiteWork, StudyWork
from tests.unit.protocol.messages_helpers import (
    absences,
    blobs,
    digests,
    encodings,
    mesh,
    name_lists,
    names,
    numbers,
    public_keys,
    texts,
    to_leader,
    to_participant,
)

counts = st.integers(0, 100_000)
identifiers = st.binary(min_size=16, max_size=32)


statements = st.one_of(
    st.builds(LeaderKeyAnnouncement, texts, names, numbers, identifiers, public_keys),
    st.builds(
        RoundAnnouncement,
        texts,
        names,
        numbers,
        numbers,
        numbers,
        digests,
        names,
        identifiers,
        counts,
        counts,
        counts,
        st.floats(0.0, 1e9),
        st.none() | st.builds(SealingParameters, public_keys, st.booleans(), encodings),
        st.dictionaries(names, absences, max_size=3),
        st.lists(names, max_size=3).map(tuple),
        st.sampled_from(["describe", "train", "judge"]),
    ),
    st.builds(
        Cohort,
        texts,
        names,
        numbers,
        names,
        digests,
        numbers,
        st.integers(1, 2**62 - 1),
        digests,
        name_lists,
        name_lists,
        name_lists,
    ),
    st.builds(
        ModelProposal, texts, names, numbers, numbers, numbers, digests, st.sampled_from(["model", "sum", "opened"])
    ),
)
DECODERS: list[Callable[[bytes], object]] = [
    messages.decode_mesh,
    messages.decode_statement,
    messages.decode_to_leader,
    messages.decode_to_participant,
]

pytestmark = pytest.mark.slow


@given(mesh)
def test_mesh_messages_round_trip(message: messages.MeshMessage) -> None:
    assert messages.decode_mesh(messages.encode(message)) == message


@given(statements)
def test_leader_statements_round_trip(message: messages.LeaderStatement) -> None:
    assert messages.decode_statement(messages.encode(message)) == message


@given(to_leader)
def test_messages_to_leader_round_trip(message: messages.ToLeader) -> None:
    assert messages.decode_to_leader(messages.encode(message)) == message


@given(to_participant)
def test_messages_to_participant_round_trip(message: messages.ToParticipant) -> None:
    assert messages.decode_to_participant(messages.encode(message)) == message


@given(st.one_of(mesh, statements, to_leader, to_participant), st.data())
def test_truncated_or_bit_flipped_message_raises_only_remote_error(
    message: messages.MeshMessage | messages.LeaderStatement | messages.ToLeader | messages.ToParticipant,
    data: st.DataObject,
) -> None:
    content = messages.encode(message)
    index = data.draw(st.integers(0, len(content) - 1))
    flipped = bytearray(content)
    flipped[index] ^= 1 << data.draw(st.integers(0, 7))
    for decode in DECODERS:
        for bad in (content[:index], content + content[:1], bytes(flipped)):
            with contextlib.suppress(RemoteError):
                decode(bad)


nested = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(-(2**63), 2**64 - 1), st.floats(), st.text(max_size=20), blobs),
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.dictionaries(st.one_of(st.text(max_size=9), st.integers(0, 99)), inner, max_size=4),
    ),
)


@given(nested)
def test_arbitrary_msgpack_is_rejected(value: object) -> None:
    """Valid msgpack with the wrong structure, as another release or another program might send."""
    content = msgspec.msgpack.encode(value)
    for decode in DECODERS:
        with contextlib.suppress(RemoteError):
            raise AssertionError(f"decoded as {decode(content)}")


@given(nested, st.sampled_from(["Signed", "Stored", "Opening", "Update", "Receipt"]))
def test_known_message_type_with_wrong_fields_is_rejected(value: object, kind: str) -> None:
    content = msgspec.msgpack.encode({"type": kind, "term": value, "round": value, "digest": value, "x": value})
    for decode in DECODERS:
        with contextlib.suppress(RemoteError):
            raise AssertionError(f"decoded as {decode(content)}")


@pytest.mark.parametrize(
    "fields",
    [
        {"studies": {f"s{number}": StudyWork(after=0) for number in range(MAX_REPORTED_STUDIES + 1)}},
        {"studies": {"line\nbreak": StudyWork(after=0)}},
        {"studies": {"a": StudyWork(after=-1)}},
        {"studies": {"a": StudyWork(after=0, percent=101)}},
        {"studies": {"a": StudyWork(after=0, epsilon=float("nan"))}},
        {"studies": {"a": StudyWork(after=0, epsilon=-1.0)}},
        {"training": "../a"},
        {"load_s": float("inf")},
        {"load_s": float("nan")},
        {"leader": LeaderState(term=1, applied_index=-1, begins_in_s={})},
        {"leader": LeaderState(term=1, applied_index=0, begins_in_s={"a": float("nan")})},
    ],
)
def test_site_work_with_a_value_outside_its_bounds_is_rejected(fields: dict[str, object]) -> None:
    with pytest.raises(RemoteError):
        messages.decode_mesh(messages.encode(SiteWork(next_round=1, **fields)))
