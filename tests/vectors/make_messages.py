"""Make messages.json anew, after a change of the protocol that is meant (python -m tests.vectors.make_messages)."""

import json
from pathlib import Path

import msgspec

from appliance.words.fields import wire_tag
from appliance.words.locked_sums import Locks, Masked, Roster, SumHeld, SumKey, SumShare, SumStuck, Taken, Unlock
from appliance.words.messages import (
    Announcement,
    Answered,
    Asked,
    Condition,
    Finished,
    HandedOn,
    LeaderStatement,
    Leaving,
    MeshMessage,
    ModelReply,
    ModelRequest,
    ModelWanted,
    Opening,
    Participation,
    Proposed,
    Receipt,
    ResignWanted,
    Revocations,
    Sealed,
    SealedTerms,
    Signed,
    SnapshotReply,
    SnapshotWanted,
    Stored,
    TokenSigned,
    TokenWanted,
    ToLeader,
    ToParticipant,
    Update,
    UpgradeSigned,
    UpgradeWanted,
)
from appliance.words.models import GlobalModel, LockedSum, Metrics
from appliance.words.requests import (
    AddMember,
    Committed,
    Decide,
    Demanded,
    Finalize,
    Guard,
    Part,
    ProtocolUpgrade,
    RemoveMember,
    Request,
    RollBack,
    StartStudy,
    Steer,
)
from appliance.words.settings import TaskSettings
from appliance.words.studies import FirstModel, Study

FILE = Path(__file__).parent / "messages.json"
DIGEST = "sha256:" + "ab" * 32
KEY = bytes(256)
ID = bytes(range(16))
SECRET = bytes(range(32))
NAMES = ("node0", "node1", "node2")

START = StartStudy(
    Study("loans", task=TaskSettings("tabular", "loans", options={"label": "repaid"})),
    FirstModel(DIGEST, "tabular 1", 2, 14, metrics=("error in euros",)),
)
REQUESTS: tuple[Request, ...] = (
    START,
    Decide("loans", DIGEST, approves=True),
    Steer("loans", "pause"),
    RollBack(6),
    AddMember("node5", "10.0.0.5"),
    RemoveMember("node5"),
    Guard(),
    Finalize(),
)
DEMANDED = Demanded(1.8e9, b"content", b"certificate", b"signature")
Message = (
    MeshMessage | LeaderStatement | ToLeader | ToParticipant | GlobalModel | LockedSum | Demanded | Committed | Part
)
MESSAGES: dict[str, list[Message]] = {
    "mesh": [
        Signed(payload=b"payload", certificate=b"certificate", signature=b"signature", body=memoryview(b"body")),
        Sealed(memoryview(b"envelope")),
        Stored(term=3, round=7, digest=DIGEST),
        Participation(term=3, round=7, absence="disk"),
        Finished(term=3, round=7),
        Leaving("stopped"),
        Condition("c", "0.1.0", at=1.8e9, certificate_ends=1.9e9, disk_free=10**9, disk_total=10**11, lacks="task"),
        ModelWanted(digest=DIGEST, public_key=KEY),
        ResignWanted(term=3),
        *(Asked(ID, request) for request in (*REQUESTS, DEMANDED)),
        Answered(ID, "there is no study loans"),
        UpgradeWanted(term=3, protocol=2),
        UpgradeSigned(term=3, signed=DEMANDED),
        SnapshotWanted(term=3),
        SnapshotReply(term=3, snapshot=b"snapshot"),
        HandedOn(memoryview(b"envelope")),
        TokenWanted(term=3, round=7, blinded=KEY),
        TokenSigned(term=3, round=7, signature=KEY),
        SumKey(SECRET, public_key=bytes(32), kem_key=bytes(1184)),
        SumShare(SECRET, public_key=bytes(32), kem=bytes(1088), sealed=bytes(114)),
        SumHeld(term=3, round=7, roster=SECRET),
        SumStuck(term=3, round=7, roster=SECRET, missing=("node4",)),
        Masked(SECRET, memoryview(b"numbers")),
        Taken(SECRET),
        Locks(SECRET, b"sealed"),
        Revocations(b"list"),
    ],
    "statement": [
        Announcement(cluster="c", leader="node0", term=3, key_id=bytes(32), public_key=KEY),
        Opening(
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
            sealed=SealedTerms(KEY, deliver=True, encoding="int8"),
            absent={"node4": "disk"},
            training=("node3",),
            kind="judge",
        ),
        Roster("c", "node0", 3, "loans", DIGEST, 7, 1, DIGEST, NAMES, NAMES, NAMES),
        Proposed(cluster="c", leader="node0", term=3, round=7, version=7, digest=DIGEST, kind="opened"),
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
        ModelRequest(digest=DIGEST, reply_key=KEY, reply_secret=SECRET),
        Unlock(SECRET, lock=bytes(32), shares=(bytes(98),), reply_secret=SECRET),
    ],
    "to participant": [
        Receipt(update_id=ID, accepted=True, reason="", round_key=bytes(32)),
        ModelReply(digest=DIGEST, weights=memoryview(b"weights")),
    ],
    "entry": [
        Committed(ID, "node1", 1.8e9, START),
        Committed(ID, "node1", 1.8e9, Decide("loans", DIGEST, approves=False)),
        Committed(ID, "node1", 1.8e9, Steer("loans", "delete")),
        LockedSum("loans", 7, 3, "node0", DIGEST, SECRET, DIGEST, NAMES, NAMES, 5, {"node4": "late"}, 4.5),
        DEMANDED,
        ProtocolUpgrade(2, {"node1": DEMANDED}),
        Part(ID, start=900, is_last=True, content=b"content"),
        GlobalModel(
            *("loans", 6, 7, 3, "node0", DIGEST, DIGEST, 5, 3, 300, 1.8e9, 4.5, "tabular 1", 2),
            judged=Metrics(0.5, 1.0, 50, auroc=0.7, own={"error in euros": 12.5}),
            absent={"node4": "approval"},
        ),
    ],
}


def name_of(message: Message) -> str:
    """Return a message's type, and that of what it asks for."""
    inner = message.request if isinstance(message, Asked) else getattr(message, "change", None)
    return wire_tag(type(message)) + ("" if inner is None else f" {wire_tag(type(inner))}")


def main() -> None:
    """Write the file."""
    content = {
        family: {name_of(message): msgspec.msgpack.encode(message).hex() for message in messages}
        for family, messages in MESSAGES.items()
    }
    FILE.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
