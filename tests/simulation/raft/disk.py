"""A disk in a virtual world: what a node has made durable."""

from collections.abc import Callable, Iterator

import msgspec

from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import GENESIS
from appliance.raft.membership import Membership, decode_membership
from appliance.raft.messages import Entry, EntryId, Index, LogPoint
from appliance.raft.ready import Ready
from appliance.raft.snapshot import PersistedLog, Snapshot


class Disk:
    """What one node has made durable. ``bootstrap``: whom its operator has told it of."""

    def __init__(self, bootstrap: Membership) -> None:
        self.bootstrap = bootstrap
        self.state = HardState()
        self.entries: list[Entry] = []
        self.start: LogPoint = GENESIS
        self.snapshot: Snapshot | None = None

    @property
    def kept(self) -> PersistedLog:
        """What a node would start from."""
        return PersistedLog(self.entries, self.start, self.snapshot).reconciled()

    def open(self) -> PersistedLog:
        """Put right what a crash left, durably, and return what a node starts from; as ``ConsensusLog`` does."""
        kept = self.kept
        self.start, self.entries = kept.start, list(kept.entries)
        return kept

    def steps(self, ready: Ready) -> Iterator[Callable[[], None]]:
        """Return what saving a ``Ready`` does, in its order; a crash leaves any beginning of it."""
        state, compaction, truncate_from = ready.hard_state, ready.compaction, ready.truncate_from
        if state is not None:
            promise = msgspec.structs.replace(
                self.state, term=state.term, voted_for=state.voted_for, risen=state.risen, roll=state.roll
            )
            yield lambda: self._keep(state=promise)
        if compaction is not None:
            yield lambda: self._keep(snapshot=compaction.snapshot)
            entries = list(compaction.entries)
            yield lambda: self._keep(start=compaction.start, entries=entries)
        if truncate_from is not None:
            yield lambda: self._keep(entries=self.entries[: truncate_from - self.start.index - 1])
        for entry in ready.entries:
            yield lambda entry=entry: self._keep(entries=[*self.entries, entry])  # type: ignore[misc]
        if state is not None:
            yield lambda: self._keep(state=state)

    def _keep(self, **changes: object) -> None:
        """Make one change durable."""
        for name, value in changes.items():
            setattr(self, name, value)

    def holds(self, entry: Entry) -> bool:
        """Say whether a committed entry would come back: in the log, or in what a snapshot amounts to."""
        if self.snapshot is not None and entry.index <= self.snapshot.index:
            return True
        kept = self.kept
        place = entry.index - kept.start.index - 1
        return (0 <= place < len(kept.entries) and kept.entries[place] == entry) or entry in self.state.entries

    @property
    def proven(self) -> EntryId:
        """What says who may lead."""
        return GENESIS.entry_id if self.state.proof is None else self.state.proof.claim.mark.entry_id

    @property
    def end(self) -> EntryId:
        """How the log ends."""
        kept = self.kept
        return (kept.entries[-1].term, kept.entries[-1].index) if kept.entries else kept.start.entry_id

    @property
    def voters(self) -> Membership:
        """Whose votes the node would count."""
        roll = self.state.roll
        if roll is None:
            return self.bootstrap
        return decode_membership(roll.changes[-1].entry) if roll.changes else roll.first

    @property
    def length(self) -> Index:
        """The last entry."""
        return self.end[1]
