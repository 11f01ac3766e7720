"""Membership changes: thesis, chapter 4; learners, 4.2.1; removing the leader, 4.2.2; the fix from raft-dev, 2015."""

import random
import zlib
from collections.abc import Callable

import msgspec
import pytest

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName
from appliance.common.settings import Consensus
from appliance.raft import membership
from appliance.raft.core import Raft
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import GENESIS, next_point
from appliance.raft.membership import Membership, check_size, decode_membership, encode_membership
from appliance.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    CertifiedConfigChange,
    Entry,
    EntryKind,
    LogPoint,
    RequestVote,
    SignedVote,
    Vote,
)
from appliance.raft.ready import Role
from appliance.raft.snapshot import PersistedLog
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.keys import VirtualKeys
from tests.unit.raft.harness import (
    T0,
    TIMEOUT,
    Bench,
    accept,
    appended,
    core,
    entries,
    follow,
    grant,
    leading,
    led,
    members,
    signed,
)

MANY = Membership({f"node{number}": f"10.0.0.{number} 7000 7001" for number in range(100)})


def voters(bench: Bench, name: NodeName) -> set[NodeName]:
    """Return the voters that a node knows."""
    return set(bench.nodes[name].voters.voters)


def test_only_first_leader_appends_initial_membership() -> None:
    bench = led(3)
    assert [entry.kind for entry in bench.applied["c"]] == ["leads", "members"]
    assert decode_membership(bench.applied["c"][1]) == members(3)
    bench.nodes["a"].transfer_leadership(bench.now, "b")
    bench.settle()
    assert [entry.kind for entry in bench.applied["c"]] == ["leads", "members", "leads"]


def test_node_joins_as_learner_and_is_promoted_after_catching_up() -> None:
    """Thesis, 4.2.1: a new server must not slow down commits, nor vote before it has caught up."""
    bench = led(3)
    a = bench.nodes["a"]
    for number in range(300):
        a.propose(b"%d" % number + bytes(200), bench.now)
        bench.settle()
    bench.join("d")
    a.add_learner("d", "there", bench.now)
    bench.settle()
    assert set(a.log.membership.learners) == {"d"}
    assert a.log.membership.address("d") == "there"
    bench.pass_time(2 * TIMEOUT)
    assert voters(bench, "d") == voters(bench, "a") == set("abcd")
    assert bench.nodes["d"].log.commit == a.log.commit
    bench.down = {"a"}
    bench.stand("d")
    assert bench.nodes["d"].is_established_leader


def test_learner_neither_campaigns_nor_counts_toward_quorum() -> None:
    bench = led(3)
    bench.join("d")
    bench.down = {"d"}
    bench.nodes["a"].add_learner("d", "d", bench.now)
    bench.settle()
    assert bench.nodes["a"].propose(b"x", bench.now) is not None
    bench.settle()
    assert bench.applied["b"][-1].data == b"x"
    assert bench.nodes["d"].next_deadline == float("inf")
    bench.nodes["d"].tick(Monotonic(1e9))
    assert bench.nodes["d"].role is Role.FOLLOWER
    bench.down = {"b", "d"}
    assert bench.nodes["a"].propose(b"y", bench.now) is not None
    bench.settle()
    assert bench.applied["c"][-1].data == b"y"


def test_joining_node_never_campaigns_before_it_is_added() -> None:
    bench = led(1)
    bench.join("b")
    bench.pass_time(20 * TIMEOUT)
    assert bench.nodes["b"].role is Role.FOLLOWER
    bench.nodes["a"].add_learner("b", "b", bench.now)
    bench.pass_time(2 * TIMEOUT)
    assert voters(bench, "b") == {"a", "b"}


def test_removed_follower_learns_of_removal_and_stops_sending() -> None:
    bench = led(3)
    bench.nodes["a"].remove_member("c", bench.now)
    bench.settle()
    assert voters(bench, "c") == {"a", "b"}
    assert bench.nodes["c"].next_deadline == float("inf")
    bench.sent.clear()
    bench.pass_time(10 * TIMEOUT)
    assert not any("c" in {sender, to} for sender, to, _ in bench.sent)
    assert bench.nodes["a"].is_established_leader


