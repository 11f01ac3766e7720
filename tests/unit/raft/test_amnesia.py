"""Amnesia faults: a node's state directory is wiped, or restored from an old copy (docs/internals/consensus.md)."""

import copy

import pytest

from appliance.raft import membership
from appliance.raft.election import ElectionOutcome, Tally
from appliance.raft.fault_detection import AmnesiaDetector, LostEntries
from appliance.raft.messages import NULL_ENTRY_ID, Ping, QuorumCertificate, Vote
from tests.simulation.raft.disk import Disk
from tests.unit.raft.harness import HEARTBEAT, TIMEOUT, Bench, leading, led, members, signed


def empty(bench: Bench, name: str) -> None:
    """Restart a node with an empty disk."""
    bench.replace_disk(name, Disk(bench.disks[name].bootstrap))


def settled(size: int, *, guarded: bool = False) -> Bench:
    """Return a cluster led by a, in which every node has seen who signed for an entry."""
    bench = Bench(size, guarded=guarded)
    bench.stand("a")
    bench.propose("a", b"1", b"2")
    bench.pass_time(2 * HEARTBEAT)
    return bench


def test_wiped_follower_catches_up() -> None:
    bench = settled(3)
    empty(bench, "b")
    bench.down = {"c"}
    bench.propose("a", b"3")
    bench.pass_time(4 * HEARTBEAT)
    assert bench.data("a") == bench.data("b") == [b"1", b"2", b"3"]


def test_two_node_cluster_survives_loss_of_one_disk() -> None:
    bench = settled(2)
    empty(bench, "b")
    bench.start("a")
    bench.stand("b")
    assert bench.leaders() == set()
    bench.stand("a")
    bench.pass_time(4 * HEARTBEAT)
    assert bench.data("b") == bench.data("a") == [b"1", b"2"]


@pytest.mark.parametrize("wiped", [False, True])
def test_rolled_back_voter_cannot_help_overwrite_committed_entry(wiped: bool) -> None:
    bench = led(3)
    old = Disk(bench.disks["b"].bootstrap) if wiped else copy.copy(bench.disks["b"])
    bench.propose("a", b"1", b"2")  # c persists the signers that it saw along with the next entry
    bench.down = {"c"}
    bench.propose("a", b"only a and b hold this")
    bench.replace_disk("b", old)
    bench.start("c")
    bench.down = {"a"}
    for name in "cbcbc":
        bench.stand(name)
        assert bench.leaders() == {"a"}, "b and c alone would replace the last entry"
    bench.start("a")
    bench.down = set()
    bench.pass_time(10 * TIMEOUT)
    assert [bench.data(name) for name in "abc"] == [[b"1", b"2", b"only a and b hold this"]] * 3


@pytest.mark.parametrize("bft_mode", [False, True])
def test_four_nodes_tolerate_one_wiped_voter_only_in_bft_mode(bft_mode: bool) -> None:
    """Without BFT mode c needs all four votes, because it can't tell what b has forgotten."""
    bench = settled(4, guarded=bft_mode)
    bench.down = {"d"}
    bench.propose("a", b"3")
    bench.down = {"a"}
    empty(bench, "b")
    bench.pass_time(10 * TIMEOUT)
    assert bench.leaders() - {"a"} == ({"c"} if bft_mode else set())
    bench.start("a")
    bench.down = set()
    bench.pass_time(10 * TIMEOUT)
    (leader,) = bench.leaders()
    bench.propose(leader, b"4")
    bench.pass_time(2 * HEARTBEAT)
    assert bench.data("b") == [b"1", b"2", b"3", b"4"]


def test_wiped_node_waiting_to_join_does_not_elect_removed_node() -> None:
    """Otherwise a node that missed the removals could lead the old membership alongside the current one."""
    bench = led(3)
    bench.down = {"c"}
    for name in "cb":
        bench.nodes["a"].remove_member(name, bench.now)
        bench.settle()
        bench.pass_time(HEARTBEAT)
    assert set(bench.nodes["a"].voters.voters) == {"a"}
    bench.replace_disk("b", Disk(members(1)))
    bench.down = set()
    bench.cut("a", "b", "c")
    for _ in range(5):
        bench.stand("c")
        assert "c" not in bench.leaders()


