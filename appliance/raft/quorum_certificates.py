"""Collection and verification of quorum certificates (QCs), and the voter sets that they are verified against."""

from collections.abc import Collection, Iterable
from typing import Protocol

import msgspec

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName, Term
from appliance.raft.hard_state import VoterHistory
from appliance.raft.hash_chain import along, following
from appliance.raft.log import Log
from appliance.raft.membership import Membership, membership_of
from appliance.raft.messages import CertifiedConfigChange, Hash, Index, LogPoint, QuorumCertificate, Signature, Vote

_encoder = msgspec.msgpack.Encoder()


class SigningKeys(Protocol):
    """This node's signing key, and the public keys of all nodes."""

    def sign(self, content: bytes) -> Signature:
        """Sign as this node."""

    def has_signed(self, node: NodeName, content: bytes, signature: Signature) -> bool:
        """Return whether a signature over the content is valid for that node."""


def content_of(claim: Vote) -> bytes:
    """Return the bytes to sign for a vote. The signer prepends its domain label and the cluster's name."""
    return _encoder.encode(claim)


def checked(
    proof: QuorumCertificate, voters: Collection[NodeName], needed: int, keys: SigningKeys
) -> QuorumCertificate | None:
    """Return a QC with only its valid signatures, or None if fewer than ``quorum`` of these voters have signed."""
    found = {name: signature for name, signature in proof.signatures.items() if name in voters}
    if len(found) < needed:
        return None
    content = content_of(proof.claim)
    valid = {name: signature for name, signature in found.items() if keys.has_signed(name, content, signature)}
    return QuorumCertificate(proof.claim, valid) if len(valid) >= needed else None


class Voters:
    """The committed voter sets that this node knows. Its log may still end before the latest change.

    Args:
        alternatives: other possible initial voter sets, if this node knows the voters only from its configuration. The
            first valid QC decides.
    """

    def __init__(self, roll: VoterHistory, keys: SigningKeys, others: Iterable[Membership] = ()) -> None:
        self._keys = keys
        self._others = tuple(others)
        self.roll = roll
        self._members = [roll.first, *(membership_of(change.entry) for change in roll.changes)][-2:]

    @property
    def latest(self) -> Membership:
        """The latest committed voter set, which is the current one."""
        return self._members[-1]

    @property
    def latest_index(self) -> Index:
        """The log index of the latest voter change; 0 if there is none."""
        return self.roll.changes[-1].entry.index if self.roll.changes else 0

    def changes_after(self, index: Index) -> list[CertifiedConfigChange]:
        """Return the voter changes after an index."""
        return [change for change in self.roll.changes if change.entry.index > index]

    def changes_since(self, key: Hash) -> list[CertifiedConfigChange]:
        """Return the voter changes after the voter set with this key; none if the key is unknown."""
        keys = [self.roll.first.key, *(membership_of(change.entry).key for change in self.roll.changes)]
        return list(self.roll.changes[len(keys) - 1 - keys[::-1].index(key) :]) if key in keys else []

    def find(self, key: Hash) -> Membership | None:
        """Return the voter set with this key if its signatures count; otherwise None.

        The last two committed sets count, because a node may sign before it knows that the newer one is committed.
        """
        # A node of release 0.1 may have been down during membership changes, and those have no QCs.
        is_old = not self.latest.guarded and not self.roll.changes
        return next((each for each in reversed(self._members) if each.key == key), self.latest if is_old else None)

    def excludes(self, key: Hash) -> bool:
        """Return whether this new node was configured with other voters, and so can't verify QCs under this key."""
        return bool(self._others) and all(each.key != key for each in (self.latest, *self._others))

    def check(self, proof: QuorumCertificate, latest: Membership | None = None) -> QuorumCertificate | None:
        """Return a QC with only its valid signatures, or None if this node can't verify that a quorum has signed.

        For ``latest``, see ``Membership.quorum_for``.
        """
        voters = self.find(proof.claim.members)
        if voters is not None:
            return checked(proof, voters.voters, voters.quorum_for(latest or voters), self._keys)
        for voters in self._others:
            if voters.key == proof.claim.members:
                valid = checked(proof, voters.voters, voters.quorum, self._keys)
                if valid is not None:
                    self.begin_with(voters)
                return valid
        return None

    def begin_with(self, first: Membership) -> None:
        """Restart the history from another initial voter set."""
        self.roll, self._members, self._others = VoterHistory(first), [first], ()

    def add(self, change: CertifiedConfigChange) -> None:
        """Append a change that is known to be committed."""
        self.roll, self._others = VoterHistory(self.roll.first, (*self.roll.changes, change)), ()
        self._members = [self.latest, membership_of(change.entry)]

    def learn(self, change: CertifiedConfigChange) -> None:
        """Verify and append a change from a peer. Raises RemoteError if no correct quorum could have committed it."""
        if change.entry.kind != "members":
            raise RemoteError("a membership change whose entry is of another kind")
        new = membership_of(change.entry)
        if change.entry.index <= self.latest_index or self.check(change.proof, new) is None:
            return
        claim, at = change.proof.claim, following(change.before, change.entry)
        is_whole = claim.mark.index == at.index + len(change.then) and claim.mark.chain == along(at.chain, change.then)
        if claim.kind != "sure" or not is_whole:
            raise RemoteError("a membership change that does not match its certificate")
        if self.latest.may_become(new):
            self.add(change)
        elif claim.members == self.latest.key:
            raise RemoteError("a membership change of more than one step")
        elif all(each.key != claim.members for each in self._members):
            self.add(change)  # this node missed changes of release 0.1, which have no QCs (see ``find``)