def test_node_that_missed_its_removal_is_notified_when_it_campaigns() -> None:
    bench = led(3)
    bench.down = {"c"}
    bench.nodes["a"].remove_member("c", bench.now)
    bench.settle()
    assert voters(bench, "c") == set("abc")
    bench.down = set()
    bench.pass_time(5 * TIMEOUT)
    assert voters(bench, "c") == set("ab")
    assert bench.nodes["c"].next_deadline == float("inf")
    bench.sent.clear()
    bench.pass_time(10 * TIMEOUT)
    assert not any("c" in {sender, to} for sender, to, _ in bench.sent)


def test_ready_reports_membership_change_when_node_is_removed() -> None:
    """Otherwise the operator would not be notified."""
    bench = led(3)
    bench.down = {"c"}
    bench.nodes["a"].remove_member("c", bench.now)
    bench.settle()
    bench.down = set()
    bench.lost = lambda _sender, _to, message: isinstance(message, CertifiedConfigChange)
    bench.pass_time(5 * TIMEOUT)
    bench.nodes["c"].step("a", next(m for _, _, m in bench.sent if isinstance(m, CertifiedConfigChange)), bench.now)
    assert voters(bench, "c") == set("ab")
    assert bench.nodes["c"].ready().members_changed


def test_removed_node_with_divergent_log_is_notified() -> None:
    """The node was briefly leader, before anything was prepared."""
    logs = {"a": entries(1, 2, 2, 2), "b": entries(1, 2, 2, 2), "c": entries(1, 3, 3, 3, 3)}
    bench = Bench(3, logs, {name: HardState(4) for name in "abc"})
    bench.down = {"c"}
    bench.stand("a")
    bench.nodes["a"].remove_member("c", bench.now)
    bench.pass_time(TIMEOUT)
    bench.down = set()
    bench.pass_time(5 * TIMEOUT)
    assert voters(bench, "c") == set("ab")


def test_node_that_missed_its_removal_does_not_disrupt_leader() -> None:
    """Thesis, 4.2.3."""
    bench = led(4)
    bench.down = {"d"}
    bench.nodes["a"].remove_member("d", bench.now)
    bench.pass_time(TIMEOUT)
    bench.down = set()
    bench.pass_time(20 * TIMEOUT)
    assert any(sender == "d" and isinstance(message, RequestVote) for sender, _, message in bench.sent)
    assert bench.nodes["a"].is_established_leader
    assert {bench.nodes[name].term for name in "abc"} == {1}


@pytest.mark.parametrize(
    ("size", "down", "removed", "unreachable"),
    [
        (3, "c", "b", "c"),
        (3, "c", "a", "c"),
        (5, "de", "c", "d, e"),
        (3, "c", "c", None),
        (5, "de", "d", None),
        (4, "d", "c", None),
        (3, "", "b", None),
        (2, "", "a", None),
    ],
)
def test_removal_is_rejected_if_it_leaves_no_live_quorum(
    size: int, down: str, removed: str, unreachable: str | None
) -> None:
    bench = led(size)
    bench.down = set(down)
    bench.pass_time(3 * TIMEOUT)
    a = bench.nodes["a"]
    if unreachable is not None:
        with pytest.raises(OperatorError, match=rf"lose its quorum.* can't reach {unreachable}\."):
            a.remove_member(removed, bench.now)
    else:
        a.remove_member(removed, bench.now)
    bench.pass_time(5 * TIMEOUT)
    (leader,) = bench.leaders()
    assert (removed in voters(bench, leader)) == (unreachable is not None)
    bench.propose(leader, b"goes on")
    assert bench.data(leader)[-1:] == [b"goes on"]


def test_removed_leader_leads_until_removal_is_committed() -> None:
    """Thesis, 4.2.2: a majority of the remaining voters must have the entry."""
    bench = led(3)
    a = bench.nodes["a"]
    bench.down = {"c"}
    a.remove_member("a", bench.now)
    bench.settle()
    assert (a.role, voters(bench, "a")) == (Role.LEADER, set("abc")), "b has the entry, and c does not: no majority"
    bench.down = set()
    bench.pass_time(TIMEOUT / 2)
    assert (a.role, a.next_deadline) == (Role.FOLLOWER, float("inf"))
    bench.pass_time(4 * TIMEOUT)
    assert voters(bench, "a") == voters(bench, "b") == {"b", "c"}
    assert any(bench.nodes[name].is_established_leader for name in "bc")


