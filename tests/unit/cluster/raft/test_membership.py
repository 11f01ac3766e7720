"""Membership changes: thesis, chapter 4; learners, 4.2.1; removing the leader, 4.2.2; the fix from raft-dev, 2015."""

import random
import zlib
from collections.abc import Callable

import msgspec
import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.membership import Membership, check_size, decode_membership, encode_membership
from appliance.cluster.raft.messages import (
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
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.snapshot import PersistedLog
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.keys import VirtualKeys
from tests.unit.cluster.raft.harness import (
    T0,
    TIMEOUT,
    RaftCluster,
    acknowledge,
    cluster_with_leader,
    follow,
    grant_votes,
    make_append,
    make_entries,
    make_leader,
    make_qc,
    make_raft,
    make_voters,
)

HUNDRED_MEMBERS = Membership({f"node{number}": f"10.0.0.{number} 7000 7001" for number in range(100)})


def voters(cluster: RaftCluster, name: NodeName) -> set[NodeName]:
    """Return the voters that a node knows."""
    return set(cluster.nodes[name].voters.voters)


def test_only_first_leader_appends_initial_membership() -> None:
    cluster = cluster_with_leader(3)
    assert [entry.kind for entry in cluster.applied["c"]] == ["leads", "members"]
    assert decode_membership(cluster.applied["c"][1]) == make_voters(3)
    cluster.nodes["a"].transfer_leadership(cluster.now, "b")
    cluster.deliver_all()
    assert [entry.kind for entry in cluster.applied["c"]] == ["leads", "members", "leads"]


@pytest.mark.slow
def test_node_joins_as_learner_and_is_promoted_after_catching_up() -> None:
    """Thesis, 4.2.1: a new server must not slow down commits, nor vote before it has caught up."""
    cluster = cluster_with_leader(3)
    a = cluster.nodes["a"]
    for number in range(300):
        a.propose(b"%d" % number + bytes(200), cluster.now)
        cluster.deliver_all()
    cluster.join("d")
    a.add_learner("d", "there", cluster.now)
    cluster.deliver_all()
    assert set(a.log.membership.learners) == {"d"}
    assert a.log.membership.address("d") == "there"
    cluster.advance(2 * TIMEOUT)
    assert voters(cluster, "d") == voters(cluster, "a") == set("abcd")
    assert cluster.nodes["d"].log.commit == a.log.commit
    cluster.down = {"a"}
    cluster.campaign("d")
    assert cluster.nodes["d"].is_established_leader


def test_learner_neither_campaigns_nor_counts_toward_quorum() -> None:
    cluster = cluster_with_leader(3)
    cluster.join("d")
    cluster.down = {"d"}
    cluster.nodes["a"].add_learner("d", "d", cluster.now)
    cluster.deliver_all()
    assert cluster.nodes["a"].propose(b"x", cluster.now) is not None
    cluster.deliver_all()
    assert cluster.applied["b"][-1].data == b"x"
    assert cluster.nodes["d"].next_deadline == float("inf")
    cluster.nodes["d"].tick(Monotonic(1e9))
    assert cluster.nodes["d"].role is Role.FOLLOWER
    cluster.down = {"b", "d"}
    assert cluster.nodes["a"].propose(b"y", cluster.now) is not None
    cluster.deliver_all()
    assert cluster.applied["c"][-1].data == b"y"


def test_joining_node_never_campaigns_before_it_is_added() -> None:
    cluster = cluster_with_leader(1)
    cluster.join("b")
    cluster.advance(20 * TIMEOUT)
    assert cluster.nodes["b"].role is Role.FOLLOWER
    cluster.nodes["a"].add_learner("b", "b", cluster.now)
    cluster.advance(2 * TIMEOUT)
    assert voters(cluster, "b") == {"a", "b"}


def test_removed_follower_learns_of_removal_and_stops_sending() -> None:
    cluster = cluster_with_leader(3)
    cluster.nodes["a"].remove_member("c", cluster.now)
    cluster.deliver_all()
    assert voters(cluster, "c") == {"a", "b"}
    assert cluster.nodes["c"].next_deadline == float("inf")
    cluster.sent.clear()
    cluster.advance(10 * TIMEOUT)
    assert not any("c" in {sender, to} for sender, to, _ in cluster.sent)
    assert cluster.nodes["a"].is_established_leader


def test_node_that_missed_its_removal_is_notified_when_it_campaigns() -> None:
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.nodes["a"].remove_member("c", cluster.now)
    cluster.deliver_all()
    assert voters(cluster, "c") == set("abc")
    cluster.down = set()
    cluster.advance(5 * TIMEOUT)
    assert voters(cluster, "c") == set("ab")
    assert cluster.nodes["c"].next_deadline == float("inf")
    cluster.sent.clear()
    cluster.advance(10 * TIMEOUT)
    assert not any("c" in {sender, to} for sender, to, _ in cluster.sent)


def test_ready_reports_membership_change_when_node_is_removed() -> None:
    """Otherwise the operator would not be notified."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.nodes["a"].remove_member("c", cluster.now)
    cluster.deliver_all()
    cluster.down = set()
    cluster.should_drop = lambda _sender, _to, message: isinstance(message, CertifiedConfigChange)
    cluster.advance(5 * TIMEOUT)
    cluster.nodes["c"].step(
        "a", next(m for _, _, m in cluster.sent if isinstance(m, CertifiedConfigChange)), cluster.now
    )
    assert voters(cluster, "c") == set("ab")
    assert cluster.nodes["c"].ready().members_changed


def test_removed_node_with_divergent_log_is_notified() -> None:
    """The node was briefly leader, before anything was prepared."""
    logs = {"a": make_entries(1, 2, 2, 2), "b": make_entries(1, 2, 2, 2), "c": make_entries(1, 3, 3, 3, 3)}
    cluster = RaftCluster(3, logs, {name: HardState(4) for name in "abc"})
    cluster.down = {"c"}
    cluster.campaign("a")
    cluster.nodes["a"].remove_member("c", cluster.now)
    cluster.advance(TIMEOUT)
    cluster.down = set()
    cluster.advance(5 * TIMEOUT)
    assert voters(cluster, "c") == set("ab")


def test_node_that_missed_its_removal_does_not_disrupt_leader() -> None:
    """Thesis, 4.2.3."""
    cluster = cluster_with_leader(4)
    cluster.down = {"d"}
    cluster.nodes["a"].remove_member("d", cluster.now)
    cluster.advance(TIMEOUT)
    cluster.down = set()
    cluster.advance(20 * TIMEOUT)
    assert any(sender == "d" and isinstance(message, RequestVote) for sender, _, message in cluster.sent)
    assert cluster.nodes["a"].is_established_leader
    assert {cluster.nodes[name].term for name in "abc"} == {1}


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
    cluster = cluster_with_leader(size)
    cluster.down = set(down)
    cluster.advance(3 * TIMEOUT)
    a = cluster.nodes["a"]
    if unreachable is not None:
        with pytest.raises(OperatorError, match=rf"lose its quorum.* can't reach {unreachable}\."):
            a.remove_member(removed, cluster.now)
    else:
        a.remove_member(removed, cluster.now)
    cluster.advance(5 * TIMEOUT)
    (leader,) = cluster.leaders()
    assert (removed in voters(cluster, leader)) == (unreachable is not None)
    cluster.propose(leader, b"goes on")
    assert cluster.data(leader)[-1:] == [b"goes on"]


def test_removed_leader_leads_until_removal_is_committed() -> None:
    """Thesis, 4.2.2: a majority of the remaining voters must have the entry."""
    cluster = cluster_with_leader(3)
    a = cluster.nodes["a"]
    cluster.down = {"c"}
    a.remove_member("a", cluster.now)
    cluster.deliver_all()
    assert (a.role, voters(cluster, "a")) == (Role.LEADER, set("abc")), "b has the entry, and c does not: no majority"
    cluster.down = set()
    cluster.advance(TIMEOUT / 2)
    assert (a.role, a.next_deadline) == (Role.FOLLOWER, float("inf"))
    cluster.advance(4 * TIMEOUT)
    assert voters(cluster, "a") == voters(cluster, "b") == {"b", "c"}
    assert any(cluster.nodes[name].is_established_leader for name in "bc")


def test_node_still_votes_while_its_removal_is_uncommitted() -> None:
    """Thesis, 4.2.2: only a holds the entry, and b can't win without a's vote."""
    cluster = cluster_with_leader(2)
    cluster.down = {"b"}
    cluster.nodes["a"].remove_member("a", cluster.now)
    cluster.advance(2 * TIMEOUT)
    assert cluster.nodes["a"].role is not Role.LEADER
    cluster.start("b")
    cluster.down = {"a"}
    cluster.campaign("b")
    assert cluster.leaders() == set()
    cluster.down = set()
    cluster.advance(8 * TIMEOUT)
    (leader,) = cluster.leaders()
    assert cluster.nodes[leader].is_established_leader
    assert voters(cluster, "a") == voters(cluster, "b")


# --- one change at a time ---------------------------------------------------------------------------------------------


def test_change_takes_effect_when_committed_by_previous_voters() -> None:
    raft = make_leader(4)
    acknowledge(raft, "b", "c")
    raft.remove_member("d", T0)
    acknowledge(raft, "b")
    assert (set(raft.voters.voters), raft.log.committed_membership) == (set("abcd"), make_voters(4))
    assert raft.log.membership == make_voters(3), "a and b are a majority only of the new membership"
    acknowledge(raft, "c")
    assert (set(raft.voters.voters), raft.log.committed_membership) == (set("abc"), make_voters(3))


def test_concurrent_membership_change_is_rejected() -> None:
    """Thesis, 4.1: this guarantees that any two majorities overlap."""
    cluster = cluster_with_leader(3)
    a = cluster.nodes["a"]
    cluster.join("d")
    a.add_learner("d", "d", cluster.now)  # not committed yet: nothing was delivered
    with pytest.raises(OperatorError, match="in progress"):
        a.add_learner("e", "e", cluster.now)
    cluster.deliver_all()
    a.remove_member("b", cluster.now)
    assert set(a.log.membership.names) == {"a", "c", "d"}


def signed_indices(raft: Raft) -> list[int]:
    """Drain a core's output, and return the indices of the log points that it signed."""
    return [message.vote.point.index for _, message in raft.ready().messages if isinstance(message, SignedVote)]


def membership_entry(index: int, to: Membership) -> Entry:
    return Entry(index, 1, "members", encode_membership(to))


def test_follower_does_not_sign_second_change_before_first_is_committed() -> None:
    leader, raft = make_leader(3), make_raft("b", 3)
    leader.propose(b"x", T0)
    follow(raft, "a", 1)
    raft.step(
        "a",
        make_append(raft, *leader.log.entries(1, 2), membership_entry(3, make_voters(4)), Entry(4, 1, "data", b"")),
        T0,
    )
    assert signed_indices(raft) == [4]
    raft.step("a", make_append(raft, membership_entry(5, make_voters(5)), after=4), T0)
    raft.step("a", make_append(raft, Entry(6, 1, "data", b""), after=5), T0)
    assert (signed_indices(raft), raft.log.last_index) == ([], 6)
    point = raft.log.point_at(4)
    assert point is not None
    raft.step("a", make_qc(Vote("sure", make_voters(3).key, point), "a", "c"), T0)
    assert set(raft.voters.voters) == set("abcd")
    raft.step("a", make_append(raft, after=6), T0)
    assert signed_indices(raft) == [6]


@pytest.mark.parametrize("to", [make_membership("abcde", bft_mode=False), make_membership("a", bft_mode=False)])
def test_follower_does_not_sign_change_of_two_members_at_once(to: Membership) -> None:
    leader, raft = make_leader(3), make_raft("b", 3)
    follow(raft, "a", 1)
    raft.step("a", make_append(raft, *leader.log.entries(1, 2), membership_entry(3, to)), T0)
    assert signed_indices(raft) == []


def with_learner() -> Raft:
    """Return core a as the new leader of term 2, with voters b and c, and learner d."""
    return make_leader(3, [*make_entries(1), membership_entry(2, Membership(make_voters(3).voters, {"d": "d"}))])


def reply_to_heartbeat(raft: Raft, name: NodeName, now: float = T0) -> None:
    """Have a fully caught-up follower reply to a heartbeat."""
    raft.step(name, AppendEntriesReply(raft.term, True, raft.log.last_index, raft.log.commit), Monotonic(now))


def test_promotion_waits_for_first_commit_of_term() -> None:
    """As for any other change: "bug in single-server membership changes"."""
    raft = with_learner()
    reply_to_heartbeat(raft, "d")
    assert set(raft.log.membership.learners) == {"d"}
    acknowledge(raft, "b")
    reply_to_heartbeat(raft, "d")
    assert set(raft.log.membership.voters) == set("abcd")


def test_promotion_waits_for_pending_membership_change() -> None:
    raft = with_learner()
    acknowledge(raft, "b", "c")
    raft.remove_member("c", T0)
    reply_to_heartbeat(raft, "d")
    assert (set(raft.log.membership.voters), set(raft.log.membership.learners)) == ({"a", "b"}, {"d"})
    acknowledge(raft, "b")
    reply_to_heartbeat(raft, "d")
    assert set(raft.log.membership.voters) == set("abd")


def test_unresponsive_learner_is_not_promoted() -> None:
    """It would increase the quorum size without being able to vote."""
    raft = with_learner()
    reply_to_heartbeat(raft, "d")
    for tenth in range(26):
        reply_to_heartbeat(raft, "b", tenth / 10 * TIMEOUT)
    acknowledge(raft, "b")
    reply_to_heartbeat(raft, "b", 2.5 * TIMEOUT)
    assert set(raft.log.membership.learners) == {"d"}
    reply_to_heartbeat(raft, "d", 2.6 * TIMEOUT)
    assert set(raft.log.membership.voters) == set("abcd")


def test_snapshot_contains_only_committed_membership() -> None:
    cluster = cluster_with_leader(3)
    cluster.nodes["a"].add_learner("d", "d", cluster.now)
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"", keep=0)
    snapshot = cluster.nodes["a"].log.snapshot
    assert snapshot is not None
    assert snapshot.membership == make_voters(3)
    assert cluster.nodes["a"].log.membership.names == set("abcd")


