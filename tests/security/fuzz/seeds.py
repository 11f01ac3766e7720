"""Valid seed inputs for each target (written by python -m tests.security.fuzz --seeds)."""

import copy
import functools
import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import Moment, element_count, serialize_arrays, state_name
from appliance.cluster.consensus import wal
from appliance.cluster.crypto.envelope import seal
from appliance.cluster.crypto.envelope.padding import pad
from appliance.cluster.mesh.stream import FrameKind, Hello, encode_frame
from appliance.cluster.pki.anchors import build_anchor, encode_consensus_key
from appliance.cluster.pki.authority import certificate_pem, csr_pem, generate_key, key_pem
from appliance.cluster.pki.consensus_keys import vote_label
from appliance.cluster.pki.trust_store import revoke
from appliance.cluster.raft import messages as consensus
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.snapshot import Snapshot, encode_snapshot
from appliance.common.ids import compute_digest
from appliance.config.cluster_file import ClusterFile, MemberFile, encode_file
from appliance.federation.sealed.blind_tokens import TokenClient
from appliance.federation.sealed.compression import encode as encode_update
from appliance.federation.storage.updates import PendingUpdate, Residual
from appliance.federation.studies.state_machine import Studies
from appliance.node.membership.identities import verify_cluster_file
from appliance.protocol.members import MemberRecord
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.operator_requests import Change, CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import InitialModel, Study
from appliance.trainer.datasets import shards
from appliance.trainer.training.checkpoint import CheckpointHeader, TrainingId
from tests.corporate_ca import CorporateCA
from tests.legacy_entries import split_into_parts
from tests.security.fuzz.raft_targets import cluster
from tests.security.fuzz.table_targets import SUMMED_COLUMNS
from tests.security.fuzz.targets import COUNTED_CLASSES, ENCODINGS, LAYOUT, ROUND_KEY, VALID_TIME, authority, recipient
from tests.unit.cluster.raft.harness import HEARTBEAT, RaftCluster

CORPUS = Path(__file__).with_name("corpus")
_VECTORS = Path(__file__).parents[2] / "compatibility/vectors"

_CONFIGURATIONS = (
    """\
node = "node1"
state = "state"
[cluster]
name = "demo"
join = true
[cluster.members]
node1 = { host = "10.0.0.1", mesh_port = 1, consensus_port = 2 }
node2 = { host = "node2.example" }
node3 = { host = "::1" }
[identity]
ca = "ca.pem"
certificate = "node.pem"
private_key = "node.key"
[data."x.1"]
source = "mnist"
path = "mnist"
shard = 1
shards = 3
""",
    """\
node = "a"
[cluster]
name = "c"
members = { a = { host = "h" } }
[identity]
ca = "a"
certificate = "b"
private_key = "c"
[consensus]
heartbeat_interval_s = 0.1
[envelopes]
rsa_bits = 2048
[studies]
accept = "all"
first = "study.toml"
[data.digits]
[trainer]
hours = ["22:00-06:00"]
[operator]
port = 9
[logging]
level = "debug"
""",
)

_STUDY_FILES = (
    'name = "digits"',
    """\
name = "loans"
description = "Who \\"repays\\"?"
initial = "study:digits"
[task]
name = "tabular"
data = "loans"
code = "sha256:abababababababababababababababababababababababababababababababab"
packages = { torch = "2.13.0" }
options = { label = "repaid", numbers = ["income"], categories = { job = ["smith"], town = 8 }, hidden = [8] }
[training]
epochs = 2
[rounds]
last = 5
quorum = 3
[aggregation]
strategy = "median"
[delivery]
compression = "int8"
[privacy]
exchange = "sealed"
""",
)

_SNAPSHOT = Snapshot(
    4,
    3,
    Membership({"node1": "h", "node2": "g"}, {"node3": "f"}, True),
    {"node1": 2},
    "node1",
    {},
    b"state",
    bytes(range(32)),
)
_INITIAL = GlobalModel("s", 0, 0, 1, "node0", compute_digest(b"0"), None, 5, 0, 0, 1.8e9)
_NEXT = GlobalModel(
    *("s", 1, 1, 1, "node0", compute_digest(b"1"), _INITIAL.digest, 5, 3, 300, 1.8e9, 4.5, "ann 1"),
    judged=Metrics(0.5, 1.0, 50, auroc=0.7),
    absent={"node3": "disk", "node4": "down"},
)
_STUDY = Study("s", task=TaskSettings(options={"note": "x" * 400}))
_CHANGES: tuple[Change, ...] = (
    StartStudy(_STUDY, InitialModel(_INITIAL.digest, "ann 1")),
    SetApproval("s", _STUDY.digest, approves=True),
    SetStudyState("s", "pause"),
)
_PENDING_UPDATE = {
    "update": PendingUpdate(bytes(16), "s", 1, _INITIAL.digest, 100, b"counts"),
    "weights": compute_digest(b"weights"),
}
_CHECKPOINT = msgspec.msgpack.encode(CheckpointHeader(TrainingId(7, _INITIAL.digest, _INITIAL.digest), 2, 31))
_EXAMPLES = shards.Examples(np.zeros((1, 28, 28), np.uint8), np.array([7], np.uint8))


