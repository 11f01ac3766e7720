"""Cluster membership. It changes one node at a time, and new nodes join as learners (Raft thesis, 4.1 and 4.2.1).

A change takes effect once the previous voters have committed it. No node signs a second change, or anything after it,
until it knows that the first is committed. So any two quorums that could certify conflicting entries share a correct
node.
"""

import functools
import hashlib
import zlib

import msgspec
from msgspec import field

from appliance.cluster.raft.messages import MAX_ENTRY_BYTES, Entry, Hash, Record
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName
from appliance.common.quorum import max_byzantine, quorum
from appliance.protocol.members import Address, Anchor, MemberRecord, hash_fields

_ZLIB_MAGIC = b"\x78"
"""The first byte of a zlib stream (RFC 1950), and of no msgpack membership. Release 0.1 compressed large ones."""
_MAX_DECOMPRESSED_BYTES = 64 * 1024


class Membership(Record, frozen=True, dict=True):
    """The members of the cluster, each with its address or, from protocol 2 on, its record.

    Either all members have a trust anchor, or a shared CA certifies them all.

    Attributes:
        voters: vote in elections, and sign entries.
        learners: receive the log, but count towards no quorum until they have caught up and are promoted.
        guarded: whether BFT mode is enabled, in which the cluster tolerates Byzantine nodes and needs larger quorums.
            Release 0.1 had no such mode.
    """

    voters: dict[NodeName, Address | MemberRecord]
    learners: dict[NodeName, Address | MemberRecord] = field(default_factory=dict)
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
        num_voters = len(self.voters)
        max_faulty = max_byzantine(num_voters) if latest.guarded else 0
        return quorum(num_voters, max_faulty)

    @functools.cached_property
    def key(self) -> Hash:
        """A hash of the voters' names, the BFT flag, and the records of voters with anchors.

        Every vote names this hash, and so the public keys that verify the vote. A change of the hash is a voter change.
        """
        names_and_mode = _encoder.encode((sorted(self.voters), self.guarded))
        key = hashlib.sha256(names_and_mode).digest()
        for name, record in sorted(self.anchored_records.items()):
            if name in self.voters:
                shared_ca_flag = bytes([record.accepts_shared_ca])
                key = hash_fields((key, record.digest, shared_ca_flag))
        return key

    @functools.cached_property
    def entries(self) -> dict[NodeName, Address | MemberRecord]:
        """The address or record of each voter and learner."""
        return {**self.learners, **self.voters}

    @functools.cached_property
    def anchored_records(self) -> dict[NodeName, MemberRecord]:
        """The records of the members that have a trust anchor."""
        return {name: entry for name, entry in self.entries.items() if isinstance(entry, MemberRecord) and entry.anchor}

    @property
    def is_anchored(self) -> bool:
        """Whether each member has its own trust anchor."""
        return bool(self.anchored_records)

    def anchor(self, node: NodeName) -> Anchor | None:
        """Return a member's trust anchor; None with a shared CA, and for a node that is not a member."""
        if node not in self.anchored_records:
            return None
        return self.anchored_records[node].anchor

    def consensus_key(self, node: NodeName) -> bytes:
        """Return the key that verifies a member's votes; empty if its certificates from the shared CA do."""
        if node not in self.anchored_records:
            return b""
        return self.anchored_records[node].consensus_key

    @property
    def names(self) -> frozenset[NodeName]:
        """All voters and learners."""
        return frozenset(self.voters) | frozenset(self.learners)

    def address(self, node: NodeName) -> Address:
        """Return a node's address. Raises KeyError if it is not a member."""
        entry = self.entries[node]
        return entry.address if isinstance(entry, MemberRecord) else entry

    def with_record(self, node: NodeName, record: MemberRecord) -> "Membership":
        """Return a copy in which a node has this record. A node that is not a member becomes a learner."""
        if node in self.voters:
            return Membership(voters={**self.voters, node: record}, learners=self.learners, guarded=self.guarded)
        return Membership(voters=self.voters, learners={**self.learners, node: record}, guarded=self.guarded)

    def with_demoted(self, voter: NodeName) -> "Membership":
        """Return a copy in which this voter is a learner."""
        voters = {node: entry for node, entry in self.voters.items() if node != voter}
        learners = {**self.learners, voter: self.voters[voter]}
        return Membership(voters=voters, learners=learners, guarded=self.guarded)

    def with_learner(self, node: NodeName, address: Address) -> "Membership":
        """Return a copy with one more learner.

        Raises OperatorError if the node is a member already, or if the result does not fit in a log entry.
        """
        if node in self.names:
            raise OperatorError(f"{node} is already a member of the cluster")
        learners = {**self.learners, node: address}
        return check_size(Membership(voters=self.voters, learners=learners, guarded=self.guarded))

    def with_promoted(self, learner: NodeName) -> "Membership":
        """Return a copy in which this learner is a voter."""
        learners = {node: address for node, address in self.learners.items() if node != learner}
        voters = {**self.voters, learner: self.learners[learner]}
        return Membership(voters=voters, learners=learners, guarded=self.guarded)

    def without(self, node: NodeName) -> "Membership":
        """Return a copy without a node. Raises OperatorError if it is not a member, or is the last voter."""
        if node not in self.names:
            raise OperatorError(f"{node} is not a member of the cluster")
        if set(self.voters) == {node}:
            raise OperatorError(f"{node} is the last voter; a cluster needs at least one")

        voters = {name: entry for name, entry in self.voters.items() if name != node}
        learners = {name: entry for name, entry in self.learners.items() if name != node}
        return Membership(voters=voters, learners=learners, guarded=self.guarded)

    def with_bft(self) -> "Membership":
        """Return a copy in BFT mode. Raises OperatorError if that is already enabled."""
        if self.guarded:
            raise OperatorError("Byzantine fault tolerance is already enabled, as far as the cluster's size allows")
        return Membership(voters=self.voters, learners=self.learners, guarded=True)

    def can_transition_to(self, other: "Membership") -> bool:
        """Return whether ``other`` is at most one change away (Raft thesis, 4.1), and keeps BFT mode and anchors.

        New records count as one change, however many: the voters are the same nodes, so the quorums still intersect.
        """
        if self.guarded and not other.guarded:
            return False
        if self.is_anchored and not other.is_anchored:
            return False

        added_or_removed = self.voters.keys() ^ other.voters.keys()
        changes = len(added_or_removed)
        if other.guarded and not self.guarded:
            changes += 1

        staying = self.voters.keys() & other.voters.keys()
        has_new_records = any(self.anchored_records.get(name) != other.anchored_records.get(name) for name in staying)
        if has_new_records:
            changes += 1
        return changes <= 1

    def can_migrate_to(self, other: "Membership") -> bool:
        """Return whether ``other`` gives these members their own anchors, and still lets the shared CA connect them."""
        records = other.anchored_records
        are_same_voters = self.voters.keys() == other.voters.keys() == records.keys() and not self.learners
        is_first_step = not self.is_anchored and all(record.accepts_shared_ca for record in records.values())
        both_in_bft_mode = self.guarded and other.guarded
        return are_same_voters and is_first_step and both_in_bft_mode


