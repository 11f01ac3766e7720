"""Log entries, votes and messages, and their encoding (msgpack arrays).

Messages are small, to limit head-of-line blocking. Snapshots are large, so they are only offered here, and are fetched
out of band. QC stands for quorum certificate.

An array holds no field names, so a field may be renamed. The order and types of the fields, the tags and the
``Literal`` values are sent, stored or signed, and must not change.
"""

from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName, Term
from appliance.protocol.base import decode_with

MAX_ENTRY_BYTES = 256 * 1024
"""The maximum size of an entry's data."""

MAX_BATCH_BYTES = 32 * 1024
"""The maximum size of the encoded entries in one message. A single entry may exceed it."""

MAX_BATCH_ENTRIES = 1024

MAX_MEMBERS = 1000
"""The maximum number of signatures in a QC."""


Index = Annotated[int, Meta(ge=0, lt=2**62)]
"""A log index. The first entry has index 1."""

EntryId = tuple[Term, Index]
"""An entry's term and index. The log whose last entry has the greater id is more up to date (Raft paper, 5.4.1)."""

NULL_ENTRY_ID: EntryId = (0, 0)
"""The last entry id of an empty log."""

Hash = Annotated[bytes, Meta(max_length=32)]
"""A SHA-256 digest."""

EntryKind = Literal["leads", "data", "members", "no-op"]
"""The kind of an entry: the first entry of a leader's term, application data, or a ``Membership``.

Release 0.1 wrote ``no-op`` instead of ``leads``. The hash chain does not cover its entries (see ``hash_chain``).
"""

TERM_START: Final = "leads"
"""The kind of the first entry of a leader's term."""

LEGACY_TERM_START: Final = "no-op"
"""The kind of the first entry of a leader's term in release 0.1."""

# The phases, as values of ``Vote.kind``. Signatures cover these strings, so they can't change.
PRE_VOTE: Final = "trial"
ELECTION: Final = "vote"
PREPARE: Final = "held"
COMMIT: Final = "sure"