def test_node_still_votes_while_its_removal_is_uncommitted() -> None:
    """Thesis, 4.2.2: only a holds the entry, and b can't win without a's vote."""
    bench = led(2)
    bench.down = {"b"}
    bench.nodes["a"].remove_member("a", bench.now)
    bench.pass_time(2 * TIMEOUT)
    assert bench.nodes["a"].role is not Role.LEADER
    bench.start("b")
    bench.down = {"a"}
    bench.stand("b")
    assert bench.leaders() == set()
    bench.down = set()
    bench.pass_time(8 * TIMEOUT)
    (leader,) = bench.leaders()
    assert bench.nodes[leader].is_established_leader
    assert voters(bench, "a") == voters(bench, "b")


# --- one change at a time ---------------------------------------------------------------------------------------------


def test_change_takes_effect_when_committed_by_previous_voters() -> None:
    raft = leading(4)
    accept(raft, "b", "c")
    raft.remove_member("d", T0)
    accept(raft, "b")
    assert (set(raft.voters.voters), raft.log.committed_membership) == (set("abcd"), members(4))
    assert raft.log.membership == members(3), "a and b are a majority only of the new membership"
    accept(raft, "c")
    assert (set(raft.voters.voters), raft.log.committed_membership) == (set("abc"), members(3))


def test_concurrent_membership_change_is_rejected() -> None:
    """Thesis, 4.1: this guarantees that any two majorities overlap."""
    bench = led(3)
    a = bench.nodes["a"]
    bench.join("d")
    a.add_learner("d", "d", bench.now)  # not committed yet: nothing was delivered
    with pytest.raises(OperatorError, match="in progress"):
        a.add_learner("e", "e", bench.now)
    bench.settle()
    a.remove_member("b", bench.now)
    assert set(a.log.membership.names) == {"a", "c", "d"}


def signs(raft: Raft) -> list[int]:
    """Drain a core's output, and return the indices of the log points that it signed."""
    return [message.claim.mark.index for _, message in raft.ready().messages if isinstance(message, SignedVote)]


def changed(index: int, to: Membership) -> Entry:
    return Entry(index, 1, "members", encode_membership(to))


def test_follower_does_not_sign_second_change_before_first_is_committed() -> None:
    leader, raft = leading(3), core("b", 3)
    leader.propose(b"x", T0)
    follow(raft, "a", 1)
    raft.step("a", appended(raft, *leader.log.entries(1, 2), changed(3, members(4)), Entry(4, 1, "data", b"")), T0)
    assert signs(raft) == [4]
    raft.step("a", appended(raft, changed(5, members(5)), after=4), T0)
    raft.step("a", appended(raft, Entry(6, 1, "data", b""), after=5), T0)
    assert (signs(raft), raft.log.last_index) == ([], 6)
    mark = raft.log.point_at(4)
    assert mark is not None
    raft.step("a", signed(Vote("sure", members(3).key, mark), "a", "c"), T0)
    assert set(raft.voters.voters) == set("abcd")
    raft.step("a", appended(raft, after=6), T0)
    assert signs(raft) == [6]


@pytest.mark.parametrize(
    "to", [membership.make_membership("abcde", bft_mode=False), membership.make_membership("a", bft_mode=False)]
)
def test_follower_does_not_sign_change_of_two_members_at_once(to: Membership) -> None:
    leader, raft = leading(3), core("b", 3)
    follow(raft, "a", 1)
    raft.step("a", appended(raft, *leader.log.entries(1, 2), changed(3, to)), T0)
    assert signs(raft) == []


def with_learner() -> Raft:
    """Return core a as the new leader of term 2, with voters b and c, and learner d."""
    return leading(3, [*entries(1), changed(2, Membership(members(3).voters, {"d": "d"}))])


def beat(raft: Raft, name: NodeName, now: float = T0) -> None:
    """Have a fully caught-up follower reply to a heartbeat."""
    raft.step(name, AppendEntriesReply(raft.term, True, raft.log.last_index, raft.log.commit), Monotonic(now))


