"""Whose signatures count."""

from collections.abc import Iterable

from appliance.raft.chain import along, following
from appliance.raft.durable import VoterHistory
from appliance.raft.membership import Membership, membership_of
from appliance.raft.messages import CertifiedConfigChange, Hash, Index, QuorumCertificate
from appliance.raft.proof import SigningKeys, checked
from appliance.words.errors import RemoteError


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
