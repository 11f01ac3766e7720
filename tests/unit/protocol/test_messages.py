"""Every message round-trips, and malformed input raises only RemoteError."""

import contextlib
from collections.abc import Callable
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.common.absence_reasons import ABSENCE_TEXTS
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest
from appliance.protocol import messages
from appliance.protocol.messages import (
    ColumnTotals,
    EnvelopeMessage,
    ForwardedReply,
    ForwardedRequest,
    LeaderKeyAnnouncement,
    ModelProposal,
    ModelStoredAck,
    NodeReport,
    Receipt,
    RelayedEnvelope,
    ResignRequest,
    Revocations,
    RoundAnnouncement,
    SealingParameters,
    ShutdownNotice,
    SignedStatement,
    SnapshotReply,
    SnapshotRequest,
    TokenReply,
    TokenRequest,
    Update,
)
from appliance.protocol.model_metadata import Encoding
from appliance.protocol.operator_requests import (
    AddMember,
    RemoveMember,
    RollBack,
    SetApproval,
    SetStudyState,
    StartStudy,
)
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    Cohort,
    SeedShare,
    SelfMaskSeeds,
    SharesMissing,
    SharesStored,
    UnmaskShares,
)
from appliance.protocol.settings import TaskSettings
from appliance.protocol.site_work import MAX_REPORTED_STUDIES, LeaderState, SiteWork, StudyWork, WorkState
from appliance.protocol.study import InitialModel, Study

numbers = st.integers(0, 2**62 - 1)
counts = st.integers(0, 100_000)
names = st.from_regex(r"\A[a-z0-9][a-z0-9.-]{0,62}\Z")
digests: st.SearchStrategy[Digest] = st.binary(min_size=32, max_size=32).map(lambda raw: f"sha256:{raw.hex()}")
keys = st.binary(min_size=32, max_size=32)
identifiers = st.binary(min_size=16, max_size=32)
public_keys = st.binary(min_size=256, max_size=600)
tokens = st.binary(min_size=256, max_size=512)
texts = st.text(st.characters(codec="utf-8"), max_size=300)
blobs = st.binary(max_size=500)
samples = st.integers(0, 10**12)

encodings = st.sampled_from(get_args(Encoding))
update_ids = st.binary(min_size=16, max_size=16)
name_lists = st.lists(names, max_size=3).map(tuple)
absences = st.sampled_from(sorted(ABSENCE_TEXTS))

options = st.dictionaries(texts, texts | st.integers(-(2**63), 2**63 - 1) | st.lists(texts, max_size=3), max_size=3)
studies = st.builds(Study, names, texts, task=st.builds(TaskSettings, data=names, options=options))
requests = st.one_of(
    st.builds(StartStudy, studies, st.builds(InitialModel, digests, texts)),
    st.builds(SetApproval, names, digests, st.booleans()),
    st.builds(SetStudyState, names, st.sampled_from(["pause", "resume", "stop", "delete"])),
    st.builds(RollBack, numbers),
    st.builds(AddMember, names, names),
    st.builds(RemoveMember, names, st.booleans()),
)
seconds = st.floats(0.0, 1e9)
study_works = st.builds(
    StudyWork,
    after=numbers,
    state=st.sampled_from(get_args(WorkState)),
    absence=st.none() | absences,
    is_advancing=st.booleans(),
    percent=st.none() | st.integers(0, 100),
    ends_wait=st.booleans(),
)
site_works = st.builds(
    SiteWork,
    next_round=numbers,
    studies=st.dictionaries(names, study_works, max_size=3),
    training=st.none() | names,
    is_loading=st.booleans(),
    load_s=seconds,
    analysis=st.none() | names,
    leader=st.none() | st.builds(LeaderState, numbers, numbers, st.dictionaries(names, seconds, max_size=3)),
)
mesh = st.one_of(
    st.builds(SignedStatement, blobs, blobs, st.binary(max_size=256), blobs),
    st.builds(EnvelopeMessage, blobs),
    st.builds(ModelStoredAck, numbers, numbers, digests),
    site_works,
    st.builds(ShutdownNotice, st.sampled_from(["stopped", "disk"])),
    st.builds(
        NodeReport,
        st.from_regex(r"\A[A-Za-z0-9._-]{1,64}\Z"),
        st.from_regex(r"\A[0-9][0-9A-Za-z.+-]{0,39}\Z"),
        st.floats(0.0, 1e12),
        st.floats(0.0, 1e12),
        numbers,
        numbers,
        st.sampled_from([None, "trainer", "task"]),
        st.booleans(),
    ),
    st.builds(ResignRequest, numbers),
    st.builds(ForwardedRequest, update_ids, requests),
    st.builds(ForwardedReply, update_ids, texts),
    st.builds(SnapshotRequest, numbers),
    st.builds(SnapshotReply, numbers, blobs),
    st.builds(RelayedEnvelope, blobs),
    st.builds(TokenRequest, numbers, numbers, tokens),
    st.builds(TokenReply, numbers, numbers, tokens),
    st.builds(AdvertiseKeys, keys, keys, st.binary(min_size=1184, max_size=1184)),
    st.builds(SeedShare, keys, keys, st.binary(min_size=1088, max_size=1088), st.binary(min_size=114, max_size=114)),
    st.builds(SharesStored, numbers, numbers, keys),
    st.builds(SharesMissing, numbers, numbers, keys, name_lists),
    st.builds(SelfMaskSeeds, keys, blobs),
    st.builds(Revocations, blobs),
    st.builds(ColumnTotals, numbers, digests, blobs),
)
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
to_leader = st.one_of(
    st.builds(
        Update, update_ids, keys, tokens, numbers, digests, samples, st.binary(), public_keys, keys, encodings, blobs
    ),
    st.builds(UnmaskShares, keys, keys, st.lists(st.binary(min_size=98, max_size=98), max_size=3).map(tuple), keys),
)
to_participant = st.one_of(
    st.builds(Receipt, update_ids, st.booleans(), texts, keys),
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