class VoteCollector:
    """Collects the prepare and commit votes of one term into QCs, on the leader.

    Attributes:
        target_index: the index that all voters are asked to sign. Under load each follower's batches end at different
            indexes, so without a common target their votes would seldom form a QC.
        qcs: the latest QC of each kind.
    """

    def __init__(self, *, node: NodeName, term: Term, log: Log, voters: Voters, keys: SigningKeys) -> None:
        self.wanted: Index = 0
        self.proofs: dict[str, QuorumCertificate] = {}
        self._node = node
        self._term = term
        self._log = log
        self._voters = voters
        self._keys = keys
        self._signatures: dict[Vote, dict[NodeName, Signature]] = {}

    @property
    def mark(self) -> LogPoint:
        """The log point at ``target_index``."""
        mark = self._log.mark_at(self.wanted)
        assert mark is not None  # noqa: S101 - it is uncommitted or only just committed, so not compacted
        return mark

    def want_more(self) -> bool:
        """Move the target to the end of the log once the current one is prepared. Return whether it moved."""
        held = self.proofs.get("held")
        waits = self.wanted > (0 if held is None else held.claim.mark.index)
        if waits or self.wanted == self._log.last_index:
            return False
        self.wanted = self._log.last_index
        return True

    def take(self, name: NodeName, claim: Vote, signature: Signature) -> QuorumCertificate | None:
        """Add a vote. Return a QC if its point is later than the last QC's and a quorum has signed it.

        Only entries of this term count (paper, figure 8). Raises RemoteError if the signature is invalid.
        """
        log, mark, known = self._log, claim.mark, self.proofs.get(claim.kind)
        upto = log.commit if known is None else known.claim.mark.index
        if mark.term != self._term or mark.index <= upto or not log.leads_to(mark):
            return None
        voters = self._voters.find(claim.members)
        is_whole = claim.kind in {"held", "sure"} and claim.term == 0 and claim.node is None
        if voters is None or name not in voters.voters or claim.members != voters.key or not is_whole:
            return None
        if name != self._node and not self._keys.has_signed(name, content_of(claim), signature):
            raise RemoteError("a signature that is not the sender's")
        found = self._signatures.setdefault(claim, {})
        found[name] = signature
        return (
            QuorumCertificate(claim, dict(found))
            if len(found) >= voters.quorum_for(log.membership_at(mark.index))
            else None
        )

    def keep(self, proof: QuorumCertificate) -> None:
        """Record a QC, and discard the votes that it supersedes."""
        kind, upto = proof.claim.kind, proof.claim.mark.index
        self.proofs[kind] = proof
        self._signatures = {
            claim: found for claim, found in self._signatures.items() if claim.kind != kind or claim.mark.index > upto
        }