def write() -> None:
    """Write the seeds into the corpus, keeping the inputs that fuzzing has found."""
    for target, contents in _examples().items():
        directory = CORPUS / target
        directory.mkdir(parents=True, exist_ok=True)
        for number, content in enumerate(contents):
            (directory / f"seed-{number:02}").write_bytes(content)


def _examples() -> dict[str, list[bytes]]:
    vectors = json.loads((_VECTORS / "messages.json").read_bytes())
    family = {name: [bytes.fromhex(text) for text in vectors[name].values()] for name in vectors}
    snapshot = encode_snapshot(_SNAPSHOT)
    return {
        "mesh": family["mesh"],
        "statement": family["statement"],
        "to_leader": [*family["to leader"], *(b"".join(pad(1536, content)) for content in family["to leader"])],
        "to_participant": family["to participant"],
        "envelope": list(_envelopes()),
        "revocations": [form for serials in ([7], [8, 2**150]) for form in _crls(serials)],
        "tensors": list(_models()),
        "encoded_update": list(_encoded_updates()),
        "counts": list(_counts()),
        "sums": list(_sums()),
        "table": list(_tables()),
        "lane": [_frames()],
        "consensus": list(_consensus_messages()),
        "member": list(_consensus_messages()),
        "voters": [msgspec.msgpack.encode(_history().disks["a"].state.voter_history)],
        "snapshot": [snapshot, msgspec.msgpack.encode(msgspec.msgpack.decode(snapshot)[:-1])],  # 0.1 format
        "log": list(_log_files(snapshot)),
        "certificate": list(_certificates()),
        "certificates": list(_known_certificates()),
        **_member_seeds(),
        "configuration": [text.encode() for text in _CONFIGURATIONS],
        "study_file": [text.encode() for text in _STUDY_FILES],
        "tokens": list(_tokens()),
        "checkpoint": [len(_CHECKPOINT).to_bytes(4, "little") + _CHECKPOINT + b"tensors"],
        "kept_update": [msgspec.msgpack.encode(_PENDING_UPDATE)],
        "residual": [msgspec.msgpack.encode(Residual(bytes(16), "digits", bytes(32), memoryview(b"weights")))],
        "studies": list(_committed_entries()),
        "shard": [shards.encode_shard(_EXAMPLES, _EXAMPLES)],
    }


def _committed_entries() -> Iterator[bytes]:
    """Yield each entry, the list of all entries, and the resulting state."""
    studies, entries = Studies(), []
    for number, change in enumerate(_CHANGES):
        committed = CommittedChange(number.to_bytes(16), "node0", 1.8e9, change)
        entries += [msgspec.msgpack.encode(committed), *map(msgspec.msgpack.encode, split_into_parts(committed))]
        studies.apply_change(committed)
    for model in (_INITIAL, _NEXT):
        entries.append(msgspec.msgpack.encode(model))
        assert studies.apply_model(model)
    yield from entries
    yield msgspec.msgpack.encode(entries)
    yield studies.encode()