_encoder = msgspec.msgpack.Encoder(order="deterministic")
_decoder = msgspec.msgpack.Decoder(Membership)


def bootstrap_alternatives(configured: Membership, node: NodeName, address: Address) -> list[Membership]:
    """Return the voter sets that a running cluster may have, given a joining node's configuration.

    They are with and without the joining node, and with and without BFT mode. The node adopts the one that matches the
    first valid quorum certificate that it receives.
    """
    others = {name: peer_address for name, peer_address in configured.voters.items() if name != node}
    voter_sets = [{**others, node: address}]
    if others:
        voter_sets.append(others)

    alternatives = []
    for voters in voter_sets:
        alternatives.append(Membership(voters=voters, learners={}, guarded=True))
        alternatives.append(Membership(voters=voters, learners={}, guarded=False))
    return alternatives


def encode_membership(membership: Membership) -> bytes:
    """Return the data of an entry of kind ``members``."""
    return _encoder.encode(membership)


def check_size(membership: Membership) -> Membership:
    """Return the membership if it fits in an entry and every node can decode it. Raises OperatorError otherwise."""
    data = encode_membership(membership)
    size = len(data)
    if size > MAX_ENTRY_BYTES:
        raise OperatorError(
            f"the names and addresses of {len(membership.names)} members need {size} bytes, and the limit is "
            f"{MAX_ENTRY_BYTES}: the cluster is full"
        )

    try:
        return decode_membership(Entry(index=1, term=1, kind="members", data=data))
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
    """Return the membership if its voters, learners and trust anchors are consistent. Raises RemoteError otherwise."""
    in_both_roles = membership.voters.keys() & membership.learners.keys()
    if not membership.voters or in_both_roles:
        raise RemoteError("a membership without a voter, or with a node that is both voter and learner")

    if membership.is_anchored:
        without_anchor = membership.names - membership.anchored_records.keys()
        if without_anchor or not membership.guarded:
            raise RemoteError("a membership with trust anchors for some members only, or without BFT mode")
    return membership
