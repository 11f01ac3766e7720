"""One fuzz target per parser. A target accepts any bytes, and catches only the errors that the parser documents.

Any other exception is a finding. If the parser has a serializer, the result must also round-trip. Serialized forms are
compared instead of values, because NaN is not equal to itself.
"""

import atexit
import contextlib
import dataclasses
import functools
import tempfile
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import numpy as np
from cryptography import x509

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import parse_model, serialize_arrays
from appliance.aggregation.update_validation import is_finite, parse_update
from appliance.cluster.consensus import wal
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.crypto.envelope import keys, seal
from appliance.cluster.crypto.envelope.header import format_header, parse_header
from appliance.cluster.crypto.envelope.keys import PrivateKey
from appliance.cluster.crypto.envelope.padding import BLOCK_BYTES, pad, padded_length, unpad
from appliance.cluster.mesh.stream import FrameKind, FrameReader, decode_hello, decode_keepalive
from appliance.cluster.pki.authority import Authority, generate_key
from appliance.cluster.pki.certificates import (
    X509_ERRORS,
    get_cluster_name,
    get_node_name,
    is_issued_by,
    verify_signature,
)
from appliance.cluster.pki.identity import NodeIdentity, read_certificate
from appliance.cluster.pki.leader_statements import StatementVerifier
from appliance.cluster.pki.trust_store import TrustStore, parse_crl
from appliance.cluster.raft import messages as consensus_messages
from appliance.cluster.raft.snapshot import Snapshot, decode_snapshot, encode_snapshot
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.config import config, template
from appliance.federation.sealed import blind_rsa
from appliance.federation.sealed.blind_tokens import Token, TokenClient, TokenIssuer
from appliance.federation.sealed.compression import encode
from appliance.protocol import messages
from appliance.protocol.model_metadata import Encoding, TensorLayout
from appliance.protocol.settings import Identity
from appliance.protocol.study import Study
from appliance.study_setup.study_file import load_study, parse_study, render_study
from tests.compatibility.vectors import make_envelopes as vectors
from tests.memberships import make_membership
from tests.security.fuzz import inner_targets as inner
from tests.security.fuzz import member_targets as members
from tests.security.fuzz import raft_targets as rafts
from tests.security.fuzz import table_targets as tables
from tests.security.fuzz.raft_targets import MEMBERS
from tests.security.fuzz.structure import FRAMED
from tests.unit.aggregation.layouts import decode

Target = Callable[[bytes], None]

ROUND_KEY = bytes(range(32))
LAYOUT = (TensorLayout("bias", "F32", (2,)), TensorLayout("weight", "F32", (2, 3)))
COUNTED_CLASSES = (0, 101)
ENCODINGS: tuple[Encoding, ...] = ("float32", "float16", "int8")
CLUSTER = "demo"
VALID_TIME = datetime(2026, 6, 1, tzinfo=UTC)
"""A time at which the certificates in the corpus are valid."""

WITH_SNAPSHOT = 0x40
"""Flag in the first byte of an input for ``log``: the directory also contains a snapshot."""

_SNAPSHOT = Snapshot(2, 2, make_membership(MEMBERS), {}, None, {}, b"")
_AUTHORITY = Path(__file__).with_name("authority.pem")
_SCRATCH = tempfile.TemporaryDirectory(
    prefix="p2pfl-fuzz-",
    dir="/dev/shm" if Path("/dev/shm").is_dir() else None,  # noqa: S108 - tmpfs is faster
)
atexit.register(_SCRATCH.cleanup)


def recipient() -> PrivateKey:
    """Return the private key of the test vectors."""
    return vectors.recipient(hybrid=True)


def authority() -> Authority:
    """Return the CA that issued the certificates in the corpus."""
    return Authority.parse(_AUTHORITY.read_bytes(), _AUTHORITY.read_bytes())


def identity() -> NodeIdentity:
    """Return the identity of node1."""
    ca, key = authority(), generate_key()
    files = Identity(_AUTHORITY, _AUTHORITY, _AUTHORITY)
    return NodeIdentity(
        files, TrustStore.from_authority(ca), ca.certificate, ca.issue("node1", key.public_key(), now=VALID_TIME), key
    )


_RECIPIENT, _PLAIN = recipient(), vectors.recipient(hybrid=False)
_CA = authority()
_VERIFIER = StatementVerifier(TrustStore.from_authority(_CA), CLUSTER, MEMBERS, lambda: VALID_TIME)


def mesh(content: bytes) -> None:
    """Fuzz a mesh message."""
    try:
        message = messages.decode_mesh(content)
    except RemoteError:
        return
    written = messages.encode(message)
    assert messages.encode(messages.decode_mesh(written)) == written


def statement(content: bytes) -> None:
    """Fuzz the payload of a signed leader statement."""
    try:
        message = messages.decode_statement(content)
    except RemoteError:
        return
    written = messages.encode(message)
    assert messages.encode(messages.decode_statement(written)) == written