def test_promotion_waits_for_first_commit_of_term() -> None:
    """As for any other change: "bug in single-server membership changes"."""
    raft = with_learner()
    beat(raft, "d")
    assert set(raft.log.membership.learners) == {"d"}
    accept(raft, "b")
    beat(raft, "d")
    assert set(raft.log.membership.voters) == set("abcd")


def test_promotion_waits_for_pending_membership_change() -> None:
    raft = with_learner()
    accept(raft, "b", "c")
    raft.remove_member("c", T0)
    beat(raft, "d")
    assert (set(raft.log.membership.voters), set(raft.log.membership.learners)) == ({"a", "b"}, {"d"})
    accept(raft, "b")
    beat(raft, "d")
    assert set(raft.log.membership.voters) == set("abd")


def test_unresponsive_learner_is_not_promoted() -> None:
    """It would increase the quorum size without being able to vote."""
    raft = with_learner()
    beat(raft, "d")
    for tenth in range(26):
        beat(raft, "b", tenth / 10 * TIMEOUT)
    accept(raft, "b")
    beat(raft, "b", 2.5 * TIMEOUT)
    assert set(raft.log.membership.learners) == {"d"}
    beat(raft, "d", 2.6 * TIMEOUT)
    assert set(raft.log.membership.voters) == set("abcd")


def test_snapshot_contains_only_committed_membership() -> None:
    bench = led(3)
    bench.nodes["a"].add_learner("d", "d", bench.now)
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"", keep=0)
    snapshot = bench.nodes["a"].log.snapshot
    assert snapshot is not None
    assert snapshot.membership == members(3)
    assert bench.nodes["a"].log.membership.names == set("abcd")


def test_membership_change_is_rejected_before_first_commit_of_term() -> None:
    """Ongaro, raft-dev, 10 July 2015: "bug in single-server membership changes"."""
    raft = leading(4, entries(1), HardState(1, commit=1))
    with pytest.raises(OperatorError, match="only just elected"):
        raft.add_learner("e", "e", T0)
    accept(raft, "b", "c")
    raft.add_learner("e", "e", T0)


def test_invalid_membership_changes_raise_operator_error() -> None:
    bench = led(3)
    a, b = bench.nodes["a"], bench.nodes["b"]
    attempts: list[tuple[Callable[[], None], str]] = [
        (lambda: a.add_learner("b", "b", bench.now), "b is already a member"),
        (lambda: a.remove_member("z", bench.now), "z is not a member"),
        (lambda: b.add_learner("d", "d", bench.now), "not the leader"),
        (lambda: b.remove_member("a", bench.now), "not the leader"),
        (lambda: a.add_learner("d", "p" * 301, bench.now), "at most 300"),
        (lambda: a.add_learner("D", "d", bench.now), "lowercase DNS name"),
        (lambda: led(1).nodes["a"].remove_member("a", T0), "last voter"),
    ]
    for change, sentence in attempts:
        with pytest.raises(OperatorError, match=sentence):
            change()
    a.resign(bench.now)
    with pytest.raises(OperatorError, match="transferring leadership"):
        a.add_learner("d", "d", bench.now)


def test_overwritten_membership_entry_reverts_to_previous_membership() -> None:
    """Thesis, 4.1."""
    leader, raft = leading(3), core("b", 3)
    follow(raft, "a", 1)
    raft.step("a", appended(raft, *leader.log.entries(1, 2), changed(3, members(4))), T0)
    assert (raft.log.membership, raft.log.committed_membership) == (members(4), members(3))
    follow(raft, "c", 2)
    raft.step("c", appended(raft, Entry(3, 2, "leads", b"c"), after=2), T0)
    assert raft.log.membership == members(3)
    assert raft.ready().members_changed
    assert not raft.ready().members_changed


def test_membership_survives_restart() -> None:
    bench = led(4)
    bench.nodes["a"].remove_member("d", bench.now)
    bench.settle()
    bench.start("b")
    assert (voters(bench, "b"), bench.nodes["b"].log.membership) == (set("abc"), members(3))


def test_malformed_membership_is_rejected() -> None:
    for bad in (Membership({}), Membership({"a": "a"}, {"a": "a"})):
        with pytest.raises(RemoteError, match="without a voter"):
            decode_membership(Entry(1, 1, "members", encode_membership(bad)))
    with pytest.raises(RemoteError, match="malformed membership"):
        decode_membership(Entry(1, 1, "members", b"\xff"))


