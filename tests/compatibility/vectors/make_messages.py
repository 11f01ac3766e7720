"""Regenerates messages.json after an intended protocol change (python -m tests.compatibility.vectors.make_messages)."""

import json
from collections.abc import Iterator
from pathlib import Path

import msgspec

from appliance.common.ids import start_id
from appliance.node.handlers.site_records import record_digest
from appliance.protocol.base import wire_tag
from appliance.protocol.data_descriptions import (
    DataDescription,
    DescribedColumn,
    DescriptionsReply,
    DescriptionsRequest,
    encode_descriptions,
)
from appliance.protocol.failure_reports import (
    FailedRevision,
    FailureAck,
    FailureRecord,
    FailureReport,
    ReleasedTraceback,
    SiteFailure,
)
from appliance.protocol.gain_reports import Figures, GainAck, GainRecord, GainReport
from appliance.protocol.members import Anchor, MemberRecord
from appliance.protocol.messages import (
    ColumnTotals,
    EnvelopeMessage,
    ForwardedReply,
    ForwardedRequest,
    LeaderKeyAnnouncement,
    LeaderStatement,
    MeshMessage,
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
    SiteOverlap,
    SiteProblem,
    SitePrograms,
    SiteReadiness,
    SnapshotReply,
    SnapshotRequest,
    TokenReply,
    TokenRequest,
    ToLeader,
    ToParticipant,
    Update,
    UpgradeReply,
    UpgradeRequest,
)
from appliance.protocol.model_metadata import GlobalModel, MaskedSum, Metrics, Norms, RoundTimes, SiteReport
from appliance.protocol.operator_requests import (
    AddMember,
    AdmitMember,
    AmendStudy,
    BeginTraining,
    CommittedChange,
    EnableBft,
    Finalize,
    LegacyEntryPart,
    ProtocolUpgrade,
    RemoveMember,
    Request,
    RollBack,
    SetAmendment,
    SetApproval,
    SetStudyState,
    SignedRequest,
    StartStudy,
    UpdateMember,
)
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    Cohort,
    MaskedRanges,
    Ranges,
    SeedShare,
    SelfMaskSeeds,
    ShardDigest,
    ShardEvidence,
    ShardStatus,
    SharesMissing,
    SharesStored,
    UnmaskShares,
)
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.site_work import LeaderState, SiteWork, StudyWork
from appliance.protocol.study import Amends, InitialModel, RecordedSums, Study
from appliance.protocol.transcript import Question
from appliance.protocol.transfer_messages import BlobRequest, Offer, OfferStatus, TransferReport

FILE = Path(__file__).parent / "messages.json"
DIGEST = "sha256:" + "ab" * 32
KEY = bytes(256)
COLUMN = DescribedColumn(name="a", type="number", values=("0",), has_other_values=True, is_group=True, units=("kg",))
DESCRIPTION = DataDescription(published="2026-01-31", rows=120, columns=(COLUMN,))
ID = bytes(range(16))
SECRET = bytes(range(32))
NAMES = ("node0", "node1", "node2")

QUESTION = Question(DIGEST, 3, is_final=True, error="too few rows")
REPORTS = {
    "node0": SiteReport(100, Metrics(0.5, 1.0, 50, auroc=0.7), Norms(0.5, 2.0)),
    "node1": SiteReport(7, norms=Norms(0.25)),
    "node2": SiteReport(1),
}