def to_leader(content: bytes) -> None:
    """Fuzz the plaintext of an envelope for the aggregator, with and without padding."""
    for unpadded in (False, True):
        try:
            part = memoryview(content) if unpadded else unpad(content)
            message = messages.decode_to_leader(part)
        except RemoteError:
            continue
        written = messages.encode(message)
        again = unpad(b"".join(pad(padded_length(len(written)) + BLOCK_BYTES, written)))
        assert again == written
        assert messages.encode(messages.decode_to_leader(again)) == written


def to_participant(content: bytes) -> None:
    """Fuzz the plaintext of an envelope for a participant."""
    try:
        message = messages.decode_to_participant(content)
    except RemoteError:
        return
    written = messages.encode(message)
    assert messages.encode(messages.decode_to_participant(written)) == written


def envelope(content: bytes) -> None:
    """Fuzz an envelope: its header, and decryption with the keys that the corpus was made with."""
    try:
        header = parse_header(content)
        assert format_header(header) == content[: header.size]
    except RemoteError:
        pass
    for open_with in (
        lambda: seal.open_envelope(content, _RECIPIENT),
        lambda: seal.open_envelope(content, _PLAIN),
        lambda: seal.open_under_key(content, ROUND_KEY),
        lambda: keys.load_recipient(content, "rsa"),
        lambda: keys.load_recipient(content, "rsa+mlkem768"),
    ):
        try:
            open_with()
        except RemoteError:
            continue


def revocations(content: bytes) -> None:
    """Fuzz a CRL."""
    try:
        crl = parse_crl(content, _CA.certificate)
    except RemoteError:
        return
    assert parse_crl(crl.der, _CA.certificate) == crl


def model(content: bytes) -> None:
    """Fuzz a model in safetensors format, with or without strategy state."""
    try:
        arrays = parse_model(content, LAYOUT)
    except RemoteError:
        return
    written = serialize_arrays(arrays)
    assert serialize_arrays(parse_model(written, LAYOUT)) == written
    try:
        update = parse_update(content, LAYOUT)
    except RemoteError:
        return
    assert update.keys() == {tensor.name for tensor in LAYOUT}


def encoded_update(content: bytes) -> None:
    """Fuzz an update in each encoding. A decoded update must be finite, and re-encodable with its residual."""
    base = {tensor.name: np.ones(tensor.shape, np.float32) for tensor in LAYOUT}
    for encoding in ENCODINGS:
        try:
            arrays = decode(content, base, LAYOUT, encoding)
        except RemoteError:
            continue
        assert all(is_finite(array) for array in arrays.values())
        written, lost = encode(arrays, base, LAYOUT, encoding)
        again = decode(encode(arrays, base, LAYOUT, encoding, lost)[0], base, LAYOUT, encoding)
        assert [(name, array.shape) for name, array in again.items()] == [(each.name, each.shape) for each in LAYOUT]
        assert all(is_finite(array) for array in decode(written, base, LAYOUT, encoding).values())


def counts(content: bytes) -> None:
    """Fuzz a site's evaluation statistics, with no classes and with too many classes for histograms."""
    for classes in COUNTED_CLASSES:
        try:
            parsed = Counts.none(classes).decode_like(content)
        except RemoteError:
            continue
        assert parsed.encode() == content
        (parsed + parsed).metrics()


def lane(content: bytes) -> None:
    """Fuzz a consensus stream. It must yield the same frames whether fed at once or byte by byte."""
    assert _read_frames([content]) == _read_frames(bytes([byte]) for byte in content)


def _read_frames(parts: Iterable[bytes]) -> list[tuple[int, bytes]]:
    reader, frames = FrameReader(), []
    with contextlib.suppress(RemoteError):
        for part in parts:
            for kind, payload in reader.feed(part):
                frames.append((kind, payload))
                if kind == FrameKind.HELLO:
                    decode_hello(payload)
                elif kind == FrameKind.KEEPALIVE:
                    decode_keepalive(payload)
    return frames


def consensus(content: bytes) -> None:
    """Fuzz a consensus message."""
    try:
        message = consensus_messages.decode(content)
    except RemoteError:
        return
    written = consensus_messages.encode(message)
    assert consensus_messages.encode(consensus_messages.decode(written)) == written


def snapshot(content: bytes) -> None:
    """Fuzz a Raft snapshot."""
    try:
        parsed = decode_snapshot(content)
    except RemoteError:
        return
    written = encode_snapshot(parsed)
    assert encode_snapshot(decode_snapshot(written)) == written
    assert parsed.leader_turns().counts == parsed.turns