def test_hundred_members_fit_in_one_entry() -> None:
    assert decode_membership(Entry(1, 1, "members", encode_membership(check_size(MANY)))) == MANY
    compressed = zlib.compress(msgspec.msgpack.encode(MANY), level=9)
    assert decode_membership(Entry(1, 1, "members", compressed)) == MANY, "as earlier versions wrote it"


def test_membership_larger_than_entry_limit_raises_operator_error() -> None:
    too_many = Membership({f"node{number}": "a" * 300 for number in range(1000)})
    with pytest.raises(OperatorError, match=r"1000 members .* the cluster is full"):
        check_size(too_many)


@pytest.mark.parametrize(
    "data",
    [
        zlib.compress(bytes(2**24), level=9),
        zlib.compress(msgspec.msgpack.encode(MANY)) + b"x",
        zlib.compress(msgspec.msgpack.encode(MANY))[:-1],
        zlib.compress(b"no membership"),
        zlib.compress(zlib.compress(msgspec.msgpack.encode(MANY))),
        b"x",
    ],
)
def test_malformed_compressed_membership_is_rejected(data: bytes) -> None:
    with pytest.raises(RemoteError, match="malformed membership"):
        decode_membership(Entry(1, 1, "members", data))


def test_leader_replicates_initial_membership_to_hundred_members() -> None:
    raft = Raft(
        node="node0",
        bootstrap=MANY,
        settings=Consensus(),
        hard_state=HardState(),
        persisted=PersistedLog(),
        random=random.Random(0),
        now=T0,
        keys=VirtualKeys("node0"),
    )
    others = sorted(MANY.voters.keys() - {"node0"})
    raft.tick(raft.next_deadline)
    for _ in ("pre-vote", "election"):
        grant(raft, *others[:50])
    raft.ready()
    for follower in others:
        raft.step(follower, AppendEntriesReply(1, True, 1, 0), T0)
    told = {
        name: decode_membership(entry)
        for name, message in raft.ready().messages
        if isinstance(message, AppendEntries)
        for entry in message.entries
        if entry.kind == "members"
    }
    assert told == dict.fromkeys(others, MANY)
    accept(raft, *others[:50])
    assert raft.log.commit == raft.log.last_index == 2


# --- returning and joining nodes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("restart", [False, True])
def test_node_that_missed_membership_changes_catches_up(restart: bool) -> None:
    """Each change is certified by the previous voters."""
    bench = led(7)
    bench.down = {"g"}
    for name in "bcd":
        (leader,) = bench.leaders()
        bench.nodes[leader].remove_member(name, bench.now)
        bench.pass_time(2 * TIMEOUT)
    (leader,) = bench.leaders()
    bench.nodes[leader].enable_bft(bench.now)
    bench.pass_time(2 * TIMEOUT)
    assert voters(bench, "g") == set("abcdefg")
    if restart:
        bench.start("g")
    bench.down = set(bench.nodes) - set("aefg")  # the removed nodes can't help
    bench.sent.clear()
    bench.pass_time(2 * TIMEOUT)
    assert any(to == "g" and isinstance(message, CertifiedConfigChange) for _, to, message in bench.sent)
    (leader,) = bench.leaders()
    bench.propose(leader, b"x")
    assert (bench.nodes["g"].voters, bench.data("g")) == (membership.make_membership("aefg"), [b"x"])


@pytest.mark.parametrize("configured_bft", [False, True])
def test_joining_node_trusts_only_quorum_of_configured_members(configured_bft: bool) -> None:
    bench = led(3)
    bench.join("d")
    bench.replace_disk("d", Disk(members(3, guarded=configured_bft)))
    d, key = bench.nodes["d"], members(3).key
    for claimed, signers in (
        (key, "a"),
        (key, "axyz"),
        (members(1).key, "a"),
        (membership.make_membership("xyz").key, "xyz"),
    ):
        d.step("a", signed(Vote("vote", claimed, GENESIS, 9, "a"), *signers), bench.now)
        assert d.leader is None
    bench.nodes["a"].add_learner("d", "d", bench.now)
    bench.pass_time(TIMEOUT)
    assert (d.leader, voters(bench, "d")) == ("a", set("abcd"))


