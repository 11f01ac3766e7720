"""Amnesia faults: a node's state directory is wiped, or restored from an old copy (docs/internals/consensus.md)."""

import copy

import pytest

from appliance.cluster.raft.election import ElectionOutcome, Tally
from appliance.cluster.raft.fault_detection import AmnesiaDetector, LostEntries
from appliance.cluster.raft.messages import NULL_ENTRY_ID, Ping, QuorumCertificate, Vote
from tests.memberships import make_membership
from tests.simulated.raft.disk import Disk
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    TIMEOUT,
    RaftCluster,
    cluster_with_leader,
    make_leader,
    make_qc,
    make_voters,
)


def wipe(cluster: RaftCluster, name: str) -> None:
    """Restart a node with an empty disk."""
    cluster.replace_disk(name, Disk(cluster.disks[name].bootstrap))


def cluster_with_commits(size: int, *, bft_mode: bool = False) -> RaftCluster:
    """Return a cluster led by a, in which every node has seen who signed for an entry."""
    cluster = RaftCluster(size, bft_mode=bft_mode)
    cluster.campaign("a")
    cluster.propose("a", b"1", b"2")
    cluster.advance(2 * HEARTBEAT)
    return cluster


def test_wiped_follower_catches_up() -> None:
    cluster = cluster_with_commits(3)
    wipe(cluster, "b")
    cluster.down = {"c"}
    cluster.propose("a", b"3")
    cluster.advance(4 * HEARTBEAT)
    assert cluster.data("a") == cluster.data("b") == [b"1", b"2", b"3"]


def test_two_node_cluster_survives_loss_of_one_disk() -> None:
    cluster = cluster_with_commits(2)
    wipe(cluster, "b")
    cluster.start("a")
    cluster.campaign("b")
    assert cluster.leaders() == set()
    cluster.campaign("a")
    cluster.advance(4 * HEARTBEAT)
    assert cluster.data("b") == cluster.data("a") == [b"1", b"2"]


@pytest.mark.parametrize("wiped", [False, True])
def test_rolled_back_voter_cannot_help_overwrite_committed_entry(wiped: bool) -> None:
    cluster = cluster_with_leader(3)
    old = Disk(cluster.disks["b"].bootstrap) if wiped else copy.copy(cluster.disks["b"])
    cluster.propose("a", b"1", b"2")  # c persists the signers that it saw along with the next entry
    cluster.down = {"c"}
    cluster.propose("a", b"only a and b hold this")
    cluster.replace_disk("b", old)
    cluster.start("c")
    cluster.down = {"a"}
    for name in "cbcbc":
        cluster.campaign(name)
        assert cluster.leaders() == {"a"}, "b and c alone would replace the last entry"
    cluster.start("a")
    cluster.down = set()
    cluster.advance(10 * TIMEOUT)
    assert [cluster.data(name) for name in "abc"] == [[b"1", b"2", b"only a and b hold this"]] * 3


@pytest.mark.parametrize("bft_mode", [False, True])
def test_four_nodes_tolerate_one_wiped_voter_only_in_bft_mode(bft_mode: bool) -> None:
    """Without BFT mode c needs all four votes, because it can't tell what b has forgotten."""
    cluster = cluster_with_commits(4, bft_mode=bft_mode)
    cluster.down = {"d"}
    cluster.propose("a", b"3")
    cluster.down = {"a"}
    wipe(cluster, "b")
    cluster.advance(10 * TIMEOUT)
    assert cluster.leaders() - {"a"} == ({"c"} if bft_mode else set())
    cluster.start("a")
    cluster.down = set()
    cluster.advance(10 * TIMEOUT)
    (leader,) = cluster.leaders()
    cluster.propose(leader, b"4")
    cluster.advance(2 * HEARTBEAT)
    assert cluster.data("b") == [b"1", b"2", b"3", b"4"]


