"""Disaster recovery: forces a new cluster from one node's state after a permanent loss of quorum.

An unsigned entry that makes this node the only member is appended to its log. A snapshot then replaces all entries, so
no signature of the old cluster applies in the new one. Compare etcd's ``--force-new-cluster``.
"""

from appliance.cluster.raft.hard_state import HardState, VoterHistory
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import Entry
from appliance.cluster.raft.snapshot import Compaction, PersistedLog
from appliance.common.ids import Term

RECOVERY_TERM_STEP = 1_000_000
"""A recovered cluster starts at the next term that is a multiple of this.

The old cluster never reaches that term, even if nodes presumed lost keep running, because terms increase one at a time.
So no node of the new cluster follows an old leader, whatever its members. A model's term also shows how many recoveries
preceded it.
"""


def recover_log(state: HardState, persisted: PersistedLog) -> Log:
    """Return a node's log up to the last entry that may have been committed, with all entries marked as committed.

    That includes prepared entries (``CertifiedState``), because the lost nodes may have committed them.
    Raises ValueError if the persisted state is inconsistent.
    """
    log = Log(persisted, state.commit, bootstrap=Membership(voters={}))
    if state.prepared_qc is None:  # nothing is prepared, as under release 0.1: any entry may be committed
        log.commit_to(log.last_index)
        return log

    point = state.prepared_qc.vote.point
    log.restore_prepared(point, state.entries)
    if not log.matches(point):
        raise ValueError(
            f"the log does not contain entry {point.index} of term {point.term}, which a quorum has signed"
        )

    log.commit_to(point.index)
    log.truncate(log.commit + 1)
    return log


def force_new_cluster(log: Log, current_term: Term, members: Membership) -> None:
    """Append and commit the new cluster's membership, in the first recovery term after ``current_term``."""
    earlier_recoveries = current_term // RECOVERY_TERM_STEP
    term = (earlier_recoveries + 1) * RECOVERY_TERM_STEP
    entry = Entry(index=log.last_index + 1, term=term, kind="members", data=encode_membership(members))
    log.append([entry])
    log.commit_to(log.last_index)


def build_initial_state(log: Log, state: bytes) -> tuple[HardState, Compaction]:
    """Compact the log, and return what the new cluster's first node persists.

    ``state`` is the application's serialized state after applying all entries.
    """
    log.compact(log.commit, state, keep=0)
    compaction, _, _ = log.drain_unstable()
    assert compaction is not None  # noqa: S101 - the log was just compacted

    history = VoterHistory(first=log.membership)
    hard_state = HardState(term=log.last_term, commit=log.commit, voter_history=history)
    return hard_state, compaction
