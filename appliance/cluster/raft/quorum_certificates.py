"""Collection and verification of quorum certificates (QCs), and the voter sets that they are verified against."""

from collections.abc import Iterable
from typing import Protocol

import msgspec

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.hash_chain import extend_chain, next_point
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.cluster.raft.messages import (
    COMMIT,
    PREPARE,
    CertifiedConfigChange,
    Hash,
    Index,
    LogPoint,
    QuorumCertificate,
    Signature,
    Vote,
)
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName, Term

_encoder = msgspec.msgpack.Encoder()


class VerifyingKeys(Protocol):
    """The public keys of all nodes."""

    def verify(self, node: NodeName, content: bytes, signature: Signature, key: bytes = b"") -> bool:
        """Return whether a signature over the content is valid for that node. ``key``: its ``consensus_key``."""


class SigningKeys(VerifyingKeys, Protocol):
    """This node's signing keys, and the public keys of all nodes. An empty ``key`` stands for a node's certificates."""

    @property
    def generation(self) -> int:
        """A number that changes with the shared CA or a member's certificate. New nodes may not know earlier ones."""

    def can_sign(self, key: bytes) -> bool:
        """Return whether this node has the private key."""

    def sign(self, content: bytes, key: bytes = b"") -> Signature:
        """Sign as this node."""


def encode_vote(vote: Vote) -> bytes:
    """Return the bytes to sign for a vote. The signer prepends its domain label and the cluster's name."""
    return _encoder.encode(vote)


def verify_qc(qc: QuorumCertificate, voters: Membership, quorum: int, keys: VerifyingKeys) -> QuorumCertificate | None:
    """Return a QC with only its valid signatures, or None if fewer than ``quorum`` of these voters have signed."""
    signatures = {name: signature for name, signature in qc.signatures.items() if name in voters.voters}
    if len(signatures) < quorum:
        return None
    content = encode_vote(qc.vote)
    verified = {
        name: signature
        for name, signature in signatures.items()
        if keys.verify(name, content, signature, voters.consensus_key(name))
    }
    return QuorumCertificate(vote=qc.vote, signatures=verified) if len(verified) >= quorum else None


class Voters:
    """The committed voter sets that this node knows, against which it verifies quorum certificates (QCs).

    This node may know of a voter change that its log does not contain yet.

    Args:
        alternatives: other possible initial voter sets, if this node knows the voters only from its configuration. The
            first valid QC decides.
    """

    def __init__(self, history: VoterHistory, keys: VerifyingKeys, alternatives: Iterable[Membership] = ()) -> None:
        self._keys = keys
        self._alternatives = tuple(alternatives)
        self.history = history
        self._last_two = [history.first, *(decode_membership(change.entry) for change in history.changes)][-2:]

    @property
    def latest(self) -> Membership:
        """The latest committed voter set, which is the current one."""
        return self._last_two[-1]

    @property
    def latest_index(self) -> Index:
        """The log index of the latest voter change; 0 if there is none."""
        return self.history.changes[-1].entry.index if self.history.changes else 0

    def changes_after(self, index: Index) -> list[CertifiedConfigChange]:
        """Return the voter changes after an index."""
        return [change for change in self.history.changes if change.entry.index > index]

    def changes_since(self, key: Hash) -> list[CertifiedConfigChange]:
        """Return the voter changes after the voter set with this key; none if the key is unknown."""
        keys = [self.history.first.key, *(decode_membership(change.entry).key for change in self.history.changes)]
        return list(self.history.changes[len(keys) - 1 - keys[::-1].index(key) :]) if key in keys else []

    def find(self, key: Hash) -> Membership | None:
        """Return the voter set with this key if its signatures count; otherwise None.

        The last two committed sets count, because a node may sign before it knows that the newer one is committed.
        """
        # A node of release 0.1 may have been down during membership changes, and those have no QCs.
        is_legacy = not self.latest.guarded and not self.history.changes
        return next(
            (membership for membership in reversed(self._last_two) if membership.key == key),
            self.latest if is_legacy else None,
        )

    def is_mismatch(self, key: Hash) -> bool:
        """Return whether this node is new, and no voter set that its configuration allows has this key."""
        return bool(self._alternatives) and all(
            membership.key != key for membership in (self.latest, *self._alternatives)
        )

    def verify(self, qc: QuorumCertificate, latest: Membership | None = None) -> QuorumCertificate | None:
        """Return a QC with only its valid signatures, or None if this node can't verify that a quorum has signed.

        ``latest`` is the log's membership at the QC's point. If it is in BFT mode, the larger BFT quorum is required.
        """
        voters = self.find(qc.vote.voters_key)
        if voters is not None:
            return verify_qc(qc, voters, voters.quorum_for(latest or voters), self._keys)
        for voters in self._alternatives:
            if voters.key == qc.vote.voters_key:
                verified = verify_qc(qc, voters, voters.quorum, self._keys)
                if verified is not None:
                    self.reset_to(voters)
                return verified
        return None

    def reset_to(self, first: Membership) -> None:
        """Restart the history from another initial voter set."""
        self.history, self._last_two, self._alternatives = VoterHistory(first), [first], ()

    def add(self, change: CertifiedConfigChange) -> None:
        """Append a change that is known to be committed."""
        self.history, self._alternatives = (
            VoterHistory(first=self.history.first, changes=(*self.history.changes, change)),
            (),
        )
        self._last_two = [self.latest, decode_membership(change.entry)]

    def verify_and_add(self, change: CertifiedConfigChange) -> None:
        """Verify and append a change from a peer. Raises RemoteError if no correct quorum could have committed it."""
        if change.entry.kind != "members":
            raise RemoteError("a membership change whose entry is of another kind")
        new = decode_membership(change.entry)
        if change.entry.index <= self.latest_index or self.verify(change.commit_qc, new) is None:
            return
        vote = change.commit_qc.vote
        point = next_point(change.before, change.entry)
        chain_matches = vote.point.index == point.index + len(change.later_hashes) and vote.point.chain == extend_chain(
            point.chain, change.later_hashes
        )
        if vote.kind != COMMIT or not chain_matches:
            raise RemoteError("a membership change that does not match its certificate")
        if self.latest.guarded and vote.voters_key != self.latest.key:
            return  # this node lacks a change in between, or the signers were no longer the voters
        if self.latest.can_transition_to(new):
            self.add(change)
        elif vote.voters_key == self.latest.key:
            raise RemoteError("a membership change of more than one step")
        elif not self.latest.is_anchored and all(membership.key != vote.voters_key for membership in self._last_two):
            self.add(change)  # this node missed changes of release 0.1, which have no QCs (see ``find``)


