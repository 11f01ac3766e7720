"""Whose signatures count."""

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

# What members sign, and what the signatures of a quorum prove. Nobody's word alone moves a node.
#
# A quorum of the claims ``vote`` makes a leader. A quorum of ``held`` makes a mark *proven*: whoever leads next must have
# it. A quorum of ``sure`` commits it (the two phases of PBFT, on Raft's log).


_encoder = msgspec.msgpack.Encoder()


class SigningKeys(Protocol):
    """This node's key, and everybody's certificate."""

    def sign(self, content: bytes) -> Signature:
        """Sign as this node."""

    def has_signed(self, node: NodeName, content: bytes, signature: Signature) -> bool:
        """Say whether a signature is that node's."""


def content_of(claim: Vote) -> bytes:
    """Return what is signed. The shell puts its label and the cluster's name before it."""
    return _encoder.encode(claim)


def checked(
    proof: QuorumCertificate, voters: Collection[NodeName], needed: int, keys: SigningKeys
) -> QuorumCertificate | None:
    """Return a proof with its valid signatures, or None if too few of these voters have signed."""
    found = {name: signature for name, signature in proof.signatures.items() if name in voters}
    if len(found) < needed:
        return None
    content = content_of(proof.claim)
    valid = {name: signature for name, signature in found.items() if keys.has_signed(name, content, signature)}
    return QuorumCertificate(proof.claim, valid) if len(valid) >= needed else None


class Voters:
    """The committed voters, as far as this node knows; its log may still end before the change that made them.

    Args:
        others: whom the first voters may be instead, if this node knows them only from its configuration. The first
            proof that it sees says which.
    """

    def __init__(self, roll: VoterHistory, keys: SigningKeys, others: Iterable[Membership] = ()) -> None:
        self._keys = keys
        self._others = tuple(others)
        self.roll = roll
        self._members = [roll.first, *(membership_of(change.entry) for change in roll.changes)][-2:]

    @property
    def latest(self) -> Membership:
        """The last committed voters: those who vote now."""
        return self._members[-1]

    @property
    def latest_index(self) -> Index:
        """Where they stand in the log; 0 if they are the first."""
        return self.roll.changes[-1].entry.index if self.roll.changes else 0

    def changes_after(self, index: Index) -> list[CertifiedConfigChange]:
        """Return what takes a node from the voters that it knows to the latest."""
        return [change for change in self.roll.changes if change.entry.index > index]

    def changes_since(self, key: Hash) -> list[CertifiedConfigChange]:
        """Return the same for a node that knows the voters of this key; nothing if there never were such."""
        keys = [self.roll.first.key, *(membership_of(change.entry).key for change in self.roll.changes)]
        return list(self.roll.changes[len(keys) - 1 - keys[::-1].index(key) :]) if key in keys else []

    def find(self, key: Hash) -> Membership | None:
        """Return the voters that a claim names, if their signatures count; else None.

        The last two committed memberships count: a node may sign before it knows that the newer one is committed.
        """
        # A node of version 0.1 may have been away while members changed, and nothing proves those changes.
        is_old = not self.latest.guarded and not self.roll.changes
        return next((each for each in reversed(self._members) if each.key == key), self.latest if is_old else None)

    def excludes(self, key: Hash) -> bool:
        """Say whether this new node was told of other voters, and can't judge what those of this key sign."""
        return bool(self._others) and all(each.key != key for each in (self.latest, *self._others))

    def check(self, proof: QuorumCertificate, latest: Membership | None = None) -> QuorumCertificate | None:
        """Return what is valid of a proof; None if this node can't tell that a quorum has signed.

        ``latest``: see ``Membership.quorum_for``.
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
        """Take others for the first voters."""
        self.roll, self._members, self._others = VoterHistory(first), [first], ()

    def add(self, change: CertifiedConfigChange) -> None:
        """Take in a change that this node knows to be committed."""
        self.roll, self._others = VoterHistory(self.roll.first, (*self.roll.changes, change)), ()
        self._members = [self.latest, membership_of(change.entry)]

    def learn(self, change: CertifiedConfigChange) -> None:
        """Take in a change that somebody shows. Raises RemoteError if no correct quorum can have committed it."""
        if change.entry.kind != "members":
            raise RemoteError("a change of the members whose entry is of another kind")
        new = membership_of(change.entry)
        if change.entry.index <= self.latest_index or self.check(change.proof, new) is None:
            return
        claim, at = change.proof.claim, following(change.before, change.entry)
        is_whole = claim.mark.index == at.index + len(change.then) and claim.mark.chain == along(at.chain, change.then)
        if claim.kind != "sure" or not is_whole:
            raise RemoteError("a change of the members that is not what was signed")
        if self.latest.may_become(new):
            self.add(change)
        elif claim.members == self.latest.key:
            raise RemoteError("a change of the members that is more than one step away")
        elif all(each.key != claim.members for each in self._members):
            self.add(change)  # this node missed changes of version 0.1, which have no certificates (see ``find``)


# What members sign about a leader's log, until it proves something.


class VoteCollector:
    """The signatures of one term, and the place in the log for which all are to sign.

    Attributes:
        wanted: that place. Under load each follower's messages end elsewhere, so without it their signatures would
            seldom add up.
        proofs: the latest of each kind of claim.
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
        """The mark of the place for which signatures are collected."""
        mark = self._log.mark_at(self.wanted)
        assert mark is not None  # noqa: S101 - it is not committed yet, or was just now
        return mark

    def want_more(self) -> bool:
        """Have all sign for the end of the log, once they have for the last place; say whether that is another one."""
        held = self.proofs.get("held")
        waits = self.wanted > (0 if held is None else held.claim.mark.index)
        if waits or self.wanted == self._log.last_index:
            return False
        self.wanted = self._log.last_index
        return True

    def take(self, name: NodeName, claim: Vote, signature: Signature) -> QuorumCertificate | None:
        """Take in what a member signs; return the proof if that is news, and enough have signed.

        Only entries of this term are counted (figure 8). Raises RemoteError if the signature is not the member's.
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
        """Keep a proof, and drop the signatures that it makes needless."""
        kind, upto = proof.claim.kind, proof.claim.mark.index
        self.proofs[kind] = proof
        self._signatures = {
            claim: found for claim, found in self._signatures.items() if claim.kind != kind or claim.mark.index > upto
        }
