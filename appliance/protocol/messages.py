"""The typed messages of the mesh, and their encoding (msgpack).

What every node may read travels as it is (``MeshMessage``). What the leader says to all is signed with its node
certificate (``SignedStatement`` around ``LeaderStatement``). What only one recipient may read is the content of an envelope
(``ToLeader`` and ``ToParticipant``; the envelope itself is a ``EnvelopeMessage``). Paper: "all messages are broadcast; an
encrypted one only its recipient can read".

What may be as large as a model is the last field of its message, and encoded without a copy (``words.parts``).
"""

from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta, Struct, field

from appliance.common.absence import Absence
from appliance.common.buffers import NOTHING, Content
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest, Identifier, NodeName, RequestId, Round, StudyName, Term, Version
from appliance.common.model_metadata import Encoding, Epsilon, RoundKind, SampleCount, WallTime
from appliance.protocol.base import Message, ReplySecret
from appliance.protocol.requests import ProtocolNumber, Request, SignedRequest
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    Cohort,
    MaskedUpdate,
    MaskedUpdateAck,
    SeedShare,
    SelfMaskSeeds,
    SharesMissing,
    SharesStored,
    UnmaskShares,
)

T = TypeVar("T")

Key = Annotated[bytes, Meta(min_length=32, max_length=32)]
PublicKey = Annotated[bytes, Meta(min_length=256, max_length=2048)]
"""Encoded as ``appliance.crypto.envelope.keys`` says."""
Count = Annotated[int, Meta(ge=0, le=100_000)]
Reason = Annotated[str, Meta(max_length=300)]
Seconds = Annotated[float, Meta(ge=0.0, le=1e9)]
UpdateId = Annotated[bytes, Meta(min_length=16, max_length=16)]
ClusterName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,64}\Z")]
SoftwareVersion = Annotated[str, Meta(pattern=r"^[0-9][0-9A-Za-z.+-]{0,39}\Z")]
Bytes = Annotated[int, Meta(ge=0, lt=2**62)]
TokenBytes = Annotated[bytes, Meta(min_length=256, max_length=512)]
"""A number below the modulus of the round's token key, big-endian, as long as the modulus (RFC 9474)."""
Nonce = Annotated[bytes, Meta(min_length=32, max_length=32)]


# --- what the leader says to all, signed -----------------------------------------------------------------------------


class LeaderKeyAnnouncement(Message, frozen=True, tag="Announcement"):
    """The leader's fresh public key, to which everything for it is sealed."""

    cluster: str
    leader: NodeName
    term: Term
    key_id: Identifier
    public_key: PublicKey


class SealingParameters(Struct, frozen=True, forbid_unknown_fields=True):
    """How the updates of a round are to be sealed.

    Attributes:
        token_key: the leader's key for the tokens of this round alone, RSA.
        deliver: finished updates may be sent now. False while others still train: the time of an update sent at once
            would tell the leader whose it is.
        encoding: the one encoding of all updates of this round, so that their lengths tell nothing.
    """

    token_key: PublicKey
    deliver: bool
    encoding: Encoding


class RoundAnnouncement(Message, frozen=True, tag="Opening"):
    """A round of a study is open on a base model; repeated each second or so with the round's progress.

    Attributes:
        accepted: updates counted so far.
        expected: updates that can come.
        absent: the members from which no update can come, and why.
        training: the members that have not finished their updates.
        quorum: updates needed to close at the deadline.
        deadline_s: seconds left until the deadline when this was sent.
        sealed: the terms of the sealed exchange; None if the updates will be summed.
    """

    cluster: str
    leader: NodeName
    term: Term
    round: Round
    base_version: Version
    base: Digest
    study: StudyName
    key_id: Identifier
    accepted: Count
    expected: Count
    quorum: Count
    deadline_s: Seconds
    sealed: SealingParameters | None
    absent: dict[NodeName, Absence] = field(default_factory=dict)
    training: tuple[NodeName, ...] = ()
    kind: RoundKind = "train"


class ModelProposal(Message, frozen=True, tag="Proposed"):
    """An aggregated model, or a locked sum, that a quorum must store before it is committed (invariant 3).

    The bytes may travel beside it (``SignedStatement.body``): a model's are sealed under the round key that came with each
    receipt, a locked sum's are not. A node that can't use the bytes asks for them by digest.

    Attributes:
        kind: ``model``: what the leader made of the round's updates. ``sum``: their locked sum. ``opened``: what each
            member makes of a committed sum itself. ``earlier``: a model committed before, or the study's first.
    """

    cluster: str
    leader: NodeName
    term: Term
    round: Round
    version: Version
    digest: Digest
    kind: Literal["model", "sum", "opened", "earlier"] = "model"