START = StartStudy(
    Study("loans", task=TaskSettings("tabular", "loans", options={"label": "repaid"}), privacy=Privacy("sealed")),
    InitialModel(DIGEST, "tabular 1", 2, 14, metrics=("error in euros",)),
)
RECORD = MemberRecord("10.0.0.5 7000 7001", Anchor("CN=node5", b"root", (b"intermediate",)), b"consensus key")
REQUESTS: tuple[Request, ...] = (
    START,
    SetApproval("loans", DIGEST, approves=True),
    SetStudyState("loans", "pause"),
    RollBack(6),
    AddMember("node5", "10.0.0.5"),
    RemoveMember("node5"),
    AmendStudy(Study("loans", amends=Amends(2, DIGEST, DIGEST, ("SGD",))), InitialModel(DIGEST), ("node0", "node1")),
    BeginTraining("loans", DIGEST, InitialModel(DIGEST, sums=RecordedSums(DIGEST, ("node0", "node1"), 2))),
    SetAmendment("loans", DIGEST, "withdraw"),
    EnableBft(),
    Finalize(),
    AdmitMember("node5", RECORD, replaces=True),
    UpdateMember(RECORD),
)
SIGNED_REQUEST = SignedRequest(1.8e9, b"content", b"certificate", b"signature")
Message = (
    MeshMessage
    | BlobRequest
    | ShardDigest
    | LeaderStatement
    | ToLeader
    | ToParticipant
    | GlobalModel
    | MaskedSum
    | SignedRequest
    | CommittedChange
    | LegacyEntryPart
)
FAILED_REVISION = FailedRevision(number=2, digest=DIGEST, by="node1")
FIGURES = Figures(watched=0.5, accuracy=0.75, auroc=0.875, loss=0.5)
GAIN_RECORD = GainRecord(
    ending=DIGEST, state="done", samples=60, events=20, version=3, alone=FIGURES, global_model=FIGURES
)
FAILURE_RECORD = FailureRecord(
    failure=SiteFailure(revision=FAILED_REVISION, work="train", round=3, exception="KeyError", file="a.py", line=7),
    traceback=ReleasedTraceback(revision=FAILED_REVISION, at=1.8e9, recipients=("node0", "node1"), text="KeyError: 2"),
)
MESSAGES: dict[str, list[Message]] = {
    "mesh": [
        SignedStatement(
            payload=b"payload", certificate=b"certificate", signature=b"signature", body=memoryview(b"body")
        ),
        EnvelopeMessage(memoryview(b"envelope")),
        ModelStoredAck(term=3, round=7, digest=DIGEST),
        SiteWork(
            next_round=7,
            studies={
                "absent": StudyWork(after=2, absence="disk"),
                "queued": StudyWork(after=3, state="queued"),
                "loans": StudyWork(after=4, is_advancing=True, percent=40, ends_wait=True),
                "private": StudyWork(after=5, state="finished", epsilon=0.5, report=REPORTS["node0"]),
                "count": StudyWork(after=6, state="finished", question=QUESTION),
            },
            training="loans",
            is_loading=True,
            load_s=2.5,
            analysis="count",
            leader=LeaderState(term=3, applied_index=40, begins_in_s={"hourly": 900.0}),
        ),
        ShutdownNotice("stopped"),
        NodeReport("c", "0.1.0", at=1.8e9, certificate_ends=1.9e9, disk_free=10**9, disk_total=10**11, lacks="task"),
        NodeReport("c", "0.4.0", 1.8e9, 1.9e9, problems=(SiteProblem("loans", 1.8e9, "unknown-class"),)),
        NodeReport("c", "0.4.0", 1.8e9, 1.9e9, certificate_days=32.0),
        NodeReport("c", "0.4.0", 1.8e9, 1.9e9, overlaps=(SiteOverlap("loans", 1.8e9, "unknown"),)),
        NodeReport("c", "0.5.0", 1.8e9, 1.9e9, readiness=(SiteReadiness("loans", 1.8e9, "missing-column"),)),
        ResignRequest(term=3),
        *(ForwardedRequest(ID, request) for request in (*REQUESTS, SIGNED_REQUEST)),
        ForwardedReply(ID, "there is no study loans"),
        UpgradeRequest(term=3, protocol=2),
        UpgradeReply(term=3, signed=SIGNED_REQUEST),
        SnapshotRequest(term=3),
        SnapshotReply(term=3, snapshot=b"snapshot"),
        RelayedEnvelope(memoryview(b"envelope")),
        TokenRequest(term=3, round=7, blinded=KEY),
        TokenReply(term=3, round=7, signature=KEY),
        AdvertiseKeys(SECRET, public_key=bytes(32), kem_key=bytes(1184)),
        SeedShare(SECRET, public_key=bytes(32), kem=bytes(1088), sealed=bytes(114)),
        SharesStored(term=3, round=7, roster=SECRET),
        SharesMissing(term=3, round=7, roster=SECRET, missing=("node4",)),
        SelfMaskSeeds(SECRET, b"sealed"),
        Revocations(b"list"),
        ColumnTotals(round=7, model=DIGEST, content=bytes(16)),
        MaskedRanges(SECRET, b"numbers"),
        Ranges(SECRET, weight=108, levels=bytes([0, 37, 71])),
        ShardStatus(3, 7, SECRET, "node1", is_silent=True),
        ShardEvidence(SECRET, ShardDigest(DIGEST, b"certificate", b"signature")),
        Offer(ID, 200_000, {"p2pfl-type": "SnapshotReply"}),
        OfferStatus(ID, "receiving"),
        TransferReport(1000, 4000, 500, is_computing=True),
        TransferReport(1000, 4000, 500, waits_for=("node1",), download="round"),
        DescriptionsRequest(ID),
        DescriptionsReply(ID, encode_descriptions({"loans": DESCRIPTION})),
        FailureReport(start_id(DIGEST, 1.8e9), FAILURE_RECORD),
        FailureAck(start_id(DIGEST, 1.8e9), record_digest(FAILURE_RECORD)),
        GainReport(start_id(DIGEST, 1.8e9), GAIN_RECORD),
        GainAck(start_id(DIGEST, 1.8e9), record_digest(GAIN_RECORD)),
        NodeReport("c", "0.5.0", 1.8e9, 1.9e9, programs=SitePrograms(("loans",), "trainer")),
        ForwardedRequest(ID, RollBack(6, "loans")),
        ForwardedRequest(ID, StartStudy(START.study, InitialModel(DIGEST, has_own_loop=True))),
        ForwardedRequest(ID, StartStudy(START.study, InitialModel(DIGEST, columns=2, has_column_counts=True))),
    ],
    "blob request": [BlobRequest("masked", SECRET, 1000, 4000)],
    "shard": [ShardDigest(DIGEST, b"certificate", b"signature")],
    "statement": [
        LeaderKeyAnnouncement(cluster="c", leader="node0", term=3, key_id=bytes(32), public_key=KEY),
        RoundAnnouncement("c", "node0", 3, 7, 6, DIGEST, "loans", ID, 0, 3, 3, 9.0, None, {}, (), "describe", True),
        RoundAnnouncement(
            cluster="c",
            leader="node0",
            term=3,
            round=7,
            base_version=6,
            base=DIGEST,
            study="loans",
            key_id=bytes(32),
            accepted=2,
            expected=5,
            quorum=3,
            deadline_s=1.5,
            sealed=SealingParameters(KEY, deliver=True, encoding="int8"),
            absent={"node4": "disk"},
            training=("node3",),
            kind="judge",
        ),
        ModelProposal(cluster="c", leader="node0", term=3, round=7, version=7, digest=DIGEST, kind="opened"),
        Cohort("c", "node0", 3, "loans", DIGEST, 7, 1, DIGEST, NAMES, NAMES, NAMES, reports=REPORTS, owners=NAMES),
        Cohort("c", "node0", 3, "loans", DIGEST, 7, 1, DIGEST, NAMES, NAMES, NAMES, owners=NAMES),
    ],
    "to leader": [
        Update(
            update_id=ID,
            nonce=bytes(32),
            token=KEY,
            round=7,
            base=DIGEST,
            samples=100,
            counts=b"counts",
            reply_key=KEY,
            reply_secret=SECRET,
            encoding="int8",
            weights=memoryview(b"weights"),
        ),
        UnmaskShares(SECRET, lock=bytes(32), shares=(bytes(98),), reply_secret=SECRET),
    ],
    "to participant": [
        Receipt(update_id=ID, accepted=True, reason="", round_key=bytes(32)),
    ],
    "entry": [
        CommittedChange(ID, "node1", 1.8e9, START),
        CommittedChange(ID, "node1", 1.8e9, SetApproval("loans", DIGEST, approves=False)),
        CommittedChange(ID, "node1", 1.8e9, SetStudyState("loans", "delete")),
        MaskedSum("loans", 7, 3, "node0", DIGEST, SECRET, DIGEST, NAMES, NAMES, 5, {"node4": "late"}, 4.5),
        SIGNED_REQUEST,
        ProtocolUpgrade(2, {"node1": SIGNED_REQUEST}),
        LegacyEntryPart(ID, start=900, is_last=True, content=b"content"),
        GlobalModel(
            *("loans", 6, 7, 3, "node0", DIGEST, DIGEST, 5, 3, 300, 1.8e9, 4.5, "tabular 1", 2),
            judged=Metrics(0.5, 1.0, 50, auroc=0.7, own={"error in euros": 12.5}),
            absent={"node4": "approval"},
        ),
        MaskedSum("loans", 7, 3, "node0", DIGEST, SECRET, DIGEST, NAMES, NAMES, 3, reports=REPORTS),
        GlobalModel("loans", 6, 7, 3, "node0", DIGEST, DIGEST, 5, 3, 300, 1.8e9, study_digest=DIGEST, is_better=False),
        GlobalModel("loans", 6, 7, 3, "node0", DIGEST, DIGEST, 5, 3, 300, 1.8e9, 4.0, times=RoundTimes(1.0, 2.5)),
        GlobalModel("loans", 6, 7, 3, "node0", DIGEST, DIGEST, 5, 3, 0, 1.8e9, question=QUESTION),
        GlobalModel("loans", 6, 7, 3, "node0", DIGEST, DIGEST, 5, 3, 300, 1.8e9, is_unaccounted=True),
        MaskedSum("loans", 7, 3, "node0", DIGEST, SECRET, DIGEST, NAMES, NAMES, 3, reports={}).for_question(QUESTION),
    ],
}


def vector_name(message: Message) -> str:
    """Return a message's wire tag, followed by that of any request it carries, and by its optional fields."""
    inner = message.request if isinstance(message, ForwardedRequest) else getattr(message, "change", None)
    name = wire_tag(type(message))
    if inner is not None:
        name += f" {wire_tag(type(inner))}"
    return name + "".join(f" +{path}" for path in _optional_fields(message))


def _optional_fields(struct: msgspec.Struct, prefix: str = "") -> Iterator[str]:
    """Yield the path of each field that is set, although it may be left out."""
    for field in msgspec.structs.fields(struct):
        value = getattr(struct, field.name)
        if field.default is msgspec.UNSET and value is not msgspec.UNSET:
            yield prefix + field.name
        elif isinstance(value, msgspec.Struct):
            yield from _optional_fields(value, f"{prefix}{field.name}.")


def main() -> None:
    """Write the file."""
    content = {
        family: {vector_name(message): msgspec.msgpack.encode(message).hex() for message in messages}
        for family, messages in MESSAGES.items()
    }
    FILE.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