class VoteCollector:
    """Collects the prepare and commit votes of one term into QCs, on the leader.

    Attributes:
        target_index: the index that all voters are asked to sign. Under load each follower's batches end at different
            indexes, so without a common target their votes would seldom form a QC.
        qcs: the latest prepare QC and commit QC, keyed by ``Vote.kind``.
    """

    def __init__(self, *, node: NodeName, term: Term, log: Log, voters: Voters, keys: SigningKeys) -> None:
        self.target_index: Index = 0
        self.qcs: dict[str, QuorumCertificate] = {}
        self._node = node
        self._term = term
        self._log = log
        self._voters = voters
        self._keys = keys
        self._signatures: dict[Vote, dict[NodeName, Signature]] = {}

    @property
    def target_point(self) -> LogPoint:
        """The log point at ``target_index``."""
        point = self._log.point_at(self.target_index)
        assert point is not None  # noqa: S101 - it is uncommitted or only just committed, so not compacted
        return point

    def advance_target(self) -> bool:
        """Move the target to the end of the log once the current one is prepared. Return whether it moved."""
        prepare_qc = self.qcs.get(PREPARE)
        is_pending = self.target_index > (0 if prepare_qc is None else prepare_qc.vote.point.index)
        if is_pending or self.target_index == self._log.last_index:
            return False
        self.target_index = self._log.last_index
        return True

    def add_vote(self, name: NodeName, vote: Vote, signature: Signature) -> QuorumCertificate | None:
        """Add a vote. Return a QC if its point is later than the last QC's and a quorum has signed it.

        Only entries of this term count (Raft paper, figure 8). Raises RemoteError if the signature is invalid.
        """
        log = self._log
        point = vote.point
        last_qc = self.qcs.get(vote.kind)
        certified_index = log.commit if last_qc is None else last_qc.vote.point.index
        if point.term != self._term or point.index <= certified_index or not log.matches(point):
            return None
        voters = self._voters.find(vote.voters_key)
        is_well_formed = vote.kind in {PREPARE, COMMIT} and vote.term == 0 and vote.node is None
        if voters is None or name not in voters.voters or vote.voters_key != voters.key or not is_well_formed:
            return None
        if name != self._node and not self._keys.verify(name, encode_vote(vote), signature, voters.consensus_key(name)):
            raise RemoteError("a signature that is not the sender's")
        signatures = self._signatures.setdefault(vote, {})
        signatures[name] = signature
        return (
            QuorumCertificate(vote=vote, signatures=dict(signatures))
            if len(signatures) >= voters.quorum_for(log.membership_at(point.index))
            else None
        )

    def record_qc(self, qc: QuorumCertificate) -> None:
        """Record a QC, and discard the votes that it supersedes."""
        kind = qc.vote.kind
        certified_index = qc.vote.point.index
        self.qcs[kind] = qc
        self._signatures = {
            vote: signatures
            for vote, signatures in self._signatures.items()
            if vote.kind != kind or vote.point.index > certified_index
        }