def test_amnesia_fault_is_reported_until_node_catches_up() -> None:
    bench = settled(3)
    bench.sign_life()
    empty(bench, "b")
    bench.cut("a", "b")
    bench.sign_life()
    assert [raft.amnesia_faults for raft in bench.nodes.values()] == [[], [], [LostEntries("b", 4, 0)]]
    bench.cuts = set()
    bench.pass_time(10 * TIMEOUT)
    bench.sign_life()
    assert [raft.amnesia_faults for raft in bench.nodes.values()] == [[], [], []]


def test_detector_flags_only_nodes_that_restart_behind_their_commit_vote() -> None:
    memory, raft = AmnesiaDetector({}), leading(3)
    mark, before = raft.log.last_point, (1, 1)
    for name in "abc":
        memory.on_ping(name, Ping(b"first", before))
    memory.record_qc(signed(Vote("held", raft.voters.key, mark), "a", "b"))
    memory.record_qc(signed(Vote("sure", raft.voters.key, mark), "b", "c"))
    assert [memory.is_intact(name, before) for name in "abc"] == [True, False, False]
    for name in "abc":
        memory.on_ping(name, Ping(b"first", before))
    assert memory.faults == [], "a ping may be delayed"
    for name in "abc":
        memory.on_ping(name, Ping(b"second", before))
    assert memory.faults == [LostEntries("b", mark.index, 1), LostEntries("c", mark.index, 1)]
    memory.retain("ac")
    assert memory.faults == [LostEntries("c", mark.index, 1)]
    assert memory.is_intact("b", NULL_ENTRY_ID), "a node that is added again starts with an empty log"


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
    tally = Tally(members(size, guarded=bft_mode))
    for voter in intact + amnesiac:
        tally.record(voter, True, amnesiac=voter in amnesiac)
    assert tally.outcome is outcome


def empty_to_join(bench: Bench, name: str) -> None:
    """Restart a node with an empty disk and ``join = true``."""
    bench.replace_disk(name, Disk(membership.make_membership(bench.nodes.keys() - {name})))


def test_wiped_joining_node_does_not_vote_based_on_old_certificate() -> None:
    bench = Bench(3)
    bench.lost = lambda _sender, to, message: (
        to == "c" and isinstance(message, QuorumCertificate) and message.claim.kind == "sure"
    )
    bench.stand("a")  # c has seen no commit certificate, so it can't notice what b forgets
    bench.down, bench.lost = {"c"}, lambda _sender, _to, _message: False
    bench.propose("a", b"on a and b")
    empty_to_join(bench, "b")
    bench.down = {"a"}
    for _ in range(2):
        bench.pass_time(10 * TIMEOUT)
        assert bench.leaders() <= {"a"}
        bench.start("b")
    bench.down = set()
    bench.pass_time(10 * TIMEOUT)
    assert bench.data("b") == bench.data("c") == [b"on a and b"]
    (leader,) = bench.leaders()
    bench.down = {leader}
    bench.pass_time(10 * TIMEOUT)
    assert bench.leaders() - {leader}, "b votes again once a leader has filled its log"


def test_wiped_joining_node_does_not_vote_based_on_its_old_promotion() -> None:
    bench = settled(2, guarded=True)
    bench.join("c")
    empty_to_join(bench, "c")
    bench.nodes["a"].add_learner("c", "c", bench.now)
    bench.pass_time(2 * TIMEOUT)
    bench.down = {"b"}
    bench.propose("a", b"on a and c")
    empty_to_join(bench, "c")
    bench.down = {"a"}
    bench.sent.clear()
    bench.pass_time(10 * TIMEOUT)
    assert "c" in bench.nodes["c"].voters.voters
    assert not any(sender == "c" and getattr(message, "granted", False) for sender, _, message in bench.sent)


def test_two_node_cluster_survives_disk_loss_of_node_configured_to_join() -> None:
    bench = settled(2)
    empty_to_join(bench, "b")
    bench.start("a")
    bench.pass_time(10 * TIMEOUT)
    assert bench.data("b") == [b"1", b"2"]