def test_membership_change_is_rejected_before_first_commit_of_term() -> None:
    """Ongaro, raft-dev, 10 July 2015: "bug in single-server membership changes"."""
    raft = make_leader(4, make_entries(1), HardState(1, commit=1))
    with pytest.raises(OperatorError, match="only just elected"):
        raft.add_learner("e", "e", T0)
    acknowledge(raft, "b", "c")
    raft.add_learner("e", "e", T0)


def test_invalid_membership_changes_raise_operator_error() -> None:
    cluster = cluster_with_leader(3)
    a, b = cluster.nodes["a"], cluster.nodes["b"]
    attempts: list[tuple[Callable[[], None], str]] = [
        (lambda: a.add_learner("b", "b", cluster.now), "b is already a member"),
        (lambda: a.remove_member("z", cluster.now), "z is not a member"),
        (lambda: b.add_learner("d", "d", cluster.now), "not the leader"),
        (lambda: b.remove_member("a", cluster.now), "not the leader"),
        (lambda: a.add_learner("d", "p" * 301, cluster.now), "at most 300"),
        (lambda: a.add_learner("D", "d", cluster.now), "lowercase DNS name"),
        (lambda: cluster_with_leader(1).nodes["a"].remove_member("a", T0), "last voter"),
    ]
    for change, pattern in attempts:
        with pytest.raises(OperatorError, match=pattern):
            change()
    a.resign(cluster.now)
    with pytest.raises(OperatorError, match="transferring leadership"):
        a.add_learner("d", "d", cluster.now)


