"""Snapshot tests adapted from etcd's ``raft_test.go``, ``raft_snap_test.go`` and ``testdata``.

Covered in ``test_snapshots``: ``TestRestoreIgnoreSnapshot``, ``TestRestoreFromSnapMsg``, ``TestProvideSnap``,
``TestSlowNodeRestore``, ``TestSendAppendForProgressSnapshot``.

Not applicable:

- ``TestRestoreWithVotersOutgoing``: no joint consensus.
- ``TestIgnoreProvidingSnap``: a snapshot offer serves as a heartbeat, so inactive followers get it too.
- ``TestSnapshotFailure``, ``TestSnapshotAbort``: there is no status report; the offer is repeated with each heartbeat.
"""

import pytest

from appliance.common.ids import Monotonic, NodeName
from appliance.raft.messages import AppendEntries, AppendEntriesReply, CertifiedConfigChange, RaftMessage, SnapshotOffer
from appliance.raft.ready import Role
from appliance.raft.snapshot import Snapshot
from tests.unit.raft.harness import HEARTBEAT, T0, TIMEOUT, Bench, core, follow, led, members


def test_snapshot_restores_index_term_and_membership_once() -> None:
    """etcd ``TestRestore``."""
    raft = core("b", 2)
    follow(raft, "a", 11)
    raft.install_snapshot("a", Snapshot(11, 11, members(3), {}, None, {}, b"state"), T0)
    assert (raft.log.last_index, raft.log.last_term, raft.log.commit) == (11, 11, 11)
    assert raft.log.membership == raft.log.committed_membership == members(3)
    assert raft.ready().snapshot is not None
    raft.install_snapshot("a", Snapshot(11, 11, members(2), {}, None, {}, b"again"), T0)
    assert (raft.ready().snapshot, raft.log.membership) == (None, members(3))


def compact(bench: Bench) -> None:
    """Commit twenty entries, and compact the leader's whole log."""
    bench.propose("a", *[b"%d" % number for number in range(20)])
    bench.pass_time(HEARTBEAT)
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"twenty", keep=0)
    bench.settle()


def test_restore_voter_to_learner() -> None:
    """etcd ``TestRestoreVoterToLearner``, ``TestRestoreWithLearner``: d was removed, and added again meanwhile."""
    bench = led(4)
    bench.down = {"d"}
    bench.nodes["a"].remove_member("d", bench.now)
    bench.settle()
    bench.nodes["a"].add_learner("d", "d", bench.now)
    compact(bench)
    bench.lost = lambda sender, _to, message: (
        sender == "d" and isinstance(message, AppendEntriesReply) and message.accepted and message.index >= 24
    )
    bench.down = set()
    bench.pass_time(4 * TIMEOUT)
    d = bench.nodes["d"]
    assert [name for name, _ in bench.restored] == ["d"]
    assert set(d.log.membership.learners) == {"d"}
    d.tick(Monotonic(1e9))
    assert (d.next_deadline, d.role) == (float("inf"), Role.FOLLOWER)


def test_restore_learner_promotion() -> None:
    """etcd ``TestRestoreLearnerPromotion``."""
    bench = led(3)
    bench.join("d")
    bench.lost = lambda _sender, to, _message: to == "d" and "d" in bench.nodes["a"].log.membership.voters
    bench.nodes["a"].add_learner("d", "d", bench.now)
    compact(bench)
    assert bench.nodes["d"].next_deadline == float("inf")
    bench.lost = lambda _sender, _to, _message: False
    bench.pass_time(TIMEOUT)
    assert [name for name, _ in bench.restored] == ["d"]
    assert bench.nodes["d"].next_deadline < float("inf")


@pytest.mark.parametrize("lost", [0, 1])
def test_node_that_installs_snapshot_also_receives_certified_config_changes(lost: int) -> None:
    """Without them, the node could not verify QCs of the new voters."""
    bench = led(4)
    bench.down = {"c"}
    bench.nodes["a"].remove_member("d", bench.now)
    compact(bench)
    missed: list[RaftMessage] = []

    def is_lost(_sender: NodeName, to: NodeName, message: RaftMessage) -> bool:
        if to == "c" and isinstance(message, CertifiedConfigChange) and len(missed) < lost:
            missed.append(message)
            return True
        return False

    bench.lost = is_lost
    bench.down = set()
    bench.pass_time(4 * TIMEOUT)
    bench.propose("a", b"x")
    bench.pass_time(4 * TIMEOUT)
    assert bench.data("c") == [b"x"]


def test_learner_receives_log_and_snapshot() -> None:
    """etcd ``TestLearnerLogReplication``, ``TestLearnerReceiveSnapshot``."""
    bench = led(1)
    bench.propose("a", *[b"%d" % number for number in range(20)])
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"twenty", keep=0)
    bench.settle()
    bench.join("b")
    bench.lost = lambda sender, _to, message: (
        sender == "b" and isinstance(message, AppendEntriesReply) and message.accepted and message.index > 22
    )
    bench.nodes["a"].add_learner("b", "b", bench.now)
    bench.pass_time(TIMEOUT)
    bench.propose("a", b"x")
    bench.pass_time(3 * HEARTBEAT)
    a, b = bench.nodes["a"], bench.nodes["b"]
    assert [taken.state for _, taken in bench.restored] == [b"twenty"]
    assert set(a.log.membership.learners) == {"b"}, "its acknowledgements were lost"
    assert bench.data("b") == [b"x"]
    assert b.log.commit == a.log.commit == 24


def test_pending_snapshot_pauses_replication() -> None:
    """etcd ``TestPendingSnapshotPauseReplication``, ``TestSendingSnapshotSetPendingSnapshot``, ``TestSnapshotSucceed``,
    ``snapshot_succeed_via_app_resp.txt``, ``slow_follower_after_compaction.txt``.
    """
    bench = led(3)
    bench.down = {"c"}
    bench.propose("a", *[b"%d" % number for number in range(20)])
    a = bench.nodes["a"]
    a.compact(a.log.commit, b"twenty", keep=0)
    bench.settle()
    bench.pass_time(3 * HEARTBEAT)
    a.propose(b"x", bench.now)
    messages = [m for to, m in a.ready().messages if to == "c"]
    assert not any(isinstance(message, AppendEntries) and message.entries for message in messages)
    bench.down = set()
    bench.pass_time(2 * TIMEOUT)
    assert [taken.state for name, taken in bench.restored if name == "c"] == [b"twenty"]
    bench.propose("a", b"y")
    assert bench.data("c")[-2:] == [b"x", b"y"], "without waiting for a heartbeat"


def test_older_snapshot_suffices_if_leader_log_continues_from_it() -> None:
    """etcd ``snapshot_succeed_via_app_resp_behind.txt``."""
    bench = led(3)
    bench.down = {"c"}
    bench.propose("a", *[b"%d" % number for number in range(10)])
    a = bench.nodes["a"]
    a.compact(a.log.commit, b"ten", keep=0)
    taken = a.log.snapshot
    bench.settle()
    bench.propose("a", b"x")
    assert taken is not None
    c = bench.nodes["c"]
    bench.down = set()
    c.step("a", SnapshotOffer(1, 12), bench.now)
    c.install_snapshot("a", taken, bench.now)
    bench.pass_time(2 * HEARTBEAT)
    assert bench.data("c") == [b"x"]
