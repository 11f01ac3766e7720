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
        """Return whether a node's signature over the content is valid. ``key`` is the node's ``consensus_key``."""


class SigningKeys(VerifyingKeys, Protocol):
    """This node's signing keys, and the public keys of all nodes. An empty ``key`` stands for a node's certificates."""

    @property
    def generation(self) -> int:
        """A number that changes with the shared CA or a member's certificate. New nodes may lack the replaced keys."""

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
    verified = {}
    for name, signature in signatures.items():
        if keys.verify(name, content, signature, voters.consensus_key(name)):
            verified[name] = signature

    if len(verified) < quorum:
        return None
    return QuorumCertificate(vote=qc.vote, signatures=verified)


def _chains_to(change: CertifiedConfigChange, point: LogPoint) -> bool:
    """Return whether the hash chain leads from a voter change's entry, through its ``later_hashes``, to a point."""
    entry_point = next_point(change.before, change.entry)
    if point.index != entry_point.index + len(change.later_hashes):
        return False
    return point.chain == extend_chain(entry_point.chain, change.later_hashes)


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
        self._configured = self._alternatives
        self.history = history
        self._last_two = self._all_voter_sets()[-2:]

    def _all_voter_sets(self) -> list[Membership]:
        """Return the history's voter sets in order. The set at position n is the result of the first n changes."""
        later = [decode_membership(change.entry) for change in self.history.changes]
        return [self.history.first, *later]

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
        positions = [position for position, voters in enumerate(self._all_voter_sets()) if voters.key == key]
        if not positions:
            return []
        latest_position = positions[-1]  # a voter set may recur
        return list(self.history.changes[latest_position:])

    def find(self, key: Hash) -> Membership | None:
        """Return the voter set with this key if its signatures count; otherwise None.

        The last two committed sets count, because a node may sign before it knows that the newer one is committed.
        Until the first voter change after release 0.1, an unknown key yields the latest set.
        """
        for membership in reversed(self._last_two):
            if membership.key == key:
                return membership

        # A node of release 0.1 may have been down during membership changes, and those have no QCs.
        is_legacy = not self.latest.guarded and not self.history.changes
        return self.latest if is_legacy else None

    def contradicts_configuration(self, key: Hash) -> bool:
        """Return whether this node is new, and no voter set that its configuration allows has this key."""
        if not self._alternatives:
            return False
        allowed = (self.latest, *self._alternatives)
        return all(membership.key != key for membership in allowed)

    def verify(self, qc: QuorumCertificate, latest: Membership | None = None) -> QuorumCertificate | None:
        """Return a QC with only its valid signatures, or None if this node can't verify that a quorum has signed.

        ``latest`` is the log's membership at the QC's point. If it is in BFT mode, the larger BFT quorum is required.
        """
        voters = self.find(qc.vote.voters_key)
        if voters is not None:
            quorum = voters.quorum_for(latest or voters)
            return verify_qc(qc, voters, quorum, self._keys)

        for alternative in self._alternatives:
            if alternative.key == qc.vote.voters_key:
                verified = verify_qc(qc, alternative, alternative.quorum, self._keys)
                if verified is not None:
                    self.reset_to(alternative)
                return verified
        return None

    def reset_to(self, first: Membership) -> None:
        """Restart the history from another initial voter set."""
        self.history = VoterHistory(first=first)
        self._last_two = [first]
        self._alternatives = ()

    def add(self, change: CertifiedConfigChange) -> None:
        """Append a change that is known to be committed."""
        self.history = VoterHistory(first=self.history.first, changes=(*self.history.changes, change))
        self._alternatives = ()
        self._last_two = [self.latest, decode_membership(change.entry)]

    def verify_and_add(self, change: CertifiedConfigChange) -> None:
        """Verify and append a change from a peer. Raises RemoteError if no correct quorum could have committed it."""
        if change.entry.kind != "members":
            raise RemoteError("a membership change whose entry is of another kind")
        new = decode_membership(change.entry)
        if change.entry.index <= self.latest_index:
            return
        skipped = self._find_skipped_set(change.commit_qc, new)
        if skipped is None and self.verify(change.commit_qc, new) is None:
            return

        vote = change.commit_qc.vote
        if vote.kind != COMMIT or not _chains_to(change, vote.point):
            raise RemoteError("a membership change that does not match its certificate")
        if skipped is not None:
            self.reset_to(skipped)
        if self.latest.guarded and vote.voters_key != self.latest.key:
            return  # this node lacks a change in between, or the signers were no longer the voters

        if self.latest.can_transition_to(new):
            self.add(change)
        elif vote.voters_key == self.latest.key:
            raise RemoteError("a membership change of more than one step")
        elif not self.latest.is_anchored:
            known_keys = {membership.key for membership in self._last_two}
            if vote.voters_key not in known_keys:
                self.add(change)  # this node missed changes of release 0.1, which have no QCs (see ``find``)

    def _find_skipped_set(self, commit_qc: QuorumCertificate, new: Membership) -> Membership | None:
        """Return the configured voter set that has committed the change to this node's first set; None if none has.

        A new node may adopt the set with itself before it hears of its promotion. It still needs the set without
        itself, which may have signed a candidate's prepared point.
        """
        if self.history.changes or new.key != self.latest.key:
            return None

        for voters in self._configured:
            if voters.key == commit_qc.vote.voters_key and voters.can_transition_to(new):
                verified = verify_qc(commit_qc, voters, voters.quorum_for(new), self._keys)
                return None if verified is None else voters
        return None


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
        prepared_index = 0 if prepare_qc is None else prepare_qc.vote.point.index
        is_pending = self.target_index > prepared_index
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
        is_current = point.term == self._term and point.index > certified_index
        if not is_current or not log.matches(point):
            return None

        has_election_fields = vote.term != 0 or vote.node is not None
        if vote.kind not in {PREPARE, COMMIT} or has_election_fields:
            return None

        voters = self._voters.find(vote.voters_key)
        if voters is None or vote.voters_key != voters.key:  # ``find`` may fall back to a set with another key
            return None
        if name not in voters.voters:
            return None
        if name != self._node:
            key = voters.consensus_key(name)
            if not self._keys.verify(name, encode_vote(vote), signature, key):
                raise RemoteError("a signature that is not the sender's")

        signatures = self._signatures.setdefault(vote, {})
        signatures[name] = signature
        quorum = voters.quorum_for(log.membership_at(point.index))
        if len(signatures) < quorum:
            return None
        return QuorumCertificate(vote=vote, signatures=dict(signatures))

    def record_qc(self, qc: QuorumCertificate) -> None:
        """Record a QC, and discard the votes that it supersedes."""
        kind = qc.vote.kind
        certified_index = qc.vote.point.index
        self.qcs[kind] = qc

        for vote in list(self._signatures):
            if vote.kind == kind and vote.point.index <= certified_index:
                del self._signatures[vote]
