"""Snapshots and log compaction (Raft paper, 7; Raft thesis, 5). A snapshot holds application and consensus state."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec
from msgspec import Meta

from appliance.cluster.raft.hash_chain import GENESIS, unchained_point
from appliance.cluster.raft.membership import Membership, check_membership
from appliance.cluster.raft.messages import LEGACY_TERM_START, TERM_START, Entry, Hash, Index, LogPoint, Record
from appliance.common.ids import NodeName
from appliance.protocol.base import decode_with


class LeaderTurns:
    """Counts how often each node has led, so that leadership can rotate.

    It is derived from the committed entries, so it is the same on every node, and is part of every snapshot.

    Attributes:
        counts: the number of terms that each node has led. The first entry of each term names its leader.
        last_leader: the leader of the latest term with a committed entry; None before the first.
    """

    def __init__(self, counts: Mapping[NodeName, int] | None = None, last_leader: NodeName | None = None) -> None:
        self.counts = dict(counts or {})
        self.last_leader = last_leader

    def apply(self, entry: Entry) -> None:
        """Process the next committed entry."""
        if entry.kind in {TERM_START, LEGACY_TERM_START}:
            self.last_leader = entry.data.decode("utf-8", errors="replace")
            self.counts[self.last_leader] = self.counts.get(self.last_leader, 0) + 1

    def terms_led(self, node: NodeName) -> int:
        """Return how often a node has led."""
        return self.counts.get(node, 0)

    def rotation_key(self, node: NodeName) -> tuple[int, NodeName]:
        """Return a sort key that puts the node that has led least often first. Ties are broken by name."""
        return self.terms_led(node), node


MAX_STATE_BYTES = 32 * 2**20
"""The maximum size of the application's state in a snapshot."""


class Snapshot(Record, frozen=True):
    """The state after applying all entries up to ``index``.

    Attributes:
        term: the term of the entry at ``index``.
        membership: the membership at ``index``.
        turns: the number of terms that each node has led.
        last_leader: the leader of the latest term that the snapshot covers.
        done: unused; kept for compatibility with the format of release 0.1.
        state: the application's serialized state.
        chain: the chain hash at ``index``; empty in a snapshot of release 0.1.
    """

    index: Annotated[int, Meta(ge=1, lt=2**62)]
    term: Annotated[int, Meta(ge=1, lt=2**62)]
    membership: Membership
    turns: dict[NodeName, Index]
    last_leader: NodeName | None
    done: dict[str, tuple[Index, Index]]
    state: Annotated[bytes, Meta(max_length=MAX_STATE_BYTES)]
    chain: Hash = b""

    @property
    def point(self) -> LogPoint:
        """The point of the last included entry."""
        if not self.chain:
            return unchained_point((self.term, self.index))
        return LogPoint(term=self.term, index=self.index, chain=self.chain)

    def leader_turns(self) -> LeaderTurns:
        """Return a new ``LeaderTurns`` that continues from this snapshot."""
        return LeaderTurns(self.turns, self.last_leader)


@dataclass(frozen=True, slots=True)
class Compaction:
    """A rewrite of the persisted log: a snapshot, and all entries after ``start``.

    Attributes:
        start: the point of the last discarded entry, at or before the snapshot's.
    """

    snapshot: Snapshot
    start: LogPoint
    entries: tuple[Entry, ...]


@dataclass(frozen=True, slots=True)
class PersistedLog:
    """A log as stored on disk: the entries after ``start``, and a snapshot that reaches at least to ``start``."""

    entries: Sequence[Entry] = ()
    start: LogPoint = GENESIS
    snapshot: Snapshot | None = None

    def reconciled(self) -> "PersistedLog":
        """Return the log to use after a crash, which may have left an old log with a newer snapshot.

        A snapshot is persisted before the compacted log (``Ready``). A log that contains the snapshot's last entry is
        kept. Any other is discarded entirely (Raft paper, figure 13).
        """
        snapshot = self.snapshot
        if snapshot is None or snapshot.point == self.start:
            return self

        offset = snapshot.index - self.start.index - 1
        contains_snapshot_end = 0 <= offset < len(self.entries) and self.entries[offset].term == snapshot.term
        if contains_snapshot_end:
            return self
        return PersistedLog(entries=(), start=snapshot.point, snapshot=snapshot)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Snapshot)


def encode_snapshot(snapshot: Snapshot) -> bytes:
    return _encoder.encode(snapshot)


def hash_snapshot(snapshot: Snapshot) -> Hash:
    """Return a hash by which nodes compare their snapshots."""
    return hashlib.sha256(encode_snapshot(snapshot)).digest()


def decode_snapshot(content: bytes | bytearray) -> Snapshot:
    """Decode a snapshot. Raises RemoteError, with a fixed text, if it is malformed."""
    snapshot = decode_with(_decoder, content, "a malformed consensus snapshot")
    check_membership(snapshot.membership)
    return snapshot
