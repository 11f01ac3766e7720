"""Cluster membership. It changes one node at a time, and new nodes join as learners (Raft thesis, 4.1 and 4.2.1).

A change takes effect once the previous voters have committed it. No node signs a second change, or anything after it,
until it knows that the first is committed. So any two quorums that could certify conflicting entries share a correct
node.
"""

import hashlib
import zlib
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta, field

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName
from appliance.common.quorum import max_byzantine, quorum
from appliance.raft.messages import MAX_ENTRY_BYTES, Entry, Hash, Record

Address = Annotated[str, Meta(max_length=300)]
"""A node's network address. It is opaque to this package."""


_ZLIB_MAGIC = b"\x78"
"""The first byte of a zlib stream (RFC 1950), and of no msgpack membership. Release 0.1 compressed large ones."""
_MAX_DECOMPRESSED_BYTES = 64 * 1024


class Membership(Record, frozen=True):
    """The members of the cluster, with their addresses.

    Attributes:
        voters: vote in elections, and sign entries.
        learners: receive the log, but count towards no quorum until they have caught up and are promoted.
        guarded: whether BFT mode is enabled, in which the cluster tolerates Byzantine nodes and needs larger quorums.
            Release 0.1 had no such mode.
    """

    voters: dict[NodeName, Address]
    learners: dict[NodeName, Address] = field(default_factory=dict)
    guarded: bool = False

    @property
    def max_faulty(self) -> int:
        """The number of Byzantine voters tolerated, f."""
        return max_byzantine(len(self.voters)) if self.guarded else 0

    @property
    def quorum(self) -> int:
        """The number of voters in a quorum."""
        return quorum(len(self.voters), self.max_faulty)

    def quorum_for(self, latest: "Membership") -> int:
        """Return how many of these voters must sign an entry. ``latest`` is the log's membership at that entry.

        The entry that enables BFT mode and all later ones need a BFT quorum, whichever voters certify them.
        """
        return quorum(len(self.voters), max_byzantine(len(self.voters)) if latest.guarded else 0)

    @property
    def key(self) -> Hash:
        """A hash of the voters' names and the BFT flag. It identifies the voter set regardless of addresses."""
        return hashlib.sha256(_encoder.encode((sorted(self.voters), self.guarded))).digest()

    @property
    def names(self) -> frozenset[NodeName]:
        """All voters and learners."""
        return frozenset(self.voters) | frozenset(self.learners)

    def address(self, node: NodeName) -> Address:
        """Return a node's address. Raises KeyError if it is not a member."""
        return self.voters[node] if node in self.voters else self.learners[node]

    def with_learner(self, node: NodeName, address: Address) -> "Membership":
        """Return a copy with one more learner.

        Raises OperatorError if the node is a member already, or if the result does not fit in a log entry.
        """
        if node in self.names:
            raise OperatorError(f"{node} is already a member of the cluster")
        return check_size(Membership(self.voters, {**self.learners, node: address}, self.guarded))

    def with_promoted(self, learner: NodeName) -> "Membership":
        """Return a copy in which this learner is a voter."""
        learners = {node: address for node, address in self.learners.items() if node != learner}
        return Membership({**self.voters, learner: self.learners[learner]}, learners, self.guarded)

    def without(self, node: NodeName) -> "Membership":
        """Return a copy without a node. Raises OperatorError if it is not a member, or is the last voter."""
        if node not in self.names:
            raise OperatorError(f"{node} is not a member of the cluster")
        if set(self.voters) == {node}:
            raise OperatorError(f"{node} is the last voter; a cluster needs at least one")
        voters, learners = (
            {name: address for name, address in nodes.items() if name != node} for nodes in (self.voters, self.learners)
        )
        return Membership(voters, learners, self.guarded)

    def with_bft(self) -> "Membership":
        """Return a copy in BFT mode. Raises OperatorError if that is already enabled."""
        if self.guarded:
            raise OperatorError("Byzantine fault tolerance is already enabled, as far as the cluster's size allows")
        return Membership(self.voters, self.learners, True)

    def can_transition_to(self, other: "Membership") -> bool:
        """Return whether ``other`` is at most one change away (Raft thesis, 4.1), and does not disable BFT mode."""
        changes = len(self.voters.keys() ^ other.voters.keys()) + (self.guarded != other.guarded)
        return changes <= 1 and other.guarded >= self.guarded


_encoder = msgspec.msgpack.Encoder(order="deterministic")
_decoder = msgspec.msgpack.Decoder(Membership)


def make_membership(names: Iterable[NodeName], *, bft_mode: bool = True) -> Membership:
    """Return a membership of voters whose addresses are their names."""
    return Membership({name: name for name in sorted(names)}, {}, bft_mode)


def bootstrap_alternatives(configured: Membership, node: NodeName, address: Address) -> list[Membership]:
    """Return the voter sets that a running cluster may have, given a joining node's configuration.

    They are with and without the joining node, and with and without BFT mode. The node adopts the one that matches the
    first valid quorum certificate that it receives.
    """
    others = {name: peer_address for name, peer_address in configured.voters.items() if name != node}
    voter_sets = [{**others, node: address}, others]
    return [Membership(voters, {}, bft_mode) for voters in voter_sets if voters for bft_mode in (True, False)]


def encode_membership(membership: Membership) -> bytes:
    """Return the data of an entry of kind ``members``."""
    return _encoder.encode(membership)


def check_size(membership: Membership) -> Membership:
    """Return the membership if it fits in an entry and every node can decode it. Raises OperatorError otherwise."""
    size = len(encode_membership(membership))
    if size > MAX_ENTRY_BYTES:
        raise OperatorError(
            f"the names and addresses of {len(membership.names)} members need {size} bytes, and the limit is "
            f"{MAX_ENTRY_BYTES}: the cluster is full"
        )
    try:
        return decode_membership(Entry(1, 1, "members", encode_membership(membership)))
    except RemoteError:
        raise OperatorError(
            "a member's name must be a lowercase DNS name of at most 63 characters, and its address at most 300"
        ) from None


def decode_membership(entry: Entry) -> Membership:
    """Decode an entry of kind ``members``. Raises RemoteError if it is malformed."""
    try:
        membership = _decoder.decode(_decompress(entry.data))
    except (zlib.error, msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("a malformed membership entry") from None
    return check_membership(membership)


def _decompress(data: bytes) -> bytes:
    if not data.startswith(_ZLIB_MAGIC):
        return data
    decompressor = zlib.decompressobj()
    content = decompressor.decompress(data, _MAX_DECOMPRESSED_BYTES)
    if not decompressor.eof or decompressor.unused_data:
        raise zlib.error("the stream is truncated, has trailing data, or exceeds the size limit")
    return content


def check_membership(membership: Membership) -> Membership:
    """Return the membership if it has a voter and no node is both voter and learner. Raises RemoteError otherwise."""
    if not membership.voters or membership.voters.keys() & membership.learners.keys():
        raise RemoteError("a membership without a voter, or with a node that is both voter and learner")
    return membership
