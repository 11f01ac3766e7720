"""The in-memory log. It tracks which entries are committed, and which are still to be persisted or applied."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from appliance.cluster.raft.hash_chain import hash_entry, is_unchained, next_point
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.cluster.raft.messages import CertifiedConfigChange, Entry, EntryId, Index, LogPoint, QuorumCertificate
from appliance.cluster.raft.snapshot import Compaction, LeaderTurns, PersistedLog, Snapshot
from appliance.common.ids import Term


class Log:
    """The contiguous entries after ``compacted_index``. Those up to ``commit`` are final.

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
        """Reset the commit index, membership and leader counts to those of a snapshot."""
        self._pending_snapshot = snapshot
        self._unapplied = []
        self.turns = LeaderTurns() if snapshot is None else snapshot.leader_turns()
        self.commit: Index = 0 if snapshot is None else snapshot.index
        self._memberships = [(self.commit, bootstrap if snapshot is None else snapshot.membership)]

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
        return self._points[index - self.compacted_index] if self.compacted_index <= index <= self.last_index else None

    def term_at(self, index: Index) -> Term | None:
        """Return the term at an index; None after the last entry, and before ``compacted_index``."""
        point = self.point_at(index)
        return None if point is None else point.term

    @property
    def has_unchained(self) -> bool:
        """Whether the log has entries of release 0.1, which signatures don't cover; see ``hash_chain``."""
        return len(self._points) > 1 and is_unchained(self._points[1])

    def matches(self, point: LogPoint) -> bool:
        """Return whether the log passes through a point. Compacted entries are committed, so they count as a match."""
        return point.index < self.compacted_index or self.point_at(point.index) == point

    def entries(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the existing entries from ``first`` to ``last``, inclusive. ``first`` must not be compacted."""
        return self._entries[first - self.compacted_index - 1 : last - self.compacted_index]

    def chained_entries(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last`` that the hash chain covers: all but those of release 0.1."""
        return [
            entry
            for entry in self.entries(first, last)
            if not is_unchained(self._points[entry.index - self.compacted_index])
        ]

    def find_conflict_by_term(self, entry_id: EntryId) -> Index:
        """Return the last index at or before the given one whose term is at most the given term.

        Terms never decrease along a log. Compacted entries are committed, so they match in every electable log.
        """
        term, index = entry_id
        return min(index, self.compacted_index + bisect_right(self._entries, term, key=lambda entry: entry.term))

    def is_up_to_date(self, entry_id: EntryId) -> bool:
        """Return whether a log with this last entry is at least as up to date as this one (Raft paper, 5.4.1)."""
        return entry_id >= self.last_point.entry_id

    @property
    def membership(self) -> Membership:
        """The latest membership in the log, committed or not."""
        return self._memberships[-1][1]

    @property
    def committed_membership(self) -> Membership:
        """The latest committed membership."""
        return self.membership_at(self.commit)

    def membership_at(self, index: Index) -> Membership:
        """Return the latest membership at or before an index."""
        return next(
            (membership for change_index, membership in reversed(self._memberships) if change_index <= index),
            self._memberships[0][1],
        )

    @property
    def membership_index(self) -> Index:
        """The index of the latest membership; 0 for the bootstrap membership."""
        return self._memberships[-1][0]

    def is_bootstrap_at(self, index: Index) -> bool:
        """Return whether the bootstrap membership still applies at an index."""
        return not any(0 < change_index <= index for change_index, _ in self._memberships)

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
        steps = zip(self._memberships, self._memberships[1:], strict=False)
        return [
            change_index
            for (_, before), (change_index, membership) in steps
            if after < change_index <= through and membership.key != before.key
        ]

    def certify_change(self, index: Index, qc: QuorumCertificate) -> CertifiedConfigChange:
        """Return a ``CertifiedConfigChange`` for the voter change at an index, which ``qc`` has just committed."""
        before = self.point_at(index - 1)
        assert before is not None  # noqa: S101 - only committed entries are compacted
        entry, *later = self.entries(index, qc.vote.point.index)
        return CertifiedConfigChange(
            before=before, entry=entry, later_hashes=tuple(map(hash_entry, later)), commit_qc=qc
        )

    # --- updates ------------------------------------------------------------------------------------------------------

    def append(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.index != self.last_index + 1 or entry.term < self.last_term:
                raise ValueError(f"entry {entry.index} of term {entry.term} does not follow {self.last_index}")
            self._entries.append(entry)
            self._points.append(next_point(self.last_point, entry))
            # The snapshot's membership already includes the entries that it covers.
            if entry.kind == "members" and entry.index > self._memberships[-1][0]:
                self._memberships.append((entry.index, decode_membership(entry)))

    def maybe_append(self, previous: Index, entries: Sequence[Entry], term: Term) -> Index | None:
        """Append entries from the leader of ``term`` after ``previous``, an index at which the logs match.

        Returns the new match index. Only a conflicting entry is replaced, with all that follow it, so a stale, shorter
        message removes nothing (Raft paper, figure 2, AppendEntries receiver, rule 3). Returns None, and changes
        nothing, if that would replace a committed entry or one of this term (leader append-only; Raft paper, figure 3).
        """
        for position, entry in enumerate(entries):
            if entry.index > self.compacted_index and [entry] != list(self.entries(entry.index, entry.index)):
                is_same_term = entry.index <= self.last_index and self.last_term == term
                if entry.index <= self.commit or is_same_term or entry.term < (self.term_at(entry.index - 1) or 0):
                    return None
                self.truncate(entry.index)
                self.append(entries[position:])
                break
        return previous + len(entries)

    def restore_prepared(self, point: LogPoint, entries: Sequence[Entry]) -> None:
        """Restore the entries that lead to a prepared point, if they were overwritten."""
        if self.matches(point) or (entries and entries[0].index > self.last_index + 1):
            return
        for position, entry in enumerate(entries):
            if entry.index > self.commit and [entry] != list(self.entries(entry.index, entry.index)):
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
        del self._entries[offset - 1 :], self._points[offset:]
        while self._memberships[-1][0] >= index:
            self._memberships.pop()
        if index <= self._stable_index:
            self._stable_index = index - 1
            self._truncate_from = min(index, self._truncate_from or index)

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
        if self._pending_snapshot is not None or point is None or not covered < index <= self.applied:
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
            done={},
            state=state,
            chain=point.chain,
        )
        dropped = max(0, index - keep - self.compacted_index)
        del self._entries[:dropped], self._points[:dropped]
        self._has_pending_compaction = True

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the log with a snapshot. Keep later entries if the log matches it (Raft paper, figure 13)."""
        if snapshot.index <= self.commit:
            return
        is_prefix = self.point_at(snapshot.index) == snapshot.point
        later = list(self.entries(snapshot.index + 1, self.last_index)) if is_prefix else []
        self.snapshot = snapshot
        self._entries, self._points = [], [snapshot.point]
        self._has_pending_compaction = True
        self._reset_to(snapshot, snapshot.membership)
        self.append(later)

    # --- output for ``Ready`` -----------------------------------------------------------------------------------------

    def drain_unstable(self) -> tuple[Compaction | None, Index | None, tuple[Entry, ...]]:
        """Return the changes to persist: either a compaction, or a truncation index and the entries to append."""
        truncate_from = self._truncate_from
        self._truncate_from = None
        stable_index = self._stable_index
        self._stable_index = self.last_index
        if not self._has_pending_compaction:
            return None, truncate_from, tuple(self._entries[stable_index - self.compacted_index :])
        self._has_pending_compaction = False
        assert self.snapshot is not None  # noqa: S101 - a compaction always has a snapshot
        return Compaction(snapshot=self.snapshot, start=self._points[0], entries=tuple(self._entries)), None, ()

    def drain_committed(self) -> tuple[Snapshot | None, tuple[Entry, ...]]:
        """Return a snapshot to restore, if any, and the committed entries to apply after it. Each is returned once."""
        snapshot = self._pending_snapshot
        self._pending_snapshot = None
        committed = tuple(self._unapplied)
        self._unapplied = []
        return snapshot, committed
