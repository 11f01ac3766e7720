"""Disks that go back: a node's folder is emptied, or replaced by an old copy (docs/internals/consensus.md)."""

import copy

import pytest

from appliance.raft import membership
from appliance.raft.election import ElectionOutcome, Tally
from appliance.raft.fault_detection import AmnesiaDetector, LostEntries
from appliance.raft.messages import NULL_ENTRY_ID, Ping, QuorumCertificate, Vote
from tests.simulation.raft.disk import Disk
from tests.unit.raft.harness import HEARTBEAT, TIMEOUT, Bench, leading, led, members, signed


def empty(bench: Bench, name: str) -> None:
    """Start a node with an empty folder."""
    bench.replace_disk(name, Disk(bench.disks[name].bootstrap))


def settled(size: int, *, guarded: bool = False) -> Bench:
    """Return a cluster that a leads, in which all know who has signed for an entry."""
    bench = Bench(size, guarded=guarded)
    bench.stand("a")
    bench.propose("a", b"1", b"2")
    bench.pass_time(2 * HEARTBEAT)
    return bench


def test_an_emptied_disk_is_filled_again() -> None:
    bench = settled(3)
    empty(bench, "b")
    bench.down = {"c"}
    bench.propose("a", b"3")
    bench.pass_time(4 * HEARTBEAT)
    assert bench.data("a") == bench.data("b") == [b"1", b"2", b"3"]


def test_two_members_get_over_the_loss_of_one_disk() -> None:
    bench = settled(2)
    empty(bench, "b")
    bench.start("a")
    bench.stand("b")
    assert bench.leaders() == set()
    bench.stand("a")
    bench.pass_time(4 * HEARTBEAT)
    assert bench.data("b") == bench.data("a") == [b"1", b"2"]


@pytest.mark.parametrize("emptied", [False, True])
def test_a_disk_that_went_back_helps_nobody_of_three_to_replace_what_is_committed(emptied: bool) -> None:
    bench = led(3)
    old = Disk(bench.disks["b"].bootstrap) if emptied else copy.copy(bench.disks["b"])
    bench.propose("a", b"1", b"2")  # c writes what it saw with the next entry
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


@pytest.mark.parametrize("guarded", [False, True])
def test_of_four_that_bear_a_liar_one_disk_may_go_back(guarded: bool) -> None:
    """Else c would need all four, for it can't tell what b has forgotten."""
    bench = settled(4, guarded=guarded)
    bench.down = {"d"}
    bench.propose("a", b"3")
    bench.down = {"a"}
    empty(bench, "b")
    bench.pass_time(10 * TIMEOUT)
    assert bench.leaders() - {"a"} == ({"c"} if guarded else set())
    bench.start("a")
    bench.down = set()
    bench.pass_time(10 * TIMEOUT)
    (leader,) = bench.leaders()
    bench.propose(leader, b"4")
    bench.pass_time(2 * HEARTBEAT)
    assert bench.data("b") == [b"1", b"2", b"3", b"4"]


def test_an_emptied_node_that_waits_to_join_helps_nobody_to_lead() -> None:
    """Else a node that missed the removals makes itself the leader of the former cluster beside the present one."""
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


def test_all_know_whose_disk_went_back_until_it_is_filled() -> None:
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


def test_only_who_starts_with_less_than_it_was_sure_of_has_forgotten() -> None:
    memory, raft = AmnesiaDetector({}), leading(3)
    mark, before = raft.log.last_point, (1, 1)
    for name in "abc":
        memory.on_ping(name, Ping(b"first", before))
    memory.record_qc(signed(Vote("held", raft.voters.key, mark), "a", "b"))
    memory.record_qc(signed(Vote("sure", raft.voters.key, mark), "b", "c"))
    assert [memory.is_intact(name, before) for name in "abc"] == [True, False, False]
    for name in "abc":
        memory.on_ping(name, Ping(b"first", before))
    assert memory.faults == [], "a sign of life may come late"
    for name in "abc":
        memory.on_ping(name, Ping(b"second", before))
    assert memory.faults == [LostEntries("b", mark.index, 1), LostEntries("c", mark.index, 1)]
    memory.retain("ac")
    assert memory.faults == [LostEntries("c", mark.index, 1)]
    assert memory.is_intact("b", NULL_ENTRY_ID), "who is added again begins with an empty log"


@pytest.mark.parametrize(
    ("size", "guarded", "sound", "forgetful", "outcome"),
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
def test_forgetful_voters_count_as_liars_unless_all_give_their_vote(
    size: int, guarded: bool, sound: str, forgetful: str, outcome: ElectionOutcome
) -> None:
    """Each committed entry is on one of the others at least, as long as the forgetful ones are no quorum."""
    tally = Tally(members(size, guarded=guarded))
    for voter in sound + forgetful:
        tally.record(voter, True, amnesiac=voter in forgetful)
    assert tally.outcome is outcome


def empty_to_join(bench: Bench, name: str) -> None:
    """Start a node with an empty folder and ``join = true``."""
    bench.replace_disk(name, Disk(membership.make_membership(bench.nodes.keys() - {name})))


def test_an_emptied_node_that_joins_does_not_vote_on_an_old_certificate() -> None:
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


def test_an_emptied_node_that_joins_does_not_vote_on_its_old_promotion() -> None:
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


def test_two_members_get_over_the_loss_of_the_disk_of_one_that_joined() -> None:
    bench = settled(2)
    empty_to_join(bench, "b")
    bench.start("a")
    bench.pass_time(10 * TIMEOUT)
    assert bench.data("b") == [b"1", b"2"]