def test_overwritten_membership_entry_reverts_to_previous_membership() -> None:
    """Thesis, 4.1."""
    leader, raft = make_leader(3), make_raft("b", 3)
    follow(raft, "a", 1)
    raft.step("a", make_append(raft, *leader.log.entries(1, 2), membership_entry(3, make_voters(4))), T0)
    assert (raft.log.membership, raft.log.committed_membership) == (make_voters(4), make_voters(3))
    follow(raft, "c", 2)
    raft.step("c", make_append(raft, Entry(3, 2, "leads", b"c"), after=2), T0)
    assert raft.log.membership == make_voters(3)
    assert raft.ready().members_changed
    assert not raft.ready().members_changed


def test_membership_survives_restart() -> None:
    cluster = cluster_with_leader(4)
    cluster.nodes["a"].remove_member("d", cluster.now)
    cluster.deliver_all()
    cluster.start("b")
    assert (voters(cluster, "b"), cluster.nodes["b"].log.membership) == (set("abc"), make_voters(3))


def test_malformed_membership_is_rejected() -> None:
    for bad in (Membership({}), Membership({"a": "a"}, {"a": "a"})):
        with pytest.raises(RemoteError, match="without a voter"):
            decode_membership(Entry(1, 1, "members", encode_membership(bad)))
    with pytest.raises(RemoteError, match="malformed membership"):
        decode_membership(Entry(1, 1, "members", b"\xff"))