# --- BFT mode ---------------------------------------------------------------------------------------------------------


def test_enabling_bft_permanently_increases_quorum() -> None:
    bench = led(5)
    bench.nodes["a"].enable_bft(bench.now)
    bench.pass_time(TIMEOUT)
    with pytest.raises(OperatorError, match="already enabled"):
        bench.nodes["a"].enable_bft(bench.now)
    bench.down = {"e"}
    bench.propose("a", b"four of five")
    bench.down = {"d", "e"}
    bench.propose("a", b"three of five")
    assert bench.data("b") == [b"four of five"]
    bench.down = set()
    bench.start("b")
    bench.pass_time(4 * TIMEOUT)
    (leader,) = bench.leaders()
    bench.nodes[leader].remove_member("e", bench.now)
    bench.pass_time(TIMEOUT)
    assert all(bench.nodes[name].voters == members(4, guarded=True) for name in "abcd")


def test_enabling_bft_is_rejected_while_too_few_members_are_up() -> None:
    bench = led(5)
    bench.down = {"d", "e"}
    bench.pass_time(3 * TIMEOUT)
    with pytest.raises(OperatorError, match=r"4 of its 5 voters .* can't reach d, e"):
        bench.nodes["a"].enable_bft(bench.now)
    bench.down = {"e"}
    bench.pass_time(TIMEOUT)
    bench.nodes["a"].enable_bft(bench.now)
    bench.settle()
    assert bench.nodes["a"].voters.guarded


def test_leader_requires_bft_quorum_to_commit_enabling_bft() -> None:
    raft = leading(5)
    accept(raft, "b", "c", "d")
    raft.enable_bft(T0)
    accept(raft, "b", "c")
    assert not raft.voters.guarded
    accept(raft, "d")
    assert raft.voters.guarded


def test_follower_rejects_config_change_that_disables_bft() -> None:
    bench = Bench(4, guarded=True)
    bench.stand("a")
    b = bench.nodes["b"]
    b.step("a", appended(b, changed(3, members(4)), after=2), bench.now)
    assert signs(b) == []


def certified_change(kind: EntryKind, new: Membership, by: Membership) -> CertifiedConfigChange:
    """Return a change of the voters that all of ``by`` have signed."""
    before = next_point(GENESIS, Entry(1, 1, "leads", b"a"))
    entry = Entry(2, 1, kind, encode_membership(new))
    return CertifiedConfigChange(before, entry, (), signed(Vote("sure", by.key, next_point(before, entry)), *by.voters))


@pytest.mark.parametrize(
    ("kind", "new"),
    [
        ("data", members(3, guarded=True)),
        ("no-op", members(3, guarded=True)),
        ("leads", members(3, guarded=True)),
        ("members", members(2, guarded=True)),
        ("members", membership.make_membership("abce")),
        ("members", members(4, guarded=False)),
    ],
)
def test_certified_entry_that_is_not_single_voter_change_is_rejected(kind: EntryKind, new: Membership) -> None:
    raft = Bench(4, guarded=True).nodes["b"]
    before = raft.voters
    with pytest.raises(RemoteError, match="a membership change"):
        raft.step("a", certified_change(kind, new, before), T0)
    assert raft.voters == before
    raft.step("a", certified_change("members", members(3, guarded=True), before), T0)
    assert set(raft.voters.voters) == set("abc")


def test_former_voters_cannot_certify_change_two_steps_from_current_voters() -> None:
    raft = Bench(4, guarded=True).nodes["b"]
    former = raft.voters
    raft.step("a", certified_change("members", members(5, guarded=True), former), T0)
    before = LogPoint(1, 2, bytes(32))
    entry = Entry(3, 1, "members", encode_membership(members(3, guarded=True)))
    proof = signed(Vote("sure", former.key, next_point(before, entry)), *former.voters)
    raft.step("a", CertifiedConfigChange(before, entry, (), proof), T0)
    assert set(raft.voters.voters) == set("abcde")


def test_node_that_missed_changes_in_version_0_1_accepts_next_certified_change() -> None:
    raft = core("b", 3)
    raft.step("a", certified_change("members", members(5), by=members(4)), T0)
    assert set(raft.voters.voters) == set("abcde")
