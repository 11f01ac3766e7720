"""The core's output, and the order in which the caller must execute it."""

import enum
from dataclasses import dataclass

from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import is_unchained, next_point
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import TERM_START, Entry, Index, LogPoint, QuorumCertificate, RaftMessage, Record
from appliance.cluster.raft.snapshot import Compaction, Snapshot
from appliance.common.ids import NodeName, Term


class CertifiedEntries(Record, frozen=True):
    """Consecutive committed entries with their commit quorum certificate (QC), for offline audit.

    Attributes:
        before: the log point of the entry that precedes ``entries``.
        commit_qc: the commit QC of the last entry. Through the hash chain it covers all of them.
    """

    before: LogPoint
    entries: tuple[Entry, ...]
    commit_qc: QuorumCertificate

    def after(self, index: Index) -> "CertifiedEntries | None":
        """Return the entries after an index, without those of release 0.1, which are unsigned; None if none remain."""
        before = self.before
        for offset, entry in enumerate(self.entries):
            if entry.index > index:
                is_legacy = entry.kind != TERM_START and is_unchained(before)
                if not is_legacy:
                    return CertifiedEntries(before=before, entries=self.entries[offset:], commit_qc=self.commit_qc)
            before = next_point(before, entry)
        return None


class Role(enum.Enum):
    """A node's role (Raft paper, figure 4). A pre-candidate counts as a candidate."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class RoleChange:
    """A change of this node's role, term (``Roles.term``) or known leader."""

    role: Role
    term: Term
    leader: NodeName | None


@dataclass(frozen=True, slots=True)
class Ready:
    """The Raft core's pending output, as in etcd. Execute it in this order, and completely before the next ``ready()``:

    1. Persist (fsync): the term, vote and voter history of ``hard_state``. Then, with a ``compaction``, the snapshot
       followed by the new log (one atomic replace); otherwise truncate the log at ``truncate_from``, and append
       ``entries``. Then the rest of ``hard_state``. A crash may leave any prefix of this sequence
       (``PersistedLog.reconciled``). Only ``Raft.keep_alive`` may be sent meanwhile.
    2. Send ``messages``. A vote or acknowledgement that a crash could erase would break Raft's guarantees (Raft paper,
       figure 2: "updated on stable storage before responding").
    3. Report ``role_changes``, then apply ``snapshot``, which replaces all applied state, and then ``committed``. The
       application must know that it leads before it applies the first entry of its term.

    If step 1 fails, skip the rest: the node must stop, and restart from its durable state.

    Attributes:
        hard_state: the term, vote and other state to persist; None if it need not be written.
        compaction: a snapshot and the entries that replace the whole stored log; usually None. If it is set,
            ``truncate_from`` and ``entries`` are empty.
        truncate_from: remove this entry and all later ones before appending; None if there is nothing to remove.
        committed: the entries to apply, in order, each once per process. The first ``Ready`` has all entries known to
            be committed.
        members_changed: ``Raft.members`` or ``Raft.committed_members`` has changed; always true in the first ``Ready``.
        fetch_from: the nodes to fetch snapshots from, for ``Raft.install_snapshot``. Set with each ``SnapshotOffer``
            until a snapshot is installed.
        certified: newly committed entries with their quorum certificate, for audit. After a restart it starts with
            the whole log.
    """

    hard_state: HardState | None
    compaction: Compaction | None
    truncate_from: Index | None
    entries: tuple[Entry, ...]
    messages: tuple[tuple[NodeName, RaftMessage], ...]
    role_changes: tuple[RoleChange, ...]
    snapshot: Snapshot | None
    committed: tuple[Entry, ...]
    members_changed: bool
    fetch_from: tuple[NodeName, ...]
    certified: CertifiedEntries | None

    @property
    def must_sync(self) -> bool:
        """Whether there is anything to persist."""
        changed = (self.hard_state, self.compaction, self.truncate_from)
        return any(change is not None for change in changed) or bool(self.entries)


class Outbox:
    """Accumulates the core's output until the next ``Ready``."""

    def __init__(self, saved: HardState) -> None:
        """Start with no output. ``saved`` is the hard state that is already on disk."""
        self.fetch_from: tuple[NodeName, ...] = ()
        self._messages: list[tuple[NodeName, RaftMessage]] = []
        self._role_changes: list[RoleChange] = []
        self._reported_role = RoleChange(role=Role.FOLLOWER, term=saved.term, leader=None)
        self._reported_members: tuple[Membership, Membership] | None = None
        self._saved = saved

    def send(self, to: NodeName, message: RaftMessage) -> None:
        """Queue a message."""
        self._messages.append((to, message))

    def report_role(self, change: RoleChange) -> None:
        """Queue the role, term and leader if they differ from the last reported ones."""
        if change != self._reported_role:
            self._reported_role = change
            self._role_changes.append(change)

    def drain(
        self, log: Log, members: tuple[Membership, Membership], state: HardState, certified: CertifiedEntries | None
    ) -> Ready:
        """Return a ``Ready`` with the queued output and the changes to the log, membership and hard state.

        ``members`` holds the latest membership and the latest committed membership.
        """
        compaction, truncate_from, entries = log.drain_unstable()
        snapshot, committed = log.drain_committed()

        must_sync = _must_sync_fields(state) != _must_sync_fields(self._saved)
        # The commit index alone needs no fsync: a leader recovers it (Raft paper, 5.4.2). The next write saves it.
        log_changed = bool(entries) or truncate_from is not None or compaction is not None
        joins_log_write = log_changed and state != self._saved
        must_write = must_sync or joins_log_write

        ready = Ready(
            hard_state=state if must_write else None,
            compaction=compaction,
            truncate_from=truncate_from,
            entries=entries,
            messages=tuple(self._messages),
            role_changes=tuple(self._role_changes),
            snapshot=snapshot,
            committed=committed,
            members_changed=members != self._reported_members,
            fetch_from=self.fetch_from,
            certified=certified,
        )

        if must_write:
            self._saved = state
        self._reported_members = members
        self._messages = []
        self._role_changes = []
        self.fetch_from = ()
        return ready


def _must_sync_fields(state: HardState) -> tuple[object, ...]:
    """Return the fields whose change must be written at once, even if the log is unchanged."""
    return state.term, state.voted_for, state.prepared_qc, state.voter_history
