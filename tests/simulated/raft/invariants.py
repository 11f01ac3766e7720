"""Raft's safety properties (paper, figure 3), checked after every step with a global view of all nodes."""

from collections.abc import Mapping, Sequence

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.cluster.raft.messages import NULL_ENTRY_ID, Entry, Index, RaftMessage, RequestVoteReply, SignedVote
from appliance.cluster.raft.ready import Ready, Role
from appliance.common.ids import NodeName, Term
from tests.simulated.raft.disk import Disk


class ViolationError(AssertionError):
    """An invariant was violated."""


class InvariantChecker:
    """Records the history of all nodes, and raises ViolationError at the first violation."""

    def __init__(self, disks: Mapping[NodeName, Disk], initial: Membership) -> None:
        self.disks = disks
        self.committed: list[Entry] = []
        self.membership = initial
        """The latest committed membership."""
        self.abstaining: set[NodeName] = set()
        """The restored nodes that have yet to see their demotion."""
        self._membership_at: list[Membership] = [initial]
        self._committed_by: list[Membership] = []
        self._seen_committed_in: list[Term] = []
        self._leaders: dict[Term, NodeName] = {}
        self._votes: dict[tuple[Term, NodeName], NodeName | None] = {}
        self._last_vote_term: dict[NodeName, Term] = {}
        self._entries: dict[tuple[Index, Term], tuple[Term, Entry]] = {}
        self._durable: dict[NodeName, HardState] = {}
        self._rolled_back: dict[NodeName, Index] = {}
        self._saved_disks: dict[NodeName, Disk] = {}
        self._lost_disks: dict[NodeName, Disk] = {}

    @property
    def memberships(self) -> Sequence[Membership]:
        """The membership at each committed index."""
        return self._membership_at

    def find_membership(self, key: bytes) -> Membership:
        """Return the committed membership with this ``Membership.key``, or else the latest one."""
        return next((each for each in reversed(self._membership_at) if each.key == key), self.membership)

    def on_stepped(self, node: NodeName, raft: Raft, ready: Ready, disk: Disk) -> None:
        """Check a core after a step, before its ``Ready`` is written to ``disk``."""
        won = [change.term for change in ready.role_changes if change.role is Role.LEADER]
        for term in won:
            first = self._leaders.setdefault(term, node)
            require(first == node, f"election safety: {first} and {node} both lead term {term}")
        if ready.compaction is not None:
            previous, new_entries = ready.compaction.start.term, ready.compaction.entries
        else:
            cut = None if ready.truncate_from is None else ready.truncate_from - disk.start.index - 1
            kept = disk.entries[:cut]
            previous, new_entries = kept[-1].term if kept else disk.start.term, ready.entries
        for entry in new_entries:
            recorded = self._entries.setdefault((entry.index, entry.term), (previous, entry))
            require(recorded == (previous, entry), f"log matching: two entries {entry.index} in term {entry.term}")
            previous = entry.term
        if raft.role is Role.LEADER and raft.term in won:  # otherwise it stepped down within the same batch
            self._check_complete(node, raft)

    def _check_complete(self, node: NodeName, raft: Raft) -> None:
        """Leader completeness (5.4): a leader's log contains every entry committed before its term."""
        log = raft.log
        covered = 0 if log.snapshot is None else log.snapshot.index
        for entry, seen_in in zip(self.committed[covered:], self._seen_committed_in[covered:], strict=True):
            has = log.term_at(entry.index) == entry.term
            require(has or raft.term <= seen_in, f"leader completeness: {node} lacks entry {entry.index}")

    def on_saved(self, node: NodeName) -> None:
        """Check a disk after a complete or interrupted write."""
        disk, before = self.disks[node], self._durable.get(node, HardState())
        state = disk.state
        require(state.term >= before.term, f"{node}: the durable term decreased")
        if state.term == before.term and before.voted_for is not None:
            require(state.voted_for == before.voted_for, f"{node}: the durable vote of term {state.term} changed")
        require(state.commit >= before.commit, f"{node}: the durable commit index decreased")
        persisted = disk.persisted
        require(
            state.commit <= persisted.start.index + len(persisted.entries),
            f"{node}: the durable commit index is beyond the log",
        )
        covered = 0 if disk.snapshot is None else disk.snapshot.index
        if disk.snapshot is not None:
            matches = disk.snapshot.membership == self._membership_at[covered]
            require(matches, f"{node}: the snapshot's members are not those of entry {covered}")
        begin = disk.start.index
        require(begin <= covered, f"{node}: the log begins after entry {begin}, and no snapshot covers that")
        self._durable[node] = state
        self._saved_disks[node] = disk

    def on_sent(self, node: NodeName, to: NodeName, message: RaftMessage) -> None:
        """Check an outgoing message: one vote per term, and no signature for a term before the latest vote."""
        if isinstance(message, RequestVoteReply) and message.granted and not message.is_pre_vote:
            first = self._votes.setdefault((message.term, node), to)
            require(first == to, f"{node} votes for {first} and for {to} in term {message.term}")
            self._last_vote_term[node] = max(message.term, self._last_vote_term.get(node, 0))
        if isinstance(message, SignedVote):
            term = message.vote.point.term
            require(term >= self._last_vote_term.get(node, 0), f"{node} signs for the stale term {term}")

    def on_started(self, node: NodeName, raft: Raft) -> None:
        """Check that a restarted node remembers the term of its latest vote."""
        require(
            raft.term >= self._last_vote_term.get(node, 0),
            f"{node}: forgot that it voted in a later term than {raft.term}",
        )

    def on_committed(self, node: NodeName, raft: Raft, before: Index) -> None:
        """Check a node's newly committed entries (state machine safety)."""
        log = raft.log
        for entry in log.entries(max(before, log.compacted_index) + 1, log.commit):
            if entry.index == len(self.committed) + 1:
                self._add(entry, raft)
            require(self.committed[entry.index - 1] == entry, f"state machine safety: {node} differs at {entry.index}")
        require(log.commit <= len(self.committed), f"{node} has a snapshot of the uncommitted entry {log.commit}")

    def on_applied(self, node: NodeName, commit: Index, applied: Sequence[Index]) -> None:
        """Check that a node has applied each index exactly once, in order."""
        require(list(applied) == list(range(1, commit + 1)), f"{node} has applied {applied} up to entry {commit}")

    def _add(self, entry: Entry, raft: Raft) -> None:
        # Only the leader knows which membership committed the entry. It may be an uncommitted one on its disk alone.
        memberships = [self.membership, *(disk.voters for disk in self.disks.values())]
        by = next((each for each in memberships if each.voters and self._is_on_quorum(entry, each)), self.membership)
        self._committed_by.append(by)
        self._require_quorum(entry, by)
        self._require_safe(entry)
        for name in self.abstaining:
            if self._lost_in_restore(name, entry):
                self._rolled_back[name] = entry.index
        if entry.kind == "members":
            self.membership = decode_membership(entry)
        self.committed.append(entry)
        self._membership_at.append(self.membership)
        self._seen_committed_in.append(raft.term)

    def require_committed_durable(self) -> None:
        """Check that every committed entry is still durable on a quorum of the membership that committed it."""
        for entry, membership in zip(self.committed, self._committed_by, strict=True):
            lost = [name for name in membership.voters if entry.index <= self._rolled_back.get(name, 0)]
            if not lost:
                self._require_quorum(entry, membership)

    def is_rollback_detectable(self, node: NodeName, disk: Disk) -> bool:
        """Return whether all peers would detect a restart with this disk, and earlier rollbacks have been repaired.

        Always False for the only voter of a current or pending membership: no cluster survives the loss of that log,
        and a node that knows no other member would start its own cluster.
        """
        memberships = (disk.voters, self.membership, *(each.voters for each in self.disks.values()))
        if any(each.voters.keys() == {node} for each in memberships):
            return False
        repaired = all(self.disks[name].last_index >= upto for name, upto in self._rolled_back.items())
        others = [name for name, each in self.disks.items() if name != node and node in each.voters.voters]
        detected = all(
            self.disks[name].state.high_water_marks.get(node, NULL_ENTRY_ID) > disk.prepared for name in others
        )
        return bool(others) and repaired and detected

    def on_rollback(self, node: NodeName) -> None:
        """Discard a node's recorded votes and state, because its disk was replaced."""
        self._rolled_back[node] = len(self.committed)
        if node in self._saved_disks:
            self._lost_disks[node] = self._saved_disks.pop(node)
        self._durable.pop(node, None)
        self._last_vote_term.pop(node, None)
        self._votes = {vote: candidate for vote, candidate in self._votes.items() if vote[1] != node}

    def _is_on_quorum(self, entry: Entry, membership: Membership) -> bool:
        holders = [n for n in membership.voters if self.disks[n].contains(entry) or self._lost_in_restore(n, entry)]
        return _is_quorum(len(holders), membership)

    def _lost_in_restore(self, node: NodeName, entry: Entry) -> bool:
        """Return whether a node abstains, and had an entry on the disk that its restore replaced.

        The leader may complete a QC with a vote from before the restore. That is as safe as a restore just after the
        commit, since the node helps to elect nobody who lacks the entry, which ``_require_safe`` checks.
        """
        return node in self.abstaining and node in self._lost_disks and self._lost_disks[node].contains(entry)

    def _require_quorum(self, entry: Entry, membership: Membership) -> None:
        enough = self._is_on_quorum(entry, membership)
        require(enough, f"entry {entry.index} of term {entry.term} is committed, but not durable on a majority")

    def _is_amnesiac(self, voter: NodeName, candidate: Disk) -> bool:
        """Return whether a candidate knows that a voter's log was rolled back."""
        return candidate.state.high_water_marks.get(voter, NULL_ENTRY_ID) > self.disks[voter].prepared

    def _require_safe(self, entry: Entry) -> None:
        """Check that no node which lacks a committed entry could ever be elected (figure 8; 5.4.1).

        An entry from an earlier term can be on a majority and still be overwritten. Each node counts votes by the
        membership that it knows.
        """
        for name, disk in self.disks.items():
            granted = [voter for voter in disk.voters.voters if disk.prepared >= self.disks[voter].prepared]
            if disk.voters.quorum < len(disk.voters.voters):
                granted = [voter for voter in granted if voter not in self.abstaining]
            amnesiac = sum(self._is_amnesiac(voter, disk) for voter in granted)
            count = len(granted) - max(0, amnesiac - disk.voters.max_faulty)
            safe = disk.contains(entry) or not _is_quorum(count, disk.voters)
            require(safe, f"entry {entry.index} of term {entry.term} is committed, but {name} can win without it")


def _is_quorum(count: int, membership: Membership) -> bool:
    """An independent quorum formula, so that the checker does not share a bug with the code under test."""
    members = len(membership.voters)
    return members > 0 and 2 * count > members + ((members - 1) // 3 if membership.guarded else 0)


def require(condition: bool, message: str) -> None:
    """Raise ViolationError with a message unless the condition holds."""
    if not condition:
        raise ViolationError(message)
