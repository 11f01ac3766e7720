"""What ``test_messages.py`` shares with other tests."""

from typing import get_args

from hypothesis import strategies as st

from appliance.common.absence_reasons import ABSENCE_TEXTS
from appliance.common.ids import Digest
from appliance.protocol.messages import (
    ColumnTotals,
    EnvelopeMessage,
    ForwardedReply,
    ForwardedRequest,
    ModelStoredAck,
    NodeReport,
    Receipt,
    RelayedEnvelope,
    ResignRequest,
    Revocations,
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
    SeedShare,
    SelfMaskSeeds,
    SharesMissing,
    SharesStored,
    UnmaskShares,
)
from appliance.protocol.settings import TaskSettings
from appliance.protocol.site_work import LeaderState, SiteWork, StudyWork, WorkState
from appliance.protocol.study import InitialModel, Study

numbers = st.integers(0, 2**62 - 1)

names = st.from_regex(r"\A[a-z0-9][a-z0-9.-]{0,62}\Z")
digests: st.SearchStrategy[Digest] = st.binary(min_size=32, max_size=32).map(lambda raw: f"sha256:{raw.hex()}")
keys = st.binary(min_size=32, max_size=32)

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

to_leader = st.one_of(
    st.builds(
        Update, update_ids, keys, tokens, numbers, digests, samples, st.binary(), public_keys, keys, encodings, blobs
    ),
    st.builds(UnmaskShares, keys, keys, st.lists(st.binary(min_size=98, max_size=98), max_size=3).map(tuple), keys),
)
to_participant = st.one_of(
    st.builds(Receipt, update_ids, st.booleans(), texts, keys),
)
