"""A simulated disk that holds a node's durable state."""

from collections.abc import Callable, Iterator

import msgspec

from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.cluster.raft.messages import Entry, EntryId, Index, LogPoint
from appliance.cluster.raft.ready import Ready
from appliance.cluster.raft.snapshot import PersistedLog, Snapshot


class Disk:
    """One node's durable state. ``bootstrap`` is the membership in its configuration."""

    def __init__(self, bootstrap: Membership) -> None:
        self.bootstrap = bootstrap
        self.state = HardState()
        self.entries: list[Entry] = []
        self.start: LogPoint = GENESIS
        self.snapshot: Snapshot | None = None

    @property
    def persisted(self) -> PersistedLog:
        """The log that a restart would load."""
        return PersistedLog(self.entries, self.start, self.snapshot).reconciled()

    def open(self) -> PersistedLog:
        """Durably repair the effects of a crash and return the log, as ``ConsensusLog`` does."""
        persisted = self.persisted
        self.start, self.entries = persisted.start, list(persisted.entries)
        return persisted

    def steps(self, ready: Ready) -> Iterator[Callable[[], None]]:
        """Yield the writes that persist a ``Ready``, in order. A crash may leave any prefix of them."""
        state, compaction, truncate_from = ready.hard_state, ready.compaction, ready.truncate_from
        if state is not None:
            vote_state = msgspec.structs.replace(
                self.state,
                term=state.term,
                voted_for=state.voted_for,
                term_qc=state.term_qc,
                voter_history=state.voter_history,
            )
            yield lambda: self._write(state=vote_state)
        if compaction is not None:
            yield lambda: self._write(snapshot=compaction.snapshot)
            entries = list(compaction.entries)
            yield lambda: self._write(start=compaction.start, entries=entries)
        if truncate_from is not None:
            yield lambda: self._write(entries=self.entries[: truncate_from - self.start.index - 1])
        for entry in ready.entries:
            yield lambda entry=entry: self._write(entries=[*self.entries, entry])  # type: ignore[misc]
        if state is not None:
            yield lambda: self._write(state=state)

    def _write(self, **changes: object) -> None:
        """Make one change durable."""
        for name, value in changes.items():
            setattr(self, name, value)

    def contains(self, entry: Entry) -> bool:
        """Return whether a committed entry is durable: in the log, the snapshot or the prepared entries."""
        if self.snapshot is not None and entry.index <= self.snapshot.index:
            return True
        persisted = self.persisted
        offset = entry.index - persisted.start.index - 1
        return (
            0 <= offset < len(persisted.entries) and persisted.entries[offset] == entry
        ) or entry in self.state.entries

    @property
    def prepared(self) -> EntryId:
        """The prepared point, which the election restriction compares."""
        return GENESIS.entry_id if self.state.prepared_qc is None else self.state.prepared_qc.vote.point.entry_id

    @property
    def last_entry_id(self) -> EntryId:
        """The term and index of the last entry."""
        persisted = self.persisted
        return (
            (persisted.entries[-1].term, persisted.entries[-1].index) if persisted.entries else persisted.start.entry_id
        )

    @property
    def voters(self) -> Membership:
        """The membership whose votes the node would count."""
        history = self.state.voter_history
        if history is None:
            return self.bootstrap
        return decode_membership(history.changes[-1].entry) if history.changes else history.first

    @property
    def last_index(self) -> Index:
        """The index of the last entry."""
        return self.last_entry_id[1]
