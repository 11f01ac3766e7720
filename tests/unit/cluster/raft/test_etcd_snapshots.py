"""Snapshot tests adapted from etcd's ``raft_test.go``, ``raft_snap_test.go`` and ``testdata``.

Covered in ``test_snapshots``: ``TestRestoreIgnoreSnapshot``, ``TestRestoreFromSnapMsg``, ``TestProvideSnap``,
``TestSlowNodeRestore``, ``TestSendAppendForProgressSnapshot``.

Not applicable:

- ``TestRestoreWithVotersOutgoing``: no joint consensus.
- ``TestIgnoreProvidingSnap``: a snapshot offer serves as a heartbeat, so inactive followers get it too.
- ``TestSnapshotFailure``, ``TestSnapshotAbort``: there is no status report; the offer is repeated with each heartbeat.
"""

import pytest

from appliance.cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    CertifiedConfigChange,
    RaftMessage,
    SnapshotOffer,
)
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.snapshot import Snapshot
from appliance.common.ids import Monotonic, NodeName
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    QC_RETRY,
    T0,
    TIMEOUT,
    RaftCluster,
    cluster_with_leader,
    follow,
    make_raft,
    make_voters,
)


def test_snapshot_restores_index_term_and_membership_once() -> None:
    """etcd ``TestRestore``."""
    raft = make_raft("b", 2)
    follow(raft, "a", 11)
    raft.install_snapshot("a", Snapshot(11, 11, make_voters(3), {}, None, {}, b"state"), T0)
    assert (raft.log.last_index, raft.log.last_term, raft.log.commit) == (11, 11, 11)
    assert raft.log.membership == raft.log.committed_membership == make_voters(3)
    assert raft.ready().snapshot is not None
    raft.install_snapshot("a", Snapshot(11, 11, make_voters(2), {}, None, {}, b"again"), T0)
    assert (raft.ready().snapshot, raft.log.membership) == (None, make_voters(3))


def compact(cluster: RaftCluster) -> None:
    """Commit twenty entries, and compact the leader's whole log."""
    cluster.propose("a", *[b"%d" % number for number in range(20)])
    cluster.advance(HEARTBEAT)
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"twenty", keep=0)
    cluster.deliver_all()


def test_restore_voter_to_learner() -> None:
    """etcd ``TestRestoreVoterToLearner``, ``TestRestoreWithLearner``: d was removed, and added again meanwhile."""
    cluster = cluster_with_leader(4)
    cluster.down = {"d"}
    cluster.nodes["a"].remove_member("d", cluster.now)
    cluster.deliver_all()
    cluster.nodes["a"].add_learner("d", "d", cluster.now)
    compact(cluster)
    cluster.should_drop = lambda sender, _to, message: (
        sender == "d" and isinstance(message, AppendEntriesReply) and message.accepted and message.index >= 24
    )
    cluster.down = set()
    cluster.advance(4 * TIMEOUT)
    d = cluster.nodes["d"]
    assert [name for name, _ in cluster.restored] == ["d"]
    assert set(d.log.membership.learners) == {"d"}
    d.tick(Monotonic(1e9))
    assert (d.next_deadline, d.role) == (float("inf"), Role.FOLLOWER)


def test_restore_learner_promotion() -> None:
    """etcd ``TestRestoreLearnerPromotion``."""
    cluster = cluster_with_leader(3)
    cluster.join("d")
    cluster.should_drop = lambda _sender, to, _message: to == "d" and "d" in cluster.nodes["a"].log.membership.voters
    cluster.nodes["a"].add_learner("d", "d", cluster.now)
    compact(cluster)
    assert cluster.nodes["d"].next_deadline == float("inf")
    cluster.should_drop = lambda _sender, _to, _message: False
    cluster.advance(TIMEOUT)
    assert [name for name, _ in cluster.restored] == ["d"]
    assert cluster.nodes["d"].next_deadline < float("inf")


@pytest.mark.parametrize("lost", [0, 1])
def test_node_that_installs_snapshot_also_receives_certified_config_changes(lost: int) -> None:
    """Without them, the node could not verify QCs of the new voters."""
    cluster = cluster_with_leader(4)
    cluster.down = {"c"}
    cluster.nodes["a"].remove_member("d", cluster.now)
    compact(cluster)
    missed: list[RaftMessage] = []

    def is_lost(_sender: NodeName, to: NodeName, message: RaftMessage) -> bool:
        if to == "c" and isinstance(message, CertifiedConfigChange) and len(missed) < lost:
            missed.append(message)
            return True
        return False

    cluster.should_drop = is_lost
    cluster.down = set()
    cluster.advance(4 * TIMEOUT)
    cluster.propose("a", b"x")
    cluster.advance(4 * TIMEOUT)
    assert cluster.data("c") == [b"x"]


def test_learner_receives_log_and_snapshot() -> None:
    """etcd ``TestLearnerLogReplication``, ``TestLearnerReceiveSnapshot``."""
    cluster = cluster_with_leader(1)
    cluster.propose("a", *[b"%d" % number for number in range(20)])
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"twenty", keep=0)
    cluster.deliver_all()
    cluster.join("b")
    cluster.should_drop = lambda sender, _to, message: (
        sender == "b" and isinstance(message, AppendEntriesReply) and message.accepted and message.index > 22
    )
    cluster.nodes["a"].add_learner("b", "b", cluster.now)
    cluster.advance(TIMEOUT)
    cluster.propose("a", b"x")
    cluster.advance(3 * HEARTBEAT)
    a, b = cluster.nodes["a"], cluster.nodes["b"]
    assert [snapshot.state for _, snapshot in cluster.restored] == [b"twenty"]
    assert set(a.log.membership.learners) == {"b"}, "its acknowledgements were lost"
    assert cluster.data("b") == [b"x"]
    assert b.log.commit == a.log.commit == 24


def test_pending_snapshot_pauses_replication() -> None:
    """etcd ``TestPendingSnapshotPauseReplication``, ``TestSendingSnapshotSetPendingSnapshot``, ``TestSnapshotSucceed``,
    ``snapshot_succeed_via_app_resp.txt``, ``slow_follower_after_compaction.txt``.
    """
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.propose("a", *[b"%d" % number for number in range(20)])
    a = cluster.nodes["a"]
    a.compact(a.log.commit, b"twenty", keep=0)
    cluster.deliver_all()
    cluster.advance(3 * HEARTBEAT)
    a.propose(b"x", cluster.now)
    messages = [m for to, m in a.ready().messages if to == "c"]
    assert not any(isinstance(message, AppendEntries) and message.entries for message in messages)
    cluster.down = set()
    cluster.advance(2 * TIMEOUT)
    assert [snapshot.state for name, snapshot in cluster.restored if name == "c"] == [b"twenty"]
    cluster.propose("a", b"y")
    assert cluster.data("c")[-2:] == [b"x", b"y"], "without waiting for a heartbeat"


def test_older_snapshot_suffices_if_leader_log_continues_from_it() -> None:
    """etcd ``snapshot_succeed_via_app_resp_behind.txt``."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.propose("a", *[b"%d" % number for number in range(10)])
    a = cluster.nodes["a"]
    a.compact(a.log.commit, b"ten", keep=0)
    snapshot = a.log.snapshot
    cluster.deliver_all()
    cluster.propose("a", b"x")
    assert snapshot is not None
    c = cluster.nodes["c"]
    cluster.down = set()
    c.step("a", SnapshotOffer(1, 12), cluster.now)
    c.install_snapshot("a", snapshot, cluster.now)
    cluster.advance(2 * HEARTBEAT + QC_RETRY)
    assert cluster.data("c") == [b"x"]
