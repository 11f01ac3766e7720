"""The in-memory log. It tracks which entries are committed, and which are still to be persisted or applied."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from appliance.cluster.raft.hash_chain import hash_entry, is_unchained, next_point
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.cluster.raft.messages import CertifiedConfigChange, Entry, EntryId, Index, LogPoint, QuorumCertificate
from appliance.cluster.raft.snapshot import Compaction, LeaderTurns, PersistedLog, Snapshot
from appliance.common.ids import Term


class _IndexedMembership(NamedTuple):
    """A membership, and the log index from which it applies."""

    from_index: Index
    membership: Membership


class Log:
    """The contiguous entries after ``compacted_index``. The entries up to ``commit`` are final.

    Args:
        persisted: the log loaded from disk, after ``PersistedLog.reconciled``.
        commit: a known commit index.
        bootstrap: the membership that applies until a snapshot or an entry contains one.

    Attributes:
        snapshot: the latest snapshot, if any. It covers at least the entries up to ``compacted_index``.
        turns: how often each node has led, according to the committed entries.

    Raises ValueError on entries that are out of sequence, and on an attempt to truncate committed entries.
    """

    def __init__(self, persisted: PersistedLog, commit: Index, bootstrap: Membership) -> None:
        self.snapshot = persisted.snapshot
        self._entries: list[Entry] = []
        self._points = [persisted.start]
        """The point of the last compacted entry, followed by the point of each entry."""
        self._truncate_from: Index | None = None
        self._has_pending_compaction = False
        self._unapplied: list[Entry] = []
        self._pending_snapshot: Snapshot | None = None

        self._reset_to(persisted.snapshot, bootstrap)
        self.append(persisted.entries)
        self._stable_index = self.last_index
        if commit > self.last_index:
            raise ValueError(f"entry {commit} is committed, but the log ends at {self.last_index}")
        self.commit_to(commit)

    def _reset_to(self, snapshot: Snapshot | None, bootstrap: Membership) -> None:
        """Reset the commit index, membership and leader counts to a snapshot's; without one, to an empty log's."""
        self._pending_snapshot = snapshot
        self._unapplied = []
        if snapshot is None:
            self.turns = LeaderTurns()
            self.commit: Index = 0
            membership = bootstrap
        else:
            self.turns = snapshot.leader_turns()
            self.commit = snapshot.index
            membership = snapshot.membership
        self._memberships = [_IndexedMembership(from_index=self.commit, membership=membership)]

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def compacted_index(self) -> Index:
        """The index of the last entry discarded by compaction; 0 if there is none."""
        return self._points[0].index

    @property
    def last_point(self) -> LogPoint:
        return self._points[-1]

    @property
    def last_index(self) -> Index:
        return self._points[-1].index

    @property
    def last_term(self) -> Term:
        return self._points[-1].term

    def point_at(self, index: Index) -> LogPoint | None:
        """Return the point at an index; None after the last entry, and before ``compacted_index``."""
        compacted_index = self.compacted_index
        if compacted_index <= index <= self.last_index:
            return self._points[index - compacted_index]
        return None

    def term_at(self, index: Index) -> Term | None:
        """Return the term at an index; None after the last entry, and before ``compacted_index``."""
        point = self.point_at(index)
        return None if point is None else point.term

    @property
    def has_legacy_entries(self) -> bool:
        """Whether the log has entries of release 0.1, which signatures don't cover; see ``hash_chain``."""
        return len(self._points) > 1 and is_unchained(self._points[1])

    def matches(self, point: LogPoint) -> bool:
        """Return whether the log passes through a point. Compacted entries are committed, so they count as a match."""
        return point.index < self.compacted_index or self.point_at(point.index) == point

    def entries(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the existing entries from ``first`` to ``last``, inclusive. ``first`` must not be compacted."""
        first_stored = self.compacted_index + 1
        start = first - first_stored
        stop = last - first_stored + 1
        return self._entries[start:stop]

    def _contains(self, entry: Entry) -> bool:
        """Return whether the log has exactly this entry at its index, which must not be compacted."""
        return entry in self.entries(entry.index, entry.index)

    def chained_entries(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last`` that the hash chain covers: all but those of release 0.1."""
        chained = []
        for entry in self.entries(first, last):
            point = self._points[entry.index - self.compacted_index]
            if not is_unchained(point):
                chained.append(entry)
        return chained

    def find_conflict_by_term(self, entry_id: EntryId) -> Index:
        """Return the last index at or before the given one whose term is at most the given term.

        Terms never decrease along a log. Compacted entries are committed, so they match in every electable log.
        """
        term, index = entry_id
        entries_up_to_term = bisect_right(self._entries, term, key=lambda entry: entry.term)
        return min(index, self.compacted_index + entries_up_to_term)

    def is_up_to_date(self, entry_id: EntryId) -> bool:
        """Return whether a log with this last entry is at least as up to date as this one (Raft paper, 5.4.1)."""
        return entry_id >= self.last_point.entry_id

    @property
    def membership(self) -> Membership:
        """The latest membership in the log, committed or not."""
        return self._memberships[-1].membership

    @property
    def committed_membership(self) -> Membership:
        """The latest committed membership."""
        return self.membership_at(self.commit)

    def membership_at(self, index: Index) -> Membership:
        """Return the latest membership at or before an index, or the oldest known membership if all are later."""
        for from_index, membership in reversed(self._memberships):
            if from_index <= index:
                return membership
        return self._memberships[0].membership

    @property
    def membership_index(self) -> Index:
        """The index of the latest membership; 0 for the bootstrap membership."""
        return self._memberships[-1].from_index

    def is_bootstrap_at(self, index: Index) -> bool:
        """Return whether the bootstrap membership still applies at an index."""
        return not any(0 < change.from_index <= index for change in self._memberships)

    @property
    def applied(self) -> Index:
        """The index up to which ``drain_committed`` has returned entries."""
        return self.commit - len(self._unapplied)

    @property
    def has_pending_snapshot(self) -> bool:
        """Whether ``drain_committed`` has yet to return a snapshot."""
        return self._pending_snapshot is not None

    def voter_change_indexes(self, after: Index, through: Index) -> list[Index]:
        """Return the indexes in ``(after, through]`` at which the voters change."""
        indexes = []
        for old, new in pairwise(self._memberships):
            if after < new.from_index <= through and new.membership.key != old.membership.key:
                indexes.append(new.from_index)
        return indexes

    def certify_change(self, index: Index, qc: QuorumCertificate) -> CertifiedConfigChange:
        """Return a ``CertifiedConfigChange`` for the voter change at an index, which ``qc`` has just committed."""
        before = self.point_at(index - 1)
        assert before is not None  # noqa: S101 - only committed entries are compacted
        entry, *later = self.entries(index, qc.vote.point.index)
        later_hashes = tuple(map(hash_entry, later))
        return CertifiedConfigChange(before=before, entry=entry, later_hashes=later_hashes, commit_qc=qc)

    # --- updates ------------------------------------------------------------------------------------------------------

    def append(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.index != self.last_index + 1 or entry.term < self.last_term:
                raise ValueError(f"entry {entry.index} of term {entry.term} does not follow {self.last_index}")
            self._entries.append(entry)
            self._points.append(next_point(self.last_point, entry))
            # The snapshot's membership already includes the entries that it covers.
            if entry.kind == "members" and entry.index > self.membership_index:
                membership = decode_membership(entry)
                self._memberships.append(_IndexedMembership(from_index=entry.index, membership=membership))

    def maybe_append(self, previous: Index, entries: Sequence[Entry], term: Term) -> Index | None:
        """Append entries from the leader of ``term`` after ``previous``, an index at which the logs match.

        Returns the new match index. Only a conflicting entry is replaced, with all that follow it, so a stale, shorter
        message removes nothing (Raft paper, figure 2, AppendEntries receiver, rule 3). Returns None, and changes
        nothing, if that would replace a committed entry or one of this term (leader append-only; Raft paper, figure 3).
        """
        for position, entry in enumerate(entries):
            if entry.index <= self.compacted_index or self._contains(entry):
                continue

            replaces_same_term = entry.index <= self.last_index and self.last_term == term
            if entry.index <= self.commit or replaces_same_term:
                return None
            previous_term = self.term_at(entry.index - 1) or 0
            if entry.term < previous_term:
                return None

            self.truncate(entry.index)
            self.append(entries[position:])
            break
        return previous + len(entries)

    def restore_prepared(self, point: LogPoint, entries: Sequence[Entry]) -> None:
        """Restore the entries that lead to a prepared point, if they were overwritten."""
        if self.matches(point):
            return
        if entries and entries[0].index > self.last_index + 1:
            return  # they would leave a gap

        for position, entry in enumerate(entries):
            if entry.index > self.commit and not self._contains(entry):
                self.truncate(entry.index)
                self.append(entries[position:])
                return

    def truncate(self, index: Index) -> None:
        """Remove the entries from ``index`` on, if there are any."""
        if index <= self.commit:
            raise ValueError(f"entry {index} is committed (up to {self.commit}) and can't be truncated")
        if index > self.last_index:
            return

        offset = index - self.compacted_index
        del self._entries[offset - 1 :]
        del self._points[offset:]
        while self.membership_index >= index:
            self._memberships.pop()

        if index <= self._stable_index:
            self._stable_index = index - 1
            if self._truncate_from is None or index < self._truncate_from:
                self._truncate_from = index

    def commit_to(self, commit: Index) -> None:
        """Advance the commit index. It never decreases."""
        if commit <= self.commit:
            return

        committed = self.entries(self.commit + 1, commit)
        for entry in committed:
            self.turns.apply(entry)
        self._unapplied += committed
        self.commit = commit

    def is_checkpoint(self, index: Index, interval: int) -> bool:
        """Return whether all nodes take a snapshot at this index, so that their snapshots can be compared."""
        enables_bft = self.membership_at(index).guarded and not self.membership_at(index - 1).guarded
        return index % interval == 0 or enables_bft

    def compact(self, index: Index, state: bytes, keep: int) -> None:
        """Create a snapshot at an index, and discard the entries up to it except the last ``keep``.

        Raises ValueError if the index is not applied yet, or if an earlier snapshot covers it.
        """
        covered = 0 if self.snapshot is None else self.snapshot.index
        point = self.point_at(index)
        is_newly_applied = self._pending_snapshot is None and covered < index <= self.applied
        if point is None or not is_newly_applied:
            raise ValueError("a snapshot must cover new entries that are committed and applied")

        turns = LeaderTurns() if self.snapshot is None else self.snapshot.leader_turns()
        for entry in self.entries(covered + 1, index):
            turns.apply(entry)
        self.snapshot = Snapshot(
            index=point.index,
            term=point.term,
            membership=self.membership_at(index),
            turns=turns.counts,
            last_leader=turns.last_leader,
            done={},  # unused, but part of the stored format
            state=state,
            chain=point.chain,
        )

        dropped = max(0, index - keep - self.compacted_index)
        del self._entries[:dropped]
        del self._points[:dropped]
        self._has_pending_compaction = True

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the log with a snapshot. Keep later entries if the log matches it (Raft paper, figure 13)."""
        if snapshot.index <= self.commit:
            return

        later: Sequence[Entry] = ()
        if self.point_at(snapshot.index) == snapshot.point:
            later = self.entries(snapshot.index + 1, self.last_index)

        self.snapshot = snapshot
        self._entries = []
        self._points = [snapshot.point]
        self._has_pending_compaction = True
        self._reset_to(snapshot, snapshot.membership)
        self.append(later)

    # --- output for ``Ready`` -----------------------------------------------------------------------------------------

    def drain_unstable(self) -> tuple[Compaction | None, Index | None, tuple[Entry, ...]]:
        """Return the changes to persist, as the ``compaction``, ``truncate_from`` and ``entries`` of a ``Ready``."""
        truncate_from = self._truncate_from
        self._truncate_from = None
        stable_index = self._stable_index
        self._stable_index = self.last_index
        if not self._has_pending_compaction:
            unstable = self._entries[stable_index - self.compacted_index :]
            return None, truncate_from, tuple(unstable)

        self._has_pending_compaction = False
        assert self.snapshot is not None  # noqa: S101 - a compaction always has a snapshot
        compaction = Compaction(snapshot=self.snapshot, start=self._points[0], entries=tuple(self._entries))
        return compaction, None, ()

    def drain_committed(self) -> tuple[Snapshot | None, tuple[Entry, ...]]:
        """Return a snapshot to restore, if any, and the committed entries to apply after it. Each is returned once."""
        snapshot = self._pending_snapshot
        self._pending_snapshot = None
        committed = tuple(self._unapplied)
        self._unapplied = []
        return snapshot, committed