LeaderStatement = LeaderKeyAnnouncement | RoundAnnouncement | Cohort | ModelProposal

# --- what every node may read ----------------------------------------------------------------------------------------


class SignedStatement(Message, frozen=True, tag="Signed"):
    """A leader's statement with the signature of its node certificate over ``payload``.

    Attributes:
        payload: an encoded ``LeaderStatement``.
        certificate: the signer's certificate, DER.
        signature: ECDSA P-256 with SHA-256.
        body: for a ``ModelProposal``, the bytes that it names, or empty; authenticated by the digest in the payload.
    """

    payload: Annotated[bytes, Meta(max_length=65_536)]
    certificate: Annotated[bytes, Meta(max_length=4096)]
    signature: Annotated[bytes, Meta(max_length=256)]
    body: memoryview = NOTHING


class EnvelopeMessage(Message, frozen=True, tag="Sealed"):
    """An envelope. Its header has the id of the key that opens it; nothing in it names the sender."""

    envelope: memoryview


class ModelStoredAck(Message, frozen=True, tag="Stored"):
    """The sender holds these model bytes durably (answer to a ``ModelProposal``)."""

    term: Term
    round: Round
    digest: Digest


class Participation(Message, frozen=True, tag="Participation"):
    """The answer to each ``RoundAnnouncement``: why the leader should not wait for the sender's update; None if it should."""

    term: Term
    round: Round
    absence: Absence | None = None


class UpdateReady(Message, frozen=True, tag="Finished"):
    """The sender's update for a round is finished, and waits until all may be sent.

    Attributes:
        epsilon: how much the study has told of any single row of this site, this update included; 0 without a budget.
    """

    term: Term
    round: Round
    epsilon: Epsilon = 0.0


class ShutdownNotice(Message, frozen=True, tag="Leaving"):
    """The sender stops, and says why, so that the others need not guess."""

    reason: Literal["stopped", "disk"]


class NodeReport(Message, frozen=True, tag="Condition"):
    """What the sender reports about itself, for the operators of all sites.

    Attributes:
        cluster: the name in its configuration.
        version: of its software.
        at: its wall clock.
        certificate_ends: when its certificate expires.
        disk_free, disk_total: of the disk with its state folder; 0 if the system does not tell.
        lacks: why its site can't train at present, whether a round is open or not. If too many sites lack something, no
            leader could end a round, so the members keep theirs.
        is_service: systemd runs it as the installed service, so the commands for services work there.
    """

    cluster: ClusterName
    version: SoftwareVersion
    at: WallTime
    certificate_ends: WallTime
    disk_free: Bytes = 0
    disk_total: Bytes = 0
    lacks: Literal["trainer", "task"] | None = None
    is_service: bool = False


class DirectModelRequest(Message, frozen=True, tag="ModelWanted"):
    """The sender lacks a model's bytes. It is the leader, or a member without which a new leader can't commit anything.

    A node that is asked and has the bytes seals them to this fresh key.
    """

    digest: Digest
    public_key: PublicKey


class ResignRequest(Message, frozen=True, tag="ResignWanted"):
    """An operator asks the leader of this term to hand over."""

    term: Term


class ForwardedRequest(Message, frozen=True, tag="Asked"):
    """An operator of the sender asks for what only the leader can do; repeated until it answers."""

    id: RequestId
    request: Request | SignedRequest


class ForwardedReply(Message, frozen=True, tag="Answered"):
    """The leader's answer: why it refuses; empty if the request is done."""

    id: RequestId
    refusal: Reason


class UpgradeWanted(Message, frozen=True, tag="UpgradeWanted"):
    """The leader asks a member to sign a protocol."""

    term: Term
    protocol: ProtocolNumber


class UpgradeSigned(Message, frozen=True, tag="UpgradeSigned"):
    """A member's signed ``AcceptProtocol``."""

    term: Term
    signed: SignedRequest


class SnapshotRequest(Message, frozen=True, tag="SnapshotWanted"):
    """The sender lacks entries that the leader's log no longer has, so it asks for a snapshot."""

    term: Term


class SnapshotReply(Message, frozen=True, tag="SnapshotReply"):
    """A snapshot of consensus, encoded as ``appliance.raft.snapshot`` says."""

    term: Term
    snapshot: bytes


class RelayedEnvelope(Message, frozen=True, tag="HandedOn"):
    """An envelope for the leader on its way along a stem of peers: the receiver hands it on, or delivers it."""

    envelope: memoryview


class TokenRequest(Message, frozen=True, tag="TokenWanted"):
    """A member asks the leader to sign, blindly, the one token with which its update of this round may count."""

    term: Term
    round: Round
    blinded: TokenBytes


class TokenReply(Message, frozen=True, tag="TokenSigned"):
    """The leader's blind signature over what the member sent, for that member alone."""

    term: Term
    round: Round
    signature: TokenBytes