def test_hundred_members_fit_in_one_entry() -> None:
    assert decode_membership(Entry(1, 1, "members", encode_membership(check_size(HUNDRED_MEMBERS)))) == HUNDRED_MEMBERS
    compressed = zlib.compress(msgspec.msgpack.encode(HUNDRED_MEMBERS), level=9)
    assert decode_membership(Entry(1, 1, "members", compressed)) == HUNDRED_MEMBERS, "as earlier versions wrote it"


def test_membership_larger_than_entry_limit_raises_operator_error() -> None:
    too_many = Membership({f"node{number}": "a" * 300 for number in range(1000)})
    with pytest.raises(OperatorError, match=r"1000 members .* the cluster is full"):
        check_size(too_many)


@pytest.mark.parametrize(
    "data",
    [
        zlib.compress(bytes(2**24), level=9),
        zlib.compress(msgspec.msgpack.encode(HUNDRED_MEMBERS)) + b"x",
        zlib.compress(msgspec.msgpack.encode(HUNDRED_MEMBERS))[:-1],
        zlib.compress(b"no membership"),
        zlib.compress(zlib.compress(msgspec.msgpack.encode(HUNDRED_MEMBERS))),
        b"x",
    ],
)
def test_malformed_compressed_membership_is_rejected(data: bytes) -> None:
    with pytest.raises(RemoteError, match="malformed membership"):
        decode_membership(Entry(1, 1, "members", data))