class Record(Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """Base class of the structs that consensus persists or sends."""


class Entry(Record, frozen=True):
    """A log entry.

    Attributes:
        kind: ``TERM_START`` opens each leader's term (Raft thesis, 6.4), and its data is the leader's name;
            ``members`` holds an encoded ``Membership``.
        request: unused; kept for compatibility with the format of release 0.1.
    """

    index: Annotated[int, Meta(ge=1, lt=2**62)]
    term: Annotated[int, Meta(ge=1, lt=2**62)]
    kind: EntryKind
    data: Annotated[bytes, Meta(max_length=MAX_ENTRY_BYTES)]
    request: None = None


class _RaftMessage(Record, frozen=True, tag=True):
    pass


# --- votes and quorum certificates ------------------------------------------------------------------------------------


class LogPoint(Record, frozen=True):
    """A log position with the chain hash of all entries up to it. It identifies one history."""

    term: Term
    index: Index
    chain: Hash

    @property
    def entry_id(self) -> EntryId:
        return self.term, self.index


class Vote(Record, frozen=True):
    """The statement that a voter signs in an election, or to prepare or commit entries.

    Attributes:
        kind: the phase.
            ``PRE_VOTE``: the signer has no live leader, and ``node`` may campaign in ``term``.
            ``ELECTION``: the signer votes for ``node`` in ``term``.
            ``PREPARE``: the signer has the log of the leader of ``point.term`` up to ``point``.
            ``COMMIT``: the signer has the prepare QC for ``point``.
        voters_key: the ``Membership.key`` of the voters whose signatures count.
        point: the log point that is prepared or committed. In a pre-vote or election, the candidate's latest prepared
            point.
        term, node: the term and the candidate of a pre-vote or election; unset in a prepare or commit vote.
    """

    kind: Literal["trial", "vote", "held", "sure"]
    voters_key: Hash
    point: LogPoint
    term: Term = 0
    node: NodeName | None = None


Signature = Annotated[bytes, Meta(max_length=80)]


class SignedVote(_RaftMessage, frozen=True, tag="signed"):
    """A prepare or commit vote with its signature, sent to the leader."""

    vote: Vote
    signature: Signature


class QuorumCertificate(_RaftMessage, frozen=True, tag="proof"):
    """A quorum certificate (QC): a vote with the signatures of a quorum. Any node may forward it."""

    vote: Vote
    signatures: Annotated[dict[NodeName, Signature], Meta(max_length=MAX_MEMBERS)]


class CertifiedConfigChange(_RaftMessage, frozen=True, tag="changed"):
    """A committed voter change, verifiable by any node that knows the previous voters.

    Attributes:
        before: the log point of the entry that precedes ``entry``.
        entry: the log entry with the new membership.
        later_hashes: the hashes of the entries after ``entry``, up to the point that ``commit_qc`` commits.
        commit_qc: the commit quorum certificate, signed by the previous voters.
    """

    before: LogPoint
    entry: Entry
    later_hashes: tuple[Hash, ...]
    commit_qc: QuorumCertificate


# --- Raft messages ----------------------------------------------------------------------------------------------------


class RequestVote(_RaftMessage, frozen=True, tag="vote"):
    """A candidate's request for a vote (Raft paper, figure 2) or a pre-vote (Raft thesis, 9.6).

    A Byzantine candidate could claim any log. Voters therefore compare *prepared points* instead: the latest log
    position for which a node has a quorum certificate (QC) from the prepare phase or the commit phase.

    Attributes:
        term: the candidate's term; in a pre-vote, the term that it would campaign in.
        is_pre_vote: True for a pre-vote, which is not binding; False for a real vote.
        last_index, last_term: the candidate's last log entry. Voters compare it only while nothing is prepared.
        voters_key: a hash of the voter set whose votes the candidate counts (``Membership.key``).
        prepared_point: the candidate's latest prepared point.
        prepared_qc: the QC which proves that ``prepared_point`` is prepared; None if nothing is prepared yet.
        term_qc: the QC which proves that the candidate may be in its current term. For a real vote, it is the QC of the
            pre-vote that the candidate has just won. None on a new node, and after an upgrade from release 0.1.
    """

    term: Term
    is_pre_vote: bool
    last_index: Index
    last_term: Term
    voters_key: Hash
    prepared_point: LogPoint
    prepared_qc: QuorumCertificate | None
    term_qc: QuorumCertificate | None

    def to_vote(self, candidate: NodeName) -> Vote:
        """Return the vote that a voter signs to grant this request."""
        return Vote(
            kind=PRE_VOTE if self.is_pre_vote else ELECTION,
            voters_key=self.voters_key,
            point=self.prepared_point,
            term=self.term,
            node=candidate,
        )


class RequestVoteReply(_RaftMessage, frozen=True, tag="voted"):
    """The reply to a ``RequestVote``.

    Attributes:
        term: the requested term if granted; otherwise the voter's own.
        is_pre_vote: True if the request was for a pre-vote.
        signature: the voter's signature over the ``Vote``; empty unless granted.
        prepared_id: the term and index of the voter's latest prepared point. A decrease reveals lost log entries.
        voters_index: the log index of the latest voter change that the voter knows, so that the candidate can send it
            any later changes.
    """

    term: Term
    is_pre_vote: bool
    granted: bool
    signature: Signature = b""
    prepared_id: EntryId = NULL_ENTRY_ID
    voters_index: Index = 0


class AppendEntries(_RaftMessage, frozen=True, tag="append"):
    """The leader's entries after ``previous``; a heartbeat if there are none (Raft paper, figure 2).

    It carries no commit index. Only a ``QuorumCertificate`` commits entries.

    Attributes:
        previous: the position before ``entries`` (Raft's prevLogTerm and prevLogIndex). It includes the chain hash,
            because a Byzantine leader may issue different entries with the same term and index.
        voters_key: a hash of the voter set whose signatures the leader counts (``Membership.key``).
        target_index: the log index for which the leader requests a prepare vote. The leader chooses it, because votes
            for different indexes can't be combined into a quorum certificate.
    """

    term: Term
    previous: LogPoint
    voters_key: Hash
    entries: Annotated[tuple[Entry, ...], Meta(max_length=MAX_BATCH_ENTRIES)] = ()
    target_index: Index = 0


UNKNOWN_LEADER_TERM: Final = 0
"""The ``AppendEntriesReply.term`` with which a node asks for the QC of the leader's election. No leader has term 0."""


class AppendEntriesReply(_RaftMessage, frozen=True, tag="appended"):
    """The reply to an ``AppendEntries`` (Raft paper, figure 2, and the fast back-off at the end of 5.3).

    Attributes:
        term: the leader's term; ``UNKNOWN_LEADER_TERM`` (0) from a node that does not follow this leader yet.
        index: if accepted, the match index; if rejected, the index of the mismatching ``AppendEntries.previous``.
        certified_index: the index up to which the follower's log is both prepared and committed.
        hint: if rejected, the follower's last entry that may still match. If accepted or in term 0, only the hint's
            index is used: with trust anchors, the index of the latest voter change that the follower knows; else 0.
        is_ahead: the follower has entered a later term. It still replicates the log, but can't sign.
    """

    term: Term
    accepted: bool
    index: Index
    certified_index: Index
    hint: EntryId = NULL_ENTRY_ID
    is_ahead: bool = False


class SnapshotOffer(_RaftMessage, frozen=True, tag="snapshot"):
    """A heartbeat to a follower that needs entries which the leader has compacted (Raft thesis, 5.3).

    The follower sends an ``AppendEntriesReply``, and fetches the snapshot out of band (``Ready.fetch_from``).

    Attributes:
        index: the snapshot covers at least the entries up to this index.
    """

    term: Term
    index: Index


class TimeoutNow(_RaftMessage, frozen=True, tag="stand"):
    """The leader's announcement of a leadership transfer (Raft thesis, 3.10).

    Attributes:
        transferee: the node that campaigns at once. All other followers release the lease, so that they can vote.
    """

    term: Term
    transferee: NodeName


class Ping(_RaftMessage, frozen=True, tag="alive"):
    """A liveness message between any two peers.

    Attributes:
        incarnation: a random id that changes with each restart of the sender.
        prepared_id: the term and index of the sender's latest prepared point. A decrease reveals lost log entries.
    """

    incarnation: Annotated[bytes, Meta(max_length=8)]
    prepared_id: EntryId


RaftMessage = (
    RequestVote
    | RequestVoteReply
    | AppendEntries
    | AppendEntriesReply
    | SnapshotOffer
    | TimeoutNow
    | SignedVote
    | QuorumCertificate
    | CertifiedConfigChange
    | Ping
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[RaftMessage] = msgspec.msgpack.Decoder(RaftMessage)


def encode(message: RaftMessage) -> bytes:
    return _encoder.encode(message)


def decode(content: bytes) -> RaftMessage:
    """Decode a message. Raises RemoteError if it is malformed, or if its entries are out of sequence.

    The error texts are fixed, because msgspec's can quote a peer's input, which would then be logged.
    """
    message = decode_with(_decoder, content, "a malformed consensus message")
    if isinstance(message, AppendEntries):
        check_sequence(message)
    return message


def check_sequence(message: AppendEntries) -> None:
    """Raise RemoteError unless the entries are consecutive, with terms as in a leader's log (Raft paper, figure 3)."""
    term, index = message.previous.entry_id
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term < term:
            raise RemoteError("entries that are out of sequence")
        term = entry.term
    if term > message.term:
        raise RemoteError("entries of a later term than their leader's")


def check_proposal(data: bytes) -> None:
    """Raise ValueError if the data exceeds what other nodes decode. Such an entry would halt the cluster."""
    if len(data) > MAX_ENTRY_BYTES:
        raise ValueError(f"an entry carries at most {MAX_ENTRY_BYTES} bytes")


def limit_batch(entries: Iterable[Entry]) -> tuple[Entry, ...]:
    """Return the longest prefix of the entries that fits in one message, but at least the first entry."""
    selected: list[Entry] = []
    size = 0
    for entry in entries:
        size += len(_encoder.encode(entry))
        if selected and size > MAX_BATCH_BYTES:
            break
        selected.append(entry)
    return tuple(selected)
