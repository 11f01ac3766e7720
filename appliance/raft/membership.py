"""Who belongs to the cluster, and how that changes: one node at a time (thesis, 4.1), each first as a learner (4.2.1).

A change counts once it is committed, and the voters before it commit it. Nobody signs for an entry past a second change
before the first one is known to be committed. So all quorums that can be told different things share an honest node.
"""

import hashlib
import zlib
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta, field

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName
from appliance.common.quorum import liars_borne, quorum
from appliance.raft.messages import ENTRY_LIMIT, Entry, Hash, Record

Place = Annotated[str, Meta(max_length=300)]
"""Where a node is reached, in words that only the shells read."""


_ZLIB = b"\x78"
"""Version 0.1 compressed a long membership. Its bytes begin with this (RFC 1950); msgpack's never do."""
_UNPACKED_LIMIT = 64 * 1024


class Membership(Record, frozen=True):
    """The nodes of the cluster.

    Attributes:
        voters: elect, and sign for entries.
        learners: are sent everything, and count for nothing until they have caught up.
        guarded: the cluster bears members that lie, and needs larger quorums for that. Version 0.1 did not.
    """

    voters: dict[NodeName, Place]
    learners: dict[NodeName, Place] = field(default_factory=dict)
    guarded: bool = False

    @property
    def liars(self) -> int:
        """How many voters may do whatever their keys allow."""
        return liars_borne(len(self.voters)) if self.guarded else 0

    @property
    def quorum(self) -> int:
        """How many voters must agree."""
        return quorum(len(self.voters), self.liars)

    def quorum_for(self, latest: "Membership") -> int:
        """Return how many of these must agree on an entry; ``latest``: the members by the log up to there.

        The entry that makes a cluster guarded, and all after it, need a quorum against liars, whoever counts it.
        """
        return quorum(len(self.voters), liars_borne(len(self.voters)) if latest.guarded else 0)

    @property
    def key(self) -> Hash:
        """Names who votes, and how many must agree; wherever each of them is reached."""
        return hashlib.sha256(_encoder.encode((sorted(self.voters), self.guarded))).digest()

    @property
    def names(self) -> frozenset[NodeName]:
        """All nodes."""
        return frozenset(self.voters) | frozenset(self.learners)

    def place(self, node: NodeName) -> Place:
        """Return where a node is reached. Raises KeyError if it is not a member."""
        return self.voters[node] if node in self.voters else self.learners[node]

    def with_learner(self, node: NodeName, place: Place) -> "Membership":
        """Return the membership with one more node. Raises OperatorError if that can't be."""
        if node in self.names:
            raise OperatorError(f"{node} is a member of the cluster already")
        return check_size(Membership(self.voters, {**self.learners, node: place}, self.guarded))

    def promoted(self, learner: NodeName) -> "Membership":
        """Return the membership in which this learner votes."""
        learners = {node: place for node, place in self.learners.items() if node != learner}
        return Membership({**self.voters, learner: self.learners[learner]}, learners, self.guarded)

    def without(self, node: NodeName) -> "Membership":
        """Return the membership without a node. Raises OperatorError if that can't be."""
        if node not in self.names:
            raise OperatorError(f"{node} is not a member of the cluster")
        if set(self.voters) == {node}:
            raise OperatorError(f"{node} is the last node that votes; a cluster can't be without one")
        voters, learners = (
            {name: place for name, place in nodes.items() if name != node} for nodes in (self.voters, self.learners)
        )
        return Membership(voters, learners, self.guarded)

    def against_liars(self) -> "Membership":
        """Return the guarded membership. Raises OperatorError if this is one."""
        if self.guarded:
            raise OperatorError("the cluster bears members that lie already, as many as its size allows")
        return Membership(self.voters, self.learners, True)

    def may_become(self, other: "Membership") -> bool:
        """Say whether the voters of another membership are one change away at most (thesis, 4.1), and no weaker."""
        changes = len(self.voters.keys() ^ other.voters.keys()) + (self.guarded != other.guarded)
        return changes <= 1 and other.guarded >= self.guarded


_encoder = msgspec.msgpack.Encoder(order="deterministic")
_decoder = msgspec.msgpack.Decoder(Membership)


def of(names: Iterable[NodeName], *, guarded: bool = True) -> Membership:
    """Return a membership of voters whose places are their names."""
    return Membership({name: name for name in sorted(names)}, {}, guarded)


def alternatives(first: Membership, node: NodeName, place: Place) -> list[Membership]:
    """Return who may vote in a running cluster, if a new node was told of these: with the new node, or without it.

    The first proof that the node sees says which of these vote, and whether the cluster is guarded.
    """
    others = {name: each for name, each in first.voters.items() if name != node}
    known = [{**others, node: place}, others]
    return [Membership(voters, {}, guarded) for voters in known if voters for guarded in (True, False)]


def encode_membership(membership: Membership) -> bytes:
    """Return the bytes of an entry of kind ``members``."""
    return _encoder.encode(membership)


def check_size(membership: Membership) -> Membership:
    """Return a membership that an entry can carry and every node can read. Raises OperatorError on any other."""
    size = len(encode_membership(membership))
    if size > ENTRY_LIMIT:
        raise OperatorError(
            f"the names and addresses of {len(membership.names)} members would take {size} bytes, and {ENTRY_LIMIT} "
            "are allowed: the cluster is full"
        )
    try:
        return membership_of(Entry(1, 1, "members", encode_membership(membership)))
    except RemoteError:
        raise OperatorError(
            "a member's name is a DNS name in small letters with at most 63 characters, and its address has at most 300"
        ) from None


def membership_of(entry: Entry) -> Membership:
    """Read an entry of kind ``members``. Raises RemoteError if it holds none: no correct leader made it."""
    try:
        membership = _decoder.decode(_unpacked(entry.data))
    except (zlib.error, msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("an entry of kind members that holds none") from None
    return check_membership(membership)


def _unpacked(data: bytes) -> bytes:
    if not data.startswith(_ZLIB):
        return data
    opener = zlib.decompressobj()
    content = opener.decompress(data, _UNPACKED_LIMIT)
    if not opener.eof or opener.unused_data:
        raise zlib.error("it does not end where the entry does, or is longer than any can be")
    return content


def check_membership(membership: Membership) -> Membership:
    """Return a membership that can be. Raises RemoteError on any other."""
    if not membership.voters or membership.voters.keys() & membership.learners.keys():
        raise RemoteError("a membership without a voter, or with a node in both parts")
    return membership