def test_leader_replicates_initial_membership_to_hundred_members() -> None:
    raft = Raft(
        node="node0",
        bootstrap=HUNDRED_MEMBERS,
        settings=Consensus(),
        hard_state=HardState(),
        persisted=PersistedLog(),
        random=random.Random(0),
        now=T0,
        keys=VirtualKeys("node0"),
    )
    others = sorted(HUNDRED_MEMBERS.voters.keys() - {"node0"})
    raft.tick(raft.next_deadline)
    for _ in ("pre-vote", "election"):
        grant_votes(raft, *others[:50])
    raft.ready()
    for follower in others:
        raft.step(follower, AppendEntriesReply(1, True, 1, 0), T0)
    received = {
        name: decode_membership(entry)
        for name, message in raft.ready().messages
        if isinstance(message, AppendEntries)
        for entry in message.entries
        if entry.kind == "members"
    }
    assert received == dict.fromkeys(others, HUNDRED_MEMBERS)
    acknowledge(raft, *others[:50])
    assert raft.log.commit == raft.log.last_index == 2


# --- returning and joining nodes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("restart", [False, True])
def test_node_that_missed_membership_changes_catches_up(restart: bool) -> None:
    """Each change is certified by the previous voters."""
    cluster = cluster_with_leader(7)
    cluster.down = {"g"}
    for name in "bcd":
        (leader,) = cluster.leaders()
        cluster.nodes[leader].remove_member(name, cluster.now)
        cluster.advance(2 * TIMEOUT)
    (leader,) = cluster.leaders()
    cluster.nodes[leader].enable_bft(cluster.now)
    cluster.advance(2 * TIMEOUT)
    assert voters(cluster, "g") == set("abcdefg")
    if restart:
        cluster.start("g")
    cluster.down = set(cluster.nodes) - set("aefg")  # the removed nodes can't help
    cluster.sent.clear()
    cluster.advance(2 * TIMEOUT)
    assert any(to == "g" and isinstance(message, CertifiedConfigChange) for _, to, message in cluster.sent)
    (leader,) = cluster.leaders()
    cluster.propose(leader, b"x")
    assert (cluster.nodes["g"].voters, cluster.data("g")) == (make_membership("aefg"), [b"x"])


@pytest.mark.parametrize("configured_bft", [False, True])
def test_joining_node_trusts_only_quorum_of_configured_members(configured_bft: bool) -> None:
    cluster = cluster_with_leader(3)
    cluster.join("d")
    cluster.replace_disk("d", Disk(make_voters(3, bft_mode=configured_bft)))
    d, key = cluster.nodes["d"], make_voters(3).key
    for claimed, signers in (
        (key, "a"),
        (key, "axyz"),
        (make_voters(1).key, "a"),
        (make_membership("xyz").key, "xyz"),
    ):
        d.step("a", make_qc(Vote("vote", claimed, GENESIS, 9, "a"), *signers), cluster.now)
        assert d.leader is None
    cluster.nodes["a"].add_learner("d", "d", cluster.now)
    cluster.advance(TIMEOUT)
    assert (d.leader, voters(cluster, "d")) == ("a", set("abcd"))


# --- BFT mode ---------------------------------------------------------------------------------------------------------