class Revocations(Message, frozen=True, tag="Revocations"):
    """The newest revocation list of the cluster's authority that the sender has: an X.509 CRL, DER."""

    content: Annotated[bytes, Meta(max_length=65_536)]


ExchangeMessage = (
    TokenRequest
    | TokenReply
    | AdvertiseKeys
    | SeedShare
    | SharesStored
    | SharesMissing
    | MaskedUpdate
    | MaskedUpdateAck
    | SelfMaskSeeds
)
"""Messages that belong to one exchange alone (``appliance.exchange``)."""

MeshMessage = (
    SignedStatement
    | EnvelopeMessage
    | ModelStoredAck
    | Participation
    | UpdateReady
    | ShutdownNotice
    | NodeReport
    | DirectModelRequest
    | ResignRequest
    | ForwardedRequest
    | ForwardedReply
    | UpgradeWanted
    | UpgradeSigned
    | SnapshotRequest
    | SnapshotReply
    | RelayedEnvelope
    | ExchangeMessage
    | Revocations
)

# --- content of envelopes ---------------------------------------------------------------------------------------------


class Update(Message, frozen=True, tag="Update"):
    """A participant's trained weights for a round. Nothing in it says whose they are.

    Attributes:
        nonce, token: the only token that the author has for this round (``appliance.exchange.sealed.tokens``).
        counts: how good the round's base is on the held-out rows of this site (``appliance.aggregation.counts``).
        encoding: of ``weights``; what the round's ``RoundAnnouncement`` says, or the update is refused.
    """

    update_id: UpdateId
    nonce: Nonce
    token: TokenBytes
    round: Round
    base: Digest
    samples: SampleCount
    counts: bytes
    reply_key: PublicKey
    reply_secret: ReplySecret
    encoding: Encoding
    weights: memoryview


class ModelRequest(Message, frozen=True, tag="ModelRequest"):
    """A participant asks the leader for a model's bytes (paper: model fetch initiated by a follower)."""

    digest: Digest
    reply_key: PublicKey
    reply_secret: ReplySecret


ToLeader = Update | ModelRequest | UnmaskShares


class Receipt(Message, frozen=True, tag="Receipt"):
    """The leader's sealed answer to an update.

    Attributes:
        accepted: whether the update counts in the round.
        reason: why not; empty if it does.
        round_key: opens the round's proposed model.
    """

    update_id: UpdateId
    accepted: bool
    reason: Reason
    round_key: Key


class ModelReply(Message, frozen=True, tag="ModelReply"):
    """A model's bytes, for the participant that asked."""

    digest: Digest
    weights: memoryview


ToParticipant = Receipt | ModelReply

_encoder = msgspec.msgpack.Encoder()
_mesh_decoder: msgspec.msgpack.Decoder[MeshMessage] = msgspec.msgpack.Decoder(MeshMessage)
_statement_decoder: msgspec.msgpack.Decoder[LeaderStatement] = msgspec.msgpack.Decoder(LeaderStatement)
_to_leader_decoder: msgspec.msgpack.Decoder[ToLeader] = msgspec.msgpack.Decoder(ToLeader)
_to_participant_decoder: msgspec.msgpack.Decoder[ToParticipant] = msgspec.msgpack.Decoder(ToParticipant)


def encode(message: MeshMessage | LeaderStatement | ToLeader | ToParticipant) -> bytes:
    """Return a message's bytes."""
    return _encoder.encode(message)


def decode_mesh(content: Content) -> MeshMessage:
    """Parse a message of the mesh. Raises RemoteError if the bytes are not a valid one."""
    return _decode(_mesh_decoder, content)


def decode_statement(content: bytes) -> LeaderStatement:
    """Parse what a leader signed. Raises RemoteError if the bytes are not a valid statement."""
    return _decode(_statement_decoder, content)


def decode_to_leader(content: bytes | memoryview) -> ToLeader:
    """Parse the content of an envelope for a leader. Raises RemoteError."""
    return _decode(_to_leader_decoder, content)


def decode_to_participant(content: bytes | memoryview) -> ToParticipant:
    """Parse the content of an envelope for a participant. Raises RemoteError."""
    return _decode(_to_participant_decoder, content)


def _decode(decoder: msgspec.msgpack.Decoder[T], content: Content) -> T:
    try:
        return decoder.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteError(f"not a message of the protocol{_quotable(str(error))}") from None


def _quotable(problem: str) -> str:
    """Return those of msgspec's sentences that name our types and fields only.

    Others quote the peer's bytes (an unknown field's name) or positions in them: a hostile peer could write into the
    log, and each message would be a new reason there.
    """
    return f": {problem}" if problem.startswith(("Expected `", "Object missing required field")) else ""