def _counts() -> Iterator[bytes]:
    yield Counts.of(7, 5, -0.25).encode()
    classes = COUNTED_CLASSES[-1]
    targets = np.arange(50)
    yield Counts.of_classes(np.eye(classes, dtype=np.float32)[targets // 2 * 2] * 9, targets, 25, 1.5).encode()


def _sums() -> Iterator[bytes]:
    yield ColumnSums.zeros(SUMMED_COLUMNS).encode()
    yield ColumnSums.from_table(np.arange(40, dtype=np.float32).reshape(20, SUMMED_COLUMNS) - 9.5).encode()


def _tables() -> Iterator[bytes]:
    text = 'income,job,since\n1.5,"smith, old",2026-01-31\n-20,Zoë,\nNA,,2026-02-01\n'
    yield from (text.encode(encoding) for encoding in ("utf-8", "utf-8-sig", "utf-16", "cp1252"))
    yield ("sep=;\n" + text.replace(",", ";").replace(".", ",")).encode()
    file = io.BytesIO()
    pyarrow.parquet.write_table(pa.table({"income": [1.5, None], "job": ["smith", "NA"], "new": [True, None]}), file)
    yield file.getvalue()


def _frames() -> bytes:
    """Return the first frames of a consensus stream."""
    hello = msgspec.msgpack.encode(Hello(1, b"12345678", 0))
    names = msgspec.msgpack.encode(["node0", "node1"])
    return (
        encode_frame(FrameKind.HELLO, hello)
        + encode_frame(FrameKind.KEEPALIVE, names)
        + encode_frame(FrameKind.CONSENSUS, b"a message")
    )


def _envelopes() -> Iterator[bytes]:
    vectors = json.loads((_VECTORS / "envelopes.json").read_bytes())
    for vector in (*vectors["golden"], *vectors["refused"][::4]):
        yield bytes.fromhex(vector["envelope"])
    yield _proposal_envelope()
    yield recipient().recipient.encoding
    yield recipient().recipient.encoding[:294]


def _proposal_envelope() -> bytes:
    return seal.seal_under_key(b"payload", ROUND_KEY, term=3, round=7)


def _crls(serials: list[int]) -> tuple[bytes, bytes]:
    revoked = revoke(authority(), serials, now=VALID_TIME)
    return revoked.der, revoked.pem


def _models() -> Iterator[bytes]:
    """Yield a model without server optimizer state, then with each further moment."""
    arrays = {tensor.name: np.ones(tensor.shape, np.float32) for tensor in LAYOUT}
    yield serialize_arrays(arrays)
    for moment in get_args(Moment):
        arrays |= {state_name(moment, tensor.name): np.ones(tensor.shape, np.float32) for tensor in LAYOUT}
        yield serialize_arrays(arrays)


def _encoded_updates() -> Iterator[bytes]:
    base = {tensor.name: np.ones(tensor.shape, np.float32) for tensor in LAYOUT}
    steps = {tensor.name: np.arange(element_count(tensor), dtype=np.float32).reshape(tensor.shape) for tensor in LAYOUT}
    update = {name: array + np.float32(0.3) * steps[name] for name, array in base.items()}
    for encoding in ENCODINGS:
        yield encode_update(update, base, LAYOUT, encoding)[0]


@functools.cache
def _history() -> RaftCluster:
    """Return a continuation of the fuzzed cluster in which every type of consensus message has been sent."""
    bench = copy.deepcopy(cluster())
    bench.sent.clear()
    bench.propose("a", b"two")
    bench.down.clear()
    bench.join("e")
    bench.nodes["a"].add_learner("e", "place", bench.now)
    bench.advance(10 * HEARTBEAT)
    bench.ping_all()
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"state", keep=0)
    bench.nodes["a"].transfer_leadership(bench.now)
    bench.advance(10 * HEARTBEAT)
    bench.join("f")
    leader = bench.leaders().pop()
    bench.nodes[leader].add_learner("f", "place", bench.now)
    bench.advance(10 * HEARTBEAT)
    return bench


def _consensus_messages() -> Iterator[bytes]:
    """Yield the first real message of each type, and of each vote kind."""
    bench, seen = _history(), set()
    messages: list[consensus.RaftMessage] = [message for _, _, message in bench.sent]
    for message in [*messages, consensus.SnapshotOffer(1, 9), bench.nodes["a"].build_ping()]:
        vote = getattr(message, "to_vote", None)
        variant = vote.kind if isinstance(vote, consensus.Vote) else getattr(message, "trial", None)
        kind = type(message), variant, bool(getattr(message, "entries", ()))
        if kind not in seen:
            seen.add(kind)
            yield consensus.encode(message)


def _log_files(snapshot: bytes) -> Iterator[bytes]:
    """Yield inputs for ``targets.log``: a byte that selects the file, then its content."""
    state = _history().disks["a"].state
    vote = msgspec.msgpack.encode([("vote", 3, "node1", state.term_qc)])
    old_vote = msgspec.msgpack.encode([("vote", 3, "node1")])
    first = msgspec.msgpack.encode([("entry", consensus.Entry(1, 1, "leads", b"node1")), ("commit", 1)])
    more = msgspec.msgpack.encode([("truncate", 2), ("entry", consensus.Entry(2, 3, "data", b"data"))])
    records = msgspec.msgpack.encode([("entry", consensus.Entry(n, 1, "no-op", b"a")) for n in (1, 2)])
    proven = msgspec.msgpack.encode([("proven", state.prepared_qc, state.entries), ("signed", state.high_water_marks)])
    for payload in (first, msgspec.msgpack.encode([("begins", 0, 0)]), records, proven):
        yield bytes([129]) + payload
        yield bytes([0]) + wal.encode_frame(payload)
    yield bytes([0]) + wal.encode_frame(records) + wal.encode_frame(more)
    yield bytes([0]) + wal.encode_frame(records) + wal.encode_frame(more)[:-3]
    yield bytes([130]) + msgspec.msgpack.encode([("vote", 3, None, None)])
    yield from (bytes([1]) + wal.encode_frame(payload) for payload in (vote, old_vote))
    yield bytes([128 + 3]) + snapshot
    yield bytes([2]) + wal.encode_frame(snapshot)
    leader_entry = ("entry", consensus.Entry(1, 1, "leads", b"node1"))
    for choice, written in (
        (129, [leader_entry, ("entry", _member_entry(2)), ("commit", 1)]),
        (192, [leader_entry, ("entry", _member_entry(2)), ("commit", 1)]),
        (192, [("begins", 2, 2), ("entry", _member_entry(3)), ("entry", _member_entry(4)), ("commit", 3)]),
        (192, [("begins", 2, 2, _SNAPSHOT.chain), ("entry", _member_entry(3)), ("commit", 3)]),
    ):
        yield bytes([choice]) + msgspec.msgpack.encode(written)


def _member_entry(index: int) -> consensus.Entry:
    return consensus.Entry(index, 2, "members", encode_membership(Membership({"node1": "h"}, {"node2": "g"})))


def _certificates() -> Iterator[bytes]:
    key = generate_key()
    ca = authority()
    for host in ("", "127.0.0.1"):
        issued = ca.issue("node1", key.public_key(), host=host, now=VALID_TIME)
        yield issued.public_bytes(Encoding.DER)
        yield certificate_pem(issued)
    yield csr_pem("node1", key)
    yield certificate_pem(ca.certificate)
    yield ca.certificate.public_bytes(Encoding.DER)
    yield key_pem(key)


def _member_seeds() -> dict[str, list[bytes]]:
    key, corporate = generate_key(), CorporateCA.create(intermediates=1, now=VALID_TIME)
    issued = (
        (authority().issue("node1", key.public_key(), now=VALID_TIME), [authority().certificate]),
        (corporate.issue(key.public_key(), "CN=node2,O=Example Bank"), corporate.chain),
    )
    records = [MemberRecord("host 1 2", build_anchor(*each), encode_consensus_key(key)) for each in issued]
    founders = Membership({"node1": records[0]}, {}, True)
    entry = consensus.Entry(
        1, 1, "members", encode_membership(founders.with_record("node2", records[1]).with_promoted("node2"))
    )
    vote = consensus.Vote("sure", founders.key, next_point(GENESIS, entry))
    qc = consensus.QuorumCertificate(vote, {"node1": key.sign(vote_label("demo") + encode_vote(vote), ECDSA(SHA256()))})
    export = ClusterFile.from_history(
        "demo", VoterHistory(founders, (consensus.CertifiedConfigChange(GENESIS, entry, (), qc),))
    )
    verify_cluster_file(export)
    presented = [certificate.public_bytes(Encoding.DER) for certificate, _ in issued]
    member = MemberFile(name="node2", record=records[1])
    return {
        "anchor": [msgspec.msgpack.encode(each) for each in zip(records, presented, strict=True)],
        "member_files": [encode_file(member), encode_file(export), msgspec.msgpack.encode(export)],
    }


def _known_certificates() -> Iterator[bytes]:
    """Yield a single certificate, and the file content for several."""
    certificates = [authority().issue(name, generate_key().public_key(), now=VALID_TIME) for name in ("node1", "node2")]
    written = [each.public_bytes(Encoding.DER) for each in certificates]
    yield written[0]
    yield msgspec.msgpack.encode(written)


def _tokens() -> Iterator[bytes]:
    yield TokenClient(ROUND_KEY).blind(recipient().recipient.rsa, ROUND_KEY)
    yield b"\x07" * 256
    yield b"\x07" * 288