def test_wiped_node_waiting_to_join_does_not_elect_removed_node() -> None:
    """Otherwise a node that missed the removals could lead the old membership alongside the current one."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    for name in "cb":
        cluster.nodes["a"].remove_member(name, cluster.now)
        cluster.deliver_all()
        cluster.advance(HEARTBEAT)
    assert set(cluster.nodes["a"].voters.voters) == {"a"}
    cluster.replace_disk("b", Disk(make_voters(1)))
    cluster.down = set()
    cluster.cut("a", "b", "c")
    for _ in range(5):
        cluster.campaign("c")
        assert "c" not in cluster.leaders()


def test_amnesia_fault_is_reported_until_node_catches_up() -> None:
    cluster = cluster_with_commits(3)
    cluster.ping_all()
    wipe(cluster, "b")
    cluster.cut("a", "b")
    cluster.ping_all()
    assert [raft.amnesia_faults for raft in cluster.nodes.values()] == [[], [], [LostEntries("b", 4, 0)]]
    cluster.cuts = set()
    cluster.advance(10 * TIMEOUT)
    cluster.ping_all()
    assert [raft.amnesia_faults for raft in cluster.nodes.values()] == [[], [], []]


def test_detector_flags_only_nodes_that_restart_behind_their_commit_vote() -> None:
    detector, raft = AmnesiaDetector({}), make_leader(3)
    point, before = raft.log.last_point, (1, 1)
    for name in "abc":
        detector.on_ping(name, Ping(b"first", before))
    detector.record_qc(make_qc(Vote("held", raft.voters.key, point), "a", "b"))
    detector.record_qc(make_qc(Vote("sure", raft.voters.key, point), "b", "c"))
    assert [detector.is_intact(name, before) for name in "abc"] == [True, False, False]
    for name in "abc":
        detector.on_ping(name, Ping(b"first", before))
    assert detector.faults == [], "a ping may be delayed"
    for name in "abc":
        detector.on_ping(name, Ping(b"second", before))
    assert detector.faults == [LostEntries("b", point.index, 1), LostEntries("c", point.index, 1)]
    detector.retain("ac")
    assert detector.faults == [LostEntries("c", point.index, 1)]
    assert detector.is_intact("b", NULL_ENTRY_ID), "a node that is added again starts with an empty log"


@pytest.mark.parametrize(
    ("size", "bft_mode", "intact", "amnesiac", "outcome"),
    [
        (2, False, "a", "b", ElectionOutcome.WON),
        (3, False, "a", "b", ElectionOutcome.PENDING),
        (3, False, "ac", "b", ElectionOutcome.WON),
        (3, False, "a", "bc", ElectionOutcome.PENDING),
        (4, False, "ab", "c", ElectionOutcome.PENDING),
        (4, False, "ab", "cd", ElectionOutcome.WON),
        (4, False, "a", "bcd", ElectionOutcome.PENDING),
        (4, True, "ab", "c", ElectionOutcome.WON),
        (4, True, "a", "bc", ElectionOutcome.PENDING),
        (5, True, "abc", "d", ElectionOutcome.WON),
        (5, True, "ab", "cd", ElectionOutcome.PENDING),
    ],
)
def test_tally_counts_amnesiac_voters_as_faulty_unless_vote_is_unanimous(
    size: int, bft_mode: bool, intact: str, amnesiac: str, outcome: ElectionOutcome
) -> None:
    """As long as the amnesiac voters are not a quorum, every committed entry is on at least one other voter."""
    tally = Tally(make_voters(size, bft_mode=bft_mode))
    for voter in intact + amnesiac:
        tally.record(voter, True, amnesiac=voter in amnesiac)
    assert tally.outcome is outcome


def wipe_and_join(cluster: RaftCluster, name: str) -> None:
    """Restart a node with an empty disk and ``join = true``."""
    cluster.replace_disk(name, Disk(make_membership(cluster.nodes.keys() - {name})))


def test_wiped_joining_node_does_not_vote_based_on_old_certificate() -> None:
    cluster = RaftCluster(3)
    cluster.should_drop = lambda _sender, to, message: (
        to == "c" and isinstance(message, QuorumCertificate) and message.vote.kind == "sure"
    )
    cluster.campaign("a")  # c has seen no commit certificate, so it can't notice what b forgets
    cluster.down, cluster.should_drop = {"c"}, lambda _sender, _to, _message: False
    cluster.propose("a", b"on a and b")
    wipe_and_join(cluster, "b")
    cluster.down = {"a"}
    for _ in range(2):
        cluster.advance(10 * TIMEOUT)
        assert cluster.leaders() <= {"a"}
        cluster.start("b")
    cluster.down = set()
    cluster.advance(10 * TIMEOUT)
    assert cluster.data("b") == cluster.data("c") == [b"on a and b"]
    (leader,) = cluster.leaders()
    cluster.down = {leader}
    cluster.advance(10 * TIMEOUT)
    assert cluster.leaders() - {leader}, "b votes again once a leader has filled its log"


def test_wiped_joining_node_does_not_vote_based_on_its_old_promotion() -> None:
    cluster = cluster_with_commits(2, bft_mode=True)
    cluster.join("c")
    wipe_and_join(cluster, "c")
    cluster.nodes["a"].add_learner("c", "c", cluster.now)
    cluster.advance(2 * TIMEOUT)
    cluster.down = {"b"}
    cluster.propose("a", b"on a and c")
    wipe_and_join(cluster, "c")
    cluster.down = {"a"}
    cluster.sent.clear()
    cluster.advance(10 * TIMEOUT)
    assert "c" in cluster.nodes["c"].voters.voters
    assert not any(sender == "c" and getattr(message, "granted", False) for sender, _, message in cluster.sent)


def test_two_node_cluster_survives_disk_loss_of_node_configured_to_join() -> None:
    cluster = cluster_with_commits(2)
    wipe_and_join(cluster, "b")
    cluster.start("a")
    cluster.advance(10 * TIMEOUT)
    assert cluster.data("b") == [b"1", b"2"]