def test_enabling_bft_permanently_increases_quorum() -> None:
    cluster = cluster_with_leader(5)
    cluster.nodes["a"].enable_bft(cluster.now)
    cluster.advance(TIMEOUT)
    with pytest.raises(OperatorError, match="already enabled"):
        cluster.nodes["a"].enable_bft(cluster.now)
    cluster.down = {"e"}
    cluster.propose("a", b"four of five")
    cluster.down = {"d", "e"}
    cluster.propose("a", b"three of five")
    assert cluster.data("b") == [b"four of five"]
    cluster.down = set()
    cluster.start("b")
    cluster.advance(4 * TIMEOUT)
    (leader,) = cluster.leaders()
    cluster.nodes[leader].remove_member("e", cluster.now)
    cluster.advance(TIMEOUT)
    assert all(cluster.nodes[name].voters == make_voters(4, bft_mode=True) for name in "abcd")


def test_enabling_bft_is_rejected_while_too_few_members_are_up() -> None:
    cluster = cluster_with_leader(5)
    cluster.down = {"d", "e"}
    cluster.advance(3 * TIMEOUT)
    with pytest.raises(OperatorError, match=r"4 of its 5 voters .* can't reach d, e"):
        cluster.nodes["a"].enable_bft(cluster.now)
    cluster.down = {"e"}
    cluster.advance(TIMEOUT)
    cluster.nodes["a"].enable_bft(cluster.now)
    cluster.deliver_all()
    assert cluster.nodes["a"].voters.guarded


def test_leader_requires_bft_quorum_to_commit_enabling_bft() -> None:
    raft = make_leader(5)
    acknowledge(raft, "b", "c", "d")
    raft.enable_bft(T0)
    acknowledge(raft, "b", "c")
    assert not raft.voters.guarded
    acknowledge(raft, "d")
    assert raft.voters.guarded


def test_follower_rejects_config_change_that_disables_bft() -> None:
    cluster = RaftCluster(4, bft_mode=True)
    cluster.campaign("a")
    b = cluster.nodes["b"]
    b.step("a", make_append(b, membership_entry(3, make_voters(4)), after=2), cluster.now)
    assert signed_indices(b) == []


def certified_change(kind: EntryKind, new: Membership, by: Membership) -> CertifiedConfigChange:
    """Return a change of the voters that all of ``by`` have signed."""
    before = next_point(GENESIS, Entry(1, 1, "leads", b"a"))
    entry = Entry(2, 1, kind, encode_membership(new))
    return CertifiedConfigChange(
        before, entry, (), make_qc(Vote("sure", by.key, next_point(before, entry)), *by.voters)
    )


@pytest.mark.parametrize(
    ("kind", "new"),
    [
        ("data", make_voters(3, bft_mode=True)),
        ("no-op", make_voters(3, bft_mode=True)),
        ("leads", make_voters(3, bft_mode=True)),
        ("members", make_voters(2, bft_mode=True)),
        ("members", make_membership("abce")),
        ("members", make_voters(4, bft_mode=False)),
    ],
)
def test_certified_entry_that_is_not_single_voter_change_is_rejected(kind: EntryKind, new: Membership) -> None:
    raft = RaftCluster(4, bft_mode=True).nodes["b"]
    before = raft.voters
    with pytest.raises(RemoteError, match="a membership change"):
        raft.step("a", certified_change(kind, new, before), T0)
    assert raft.voters == before
    raft.step("a", certified_change("members", make_voters(3, bft_mode=True), before), T0)
    assert set(raft.voters.voters) == set("abc")


def test_former_voters_cannot_certify_change_two_steps_from_current_voters() -> None:
    raft = RaftCluster(4, bft_mode=True).nodes["b"]
    former = raft.voters
    raft.step("a", certified_change("members", make_voters(5, bft_mode=True), former), T0)
    before = LogPoint(1, 2, bytes(32))
    entry = Entry(3, 1, "members", encode_membership(make_voters(3, bft_mode=True)))
    qc = make_qc(Vote("sure", former.key, next_point(before, entry)), *former.voters)
    raft.step("a", CertifiedConfigChange(before, entry, (), qc), T0)
    assert set(raft.voters.voters) == set("abcde")


def test_node_that_missed_changes_in_version_0_1_accepts_next_certified_change() -> None:
    raft = make_raft("b", 3)
    raft.step("a", certified_change("members", make_voters(5), by=make_voters(4)), T0)
    assert set(raft.voters.voters) == set("abcde")