def log(content: bytes) -> None:
    """Fuzz the consensus files on disk.

    The first byte selects the file, whether the input is raw or wrapped in a valid frame, and whether a snapshot
    exists. Wrapping is needed because a checksum stops a fuzzer, but not an attacker who can write files. Raft must be
    able to start from any log that opens.
    """
    if not content:
        return
    name, framed = ("log", "vote", "snapshot")[content[0] % 3], content[0] & FRAMED
    directory = Path(_SCRATCH.name) / "log"
    directory.mkdir(exist_ok=True)
    for file in directory.iterdir():
        file.unlink()
    if name != "vote":
        (directory / "vote").write_bytes(wal.encode_frame(msgspec.msgpack.encode([("vote", 2**61, "node1")])))
    if content[0] & WITH_SNAPSHOT:
        (directory / "snapshot").write_bytes(wal.encode_frame(encode_snapshot(_SNAPSHOT)))
    (directory / name).write_bytes(wal.encode_frame(content[1:]) if framed else content[1:])
    try:
        with ConsensusLog(directory) as opened:
            recovered = (
                opened.hard_state,
                dataclasses.replace(opened.recovered, entries=tuple(opened.recovered.entries)),
            )
    except StateError:
        return
    rafts.begin(opened)
    with ConsensusLog(directory) as opened:
        reopened = opened.hard_state, dataclasses.replace(opened.recovered, entries=tuple(opened.recovered.entries))
    assert reopened == recovered, "opening the log changed its content"


def certificate(content: bytes) -> None:
    """Fuzz a certificate from a peer (DER) or from a file (PEM), and a CSR."""
    with contextlib.suppress(RemoteError):
        _VERIFIER.verify(messages.SignedStatement(b"payload", content, content[:256]))
    file = Path(_SCRATCH.name) / "certificate.pem"
    file.write_bytes(content)
    for read in (
        lambda: read_certificate(file),
        lambda: _CA.issue_from_csr(content),
        lambda: Authority.parse(_AUTHORITY.read_bytes(), content),
    ):
        try:
            read()
        except OperatorError:
            continue
    try:
        parsed = x509.load_der_x509_certificate(content)
    except X509_ERRORS:
        return
    get_node_name(parsed)
    is_issued_by(parsed, _CA.certificate)
    verify_signature(parsed, content[:70], content)
    get_cluster_name(parsed)


def configuration(content: bytes) -> None:
    """Fuzz a configuration file. An accepted one must round-trip."""
    file = Path(_SCRATCH.name) / "node.toml"
    file.write_bytes(content)
    try:
        parsed = config.load(file)
    except OperatorError:
        return
    file.write_text(template.render(parsed))
    assert config.load(file) == parsed


def study_file(content: bytes) -> None:
    """Fuzz a study file. An accepted one must round-trip through TOML, msgpack (the log) and JSON (the trainer)."""
    file = Path(_SCRATCH.name) / "study.toml"
    file.write_bytes(content)
    try:
        parsed = load_study(file)
    except OperatorError:
        return
    assert parse_study(render_study(parsed), file) == parsed
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(parsed), type=Study) == parsed
    assert msgspec.json.decode(msgspec.json.encode(parsed), type=Study) == parsed


def tokens(content: bytes) -> None:
    """Fuzz the messages of the blind token protocol: the blinded message, its signature, and the token."""
    issuer = TokenIssuer(_RECIPIENT.rsa, lambda length: b"\x05" * length)
    client = TokenClient(ROUND_KEY)
    for use in (
        lambda: issuer.sign("node1", content),
        lambda: client.finalize(_RECIPIENT.recipient.rsa, ROUND_KEY, content),
        lambda: issuer.verify(Token(content[:32], content[32:])),
        lambda: blind_rsa.verify(b"message", content, _RECIPIENT.recipient.rsa),
    ):
        try:
            use()
        except RemoteError:
            continue


TARGETS: dict[str, Target] = {
    "mesh": mesh,
    "statement": statement,
    "to_leader": to_leader,
    "to_participant": to_participant,
    "envelope": envelope,
    "revocations": revocations,
    "tensors": model,
    "encoded_update": encoded_update,
    "counts": counts,
    "lane": lane,
    "consensus": consensus,
    "member": rafts.member,
    "voters": functools.partial(rafts.voters, scratch=Path(_SCRATCH.name)),
    "snapshot": snapshot,
    "log": log,
    "certificate": certificate,
    "certificates": functools.partial(rafts.certificates, identity=identity(), scratch=Path(_SCRATCH.name)),
    "anchor": members.anchor,
    "member_files": functools.partial(members.member_files, scratch=Path(_SCRATCH.name)),
    "configuration": configuration,
    "study_file": study_file,
    "tokens": tokens,
    "checkpoint": functools.partial(inner.checkpoint, scratch=Path(_SCRATCH.name)),
    "kept_update": functools.partial(inner.kept_update, scratch=Path(_SCRATCH.name)),
    "residual": functools.partial(inner.residual, scratch=Path(_SCRATCH.name)),
    "studies": inner.studies,
    "shard": functools.partial(inner.shard, scratch=Path(_SCRATCH.name)),
    "sums": tables.sums,
    "table": functools.partial(tables.table, scratch=Path(_SCRATCH.name)),
}
