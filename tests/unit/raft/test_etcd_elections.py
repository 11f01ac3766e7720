"""Elections, after the list of etcd's ``raft_test.go`` (and ``testdata``); PreVote and CheckQuorum are always on here.

Elsewhere: what cites the paper (``test_paper``); ``TestSingleNodeCandidate``, ``TestLeaderStepdownWhenQuorumActive``
and ``...Lost`` (``test_elections``); ``TestLearnerElectionTimeout``, ``TestLearnerPromotion`` (``test_membership``).

No meaning here:

- ``TestDuelingCandidates``, ``TestDisruptiveFollower``, ``TestPreVoteMigration*``: PreVote can't be turned off.
- ``TestCandidateSelfVote*``, ``TestLeaderMsgAppSelfAck*``: a node sends itself nothing; its own vote and entry count at
  once, since nothing that follows from them is sent before they are durable (``Ready``).
- ``TestStateTransition``: roles are not a table that tests can call; each change is reached by messages.
- ``TestPastElectionTimeout``: ticks; the spread of the timeouts is in ``test_paper``.
- ``TestRecvMsgBeat``: no such message; only a leader has heartbeats to send (``test_replication``, keep-alives).
- ``forget_leader*.txt``: nothing tells a follower to forget its leader.
- ``campaign_now_lease.txt``: nobody but the leader can have a node stand (``test_handover``).
"""

import msgspec
import pytest

from appliance.common.ids import Monotonic, Term
from appliance.raft.core import Raft
from appliance.raft.election import COOLDOWN_TIMEOUTS
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import GENESIS
from appliance.raft.membership import Membership, encode_membership
from appliance.raft.messages import AppendEntries, AppendEntriesReply, Entry, RequestVoteReply, TimeoutNow, Vote
from appliance.raft.ready import Role
from tests.unit.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    Bench,
    appended,
    candidate,
    core,
    entries,
    follow,
    grant,
    in_state,
    led,
    request,
    signed,
)


def answers(raft: Raft) -> list[bool]:
    return [message.granted for _, message in raft.ready().messages if isinstance(message, RequestVoteReply)]


@pytest.mark.parametrize(
    ("size", "down", "role", "term"),
    [
        (3, "", Role.LEADER, 1),
        (3, "c", Role.LEADER, 1),
        (3, "bc", Role.CANDIDATE, 0),
        (4, "bc", Role.CANDIDATE, 0),
        (5, "bc", Role.LEADER, 1),
    ],
)
def test_leader_election(size: int, down: str, role: Role, term: Term) -> None:
    """etcd ``TestLeaderElection``, ``TestLeaderElectionPreVote``: one that fails costs no term."""
    bench = Bench(size)
    bench.down = set(down)
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.nodes["a"].term) == (role, term)


def test_leader_election_against_longer_logs() -> None:
    """etcd ``TestLeaderElection``, its last case: three logs are further, so the answers are refusals."""
    bench = Bench(5, {"b": entries(1), "c": entries(1), "d": entries(1, 1)})
    bench.stand("a")
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.leaders()) == (Role.FOLLOWER, set())


def test_leader_cycle() -> None:
    """etcd ``TestLeaderCycle``, ``TestLeaderCyclePreVote``: each can be elected, and not only from a clean slate."""
    bench = led(3)
    for former, name in ("ab", "bc", "ca"):
        bench.down = {former}
        bench.stand(name)
        assert bench.nodes[name].is_established_leader
        bench.down = set()
        bench.pass_time(2 * HEARTBEAT)
        assert bench.leaders() == {name}
    assert bench.nodes["a"].term == 4


def test_leader_election_overwrite_newer_logs() -> None:
    """etcd ``TestLeaderElectionOverwriteNewerLogs``: the winner's entries are of a lower term than those it replaces.

    a won term 1 and reached only b; c won term 2 with d and e, and reached nobody.
    """
    voted = {"d": HardState(2, "c"), "e": HardState(2, "c")}
    bench = Bench(5, {"a": entries(1), "b": entries(1), "c": entries(2)}, voted)
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.nodes["a"].term) == (Role.FOLLOWER, 2), "it learns of term 2"
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.nodes["a"].term) == (Role.LEADER, 3)
    assert [[entry.term for entry in bench.disks[name].entries] for name in "abcde"] == [[1, 3, 3]] * 5


@pytest.mark.parametrize("state", ["follower", "pre-candidate", "candidate", "leader"])
@pytest.mark.parametrize("trial", [False, True])
def test_vote_from_any_state(state: str, trial: bool) -> None:
    """etcd ``TestVoteFromAnyState``, ``TestPreVoteFromAnyState``: once the leader, if any, has lost its majority."""
    raft = in_state(state)
    role, term = raft.role, raft.term
    raft.step("b", request(raft, "b", term + 1, trial=trial, end=(term + 1, 42)), Monotonic(2 * TIMEOUT))
    assert answers(raft) == [True]
    assert (raft.role, raft.term) == ((role, term) if trial else (Role.FOLLOWER, term + 1))


@pytest.mark.parametrize("trial", [False, True])
@pytest.mark.parametrize("last_index", [0, 1, 2, 3])
@pytest.mark.parametrize("last_term", [0, 1, 2, 3])
def test_recv_msg_vote(trial: bool, last_index: int, last_term: Term) -> None:
    """etcd ``TestRecvMsgVote``, ``TestRecvMsgPreVote``: against a log that ends with entry 2 of term 2."""
    raft = core("a", 3, entries(2, 2))
    raft.step("b", request(raft, "b", 4, trial=trial, end=(last_term, last_index)), T0)
    assert answers(raft) == [last_term > 2 or (last_term == 2 and last_index >= 2)]


@pytest.mark.parametrize("asked", ["leader", "candidate", "voted for c"])
def test_recv_msg_vote_with_its_own_vote_given(asked: str) -> None:
    """etcd ``TestRecvMsgVote``: whoever stands or leads has voted for itself."""
    raft = core("a", 3, (), HardState(1, "c")) if asked == "voted for c" else in_state(asked)
    raft.step("b", request(raft, "b", 1, end=(1, 9)), Monotonic(2 * TIMEOUT))
    assert answers(raft) == [False]


@pytest.mark.parametrize("state", ["follower", "candidate", "leader"])
@pytest.mark.parametrize("what", ["vote", "lead"])
def test_all_server_stepdown(state: str, what: str) -> None:
    """etcd ``TestAllServerStepdown``: a later term makes everybody a follower of it, if a quorum has signed it."""
    raft = in_state(state)
    length = raft.log.last_index
    if what == "lead":
        follow(raft, "b", 3)
    else:
        raft.step("b", request(raft, "b", 3, end=(3, 3)), Monotonic(2 * TIMEOUT))
    assert (raft.role, raft.term, raft.log.last_index) == (Role.FOLLOWER, 3, length)
    assert raft.leader == ("b" if what == "lead" else None)


def test_dueling_pre_candidates() -> None:
    """etcd ``TestDuelingPreCandidates``: one that can't reach the leader asks, is refused, and disturbs nobody."""
    bench = Bench(3)
    bench.cut("a", "c")
    bench.stand("a")
    bench.stand("c")
    assert bench.nodes["a"].role is Role.LEADER
    assert bench.nodes["c"].role is not Role.LEADER
    bench.cuts.clear()
    bench.pass_time(4 * TIMEOUT)
    assert {raft.term for raft in bench.nodes.values()} == {1}
    assert (bench.leaders(), bench.nodes["c"].leader) == ({"a"}, "a")


def test_candidate_concede() -> None:
    """etcd ``TestCandidateConcede``."""
    bench = Bench(3)
    bench.down = {"a"}
    bench.stand("a")
    bench.stand("c")
    bench.down = set()
    bench.propose("c", b"force follower")
    bench.pass_time(2 * HEARTBEAT)
    assert (bench.nodes["a"].role, bench.nodes["a"].term) == (Role.FOLLOWER, 1)
    assert bench.data("a") == bench.data("b") == bench.data("c") == [b"force follower"]


@pytest.mark.parametrize("new", [(), tuple(entries(1))])
def test_candidate_reset_term(new: tuple[Entry, ...]) -> None:
    """etcd ``TestCandidateResetTermMsgHeartbeat``, ``...MsgApp``."""
    raft = candidate(3)
    follow(raft, "b", 4)
    raft.step("b", appended(raft, *new), T0)
    assert (raft.role, raft.term, raft.leader, raft.log.last_index) == (Role.FOLLOWER, 4, "b", len(new))


def test_leader_superseding_with_check_quorum() -> None:
    """etcd ``TestLeaderSupersedingWithCheckQuorum``: only once the others hear the leader no more."""
    bench = led(3)
    bench.cut("a", "c")
    bench.pass_time(TIMEOUT)
    bench.nodes["c"].tick(Monotonic(bench.nodes["c"].next_deadline))
    bench.settle()
    assert bench.leaders() == {"a"}, "b hears it, and refuses"
    bench.down = {"a"}
    bench.now = Monotonic(bench.now + TIMEOUT)
    bench.stand("c")
    assert bench.nodes["c"].is_established_leader


def test_free_stuck_candidate_with_check_quorum() -> None:
    """etcd ``TestFreeStuckCandidateWithCheckQuorum``: one of a later term reads along, and gets a new election.

    With PreVote that state arises only from a race (its pre-vote was won, the vote was not); it must still be left.
    """
    bench = led(3)
    c, stuck = bench.nodes["c"], bench.disks["c"]
    risen = signed(Vote("trial", c.voters.key, GENESIS, 2, "c"), "b", "c")
    stuck.state = msgspec.structs.replace(stuck.state, term=2, voted_for="c", risen=risen)
    bench.start("c")
    bench.lost = lambda _sender, to, message: to == "a" and message == risen  # a leader of 0.2 ignores it
    bench.propose("a", b"x")
    bench.pass_time(2 * HEARTBEAT)
    assert (bench.leaders(), bench.data("c")) == ({"a"}, [b"x"])
    assert (bench.changes["c"][-1].term, bench.changes["c"][-1].leader) == (1, "a"), "a does not lead term 2"
    bench.down = {"b"}  # now c's signature is needed
    bench.pass_time(6 * TIMEOUT)
    (leader,) = bench.leaders()
    assert bench.nodes[leader].is_established_leader
    assert bench.nodes[leader].term > 2


def test_disruptive_follower_pre_vote() -> None:
    """etcd ``TestDisruptiveFollowerPreVote``: a delayed heartbeat to one that asks does not depose its sender."""
    bench = led(3)
    bench.down = {"c"}
    bench.propose("a", b"1", b"2", b"3")
    late = appended(bench.nodes["c"], after=2)
    bench.stand("c")
    assert bench.nodes["c"].role is Role.CANDIDATE
    bench.down = set()
    bench.nodes["c"].step("a", late, bench.now)
    bench.settle()
    assert (bench.nodes["a"].role, bench.nodes["a"].term, bench.nodes["c"].leader) == (Role.LEADER, 1, "a")


def test_node_with_smaller_term_can_complete_election() -> None:
    """etcd ``TestNodeWithSmallerTermCanCompleteElection``: one that was cut off comes back as the leader goes."""
    bench = Bench(3)
    bench.cut("c", "a", "b")
    bench.stand("a")
    bench.nodes["a"].transfer_leadership(bench.now, "b")
    bench.settle()
    bench.stand("c")
    assert [bench.nodes[name].term for name in "abc"] == [2, 2, 0]
    assert bench.leaders() == {"b"}
    bench.cuts.clear()
    bench.down = {"b"}
    bench.pass_time(4 * TIMEOUT)
    assert bench.leaders() == {"b", "a"}, "c lacks what is committed"
    assert bench.nodes["a"].is_established_leader


def test_pre_vote_with_split_vote() -> None:
    """etcd ``TestPreVoteWithSplitVote``: the next round ends what a split vote left open."""
    bench = led(3)
    bench.down = {"a"}
    b, c = bench.nodes["b"], bench.nodes["c"]
    bench.now = Monotonic(max(b.next_deadline, c.next_deadline))
    for raft, other in ((b, "c"), (c, "b")):
        raft.tick(bench.now)
        grant(raft, other)
    bench.settle()
    assert [(raft.role, raft.term) for raft in (b, c)] == [(Role.CANDIDATE, 2)] * 2, "each has voted for itself"
    bench.stand("b")
    assert (b.is_established_leader, b.term, c.leader) == (True, 3, "b")


def test_pre_vote_with_check_quorum() -> None:
    """etcd ``TestPreVoteWithCheckQuorum``: having asked, a node takes the former leader's silence for granted."""
    bench = led(3)
    bench.down = {"a"}
    b, c = bench.nodes["b"], bench.nodes["c"]
    c.tick(c.next_deadline)
    bench.settle()
    assert c.role is not Role.LEADER, "b heard a lately"
    b.tick(b.next_deadline)
    bench.settle()
    assert b.role is Role.LEADER


@pytest.mark.parametrize(("voters", "may"), [("a", True), ("abc", True), ("bc", False)])
def test_promotable(voters: str, may: bool) -> None:
    """etcd ``TestPromotable``, ``TestNonPromotableVoterWithCheckQuorum``."""
    log = [Entry(1, 1, "members", encode_membership(Membership(dict.fromkeys(voters, ""))))]
    raft = core("a", 0, log, HardState(1, commit=1))
    assert (raft.next_deadline < float("inf")) == may
    raft.tick(Monotonic(99.0))
    assert (raft.role is not Role.FOLLOWER) == may
    if not may:
        follow(raft, "b", 2)  # like any other


def test_learner_can_vote() -> None:
    """etcd ``TestLearnerCanVote``, ``campaign_learner_must_vote.txt``: it may be a voter and not know it yet.

    Whoever needs its vote shows it.
    """
    bench = led(1)
    bench.join("b")
    a = bench.nodes["a"]
    bench.lost = lambda _sender, _to, _message: "b" in a.voters.voters
    a.add_learner("b", "b", bench.now)
    bench.pass_time(HEARTBEAT)
    assert ("b" in a.voters.voters, "b" in bench.nodes["b"].voters.voters) == (True, False)
    bench.lost = lambda _sender, _to, _message: False
    bench.start("a")
    bench.pass_time(4 * TIMEOUT)
    assert any(raft.is_established_leader for raft in bench.nodes.values())
    assert bench.leaders()


def test_learner_campaign() -> None:
    """etcd ``TestLearnerCampaign``: neither by time nor when it is told to."""
    raft = core("b", 0, [Entry(1, 1, "members", encode_membership(Membership({"a": ""}, {"b": ""})))])
    follow(raft, "a", 2)
    raft.step("a", TimeoutNow(2, "b"), T0)
    raft.tick(Monotonic(99.0))
    assert (raft.role, raft.term) == (Role.FOLLOWER, 2)


def test_campaign_while_leader() -> None:
    """etcd ``TestCampaignWhileLeader``, ``TestPreCampaignWhileLeader``."""
    raft = core("a", 1)
    for seconds in (0.0, 1.0, 50.0):
        raft.tick(Monotonic(seconds))
        assert (raft.role, raft.term) == (Role.LEADER, 1)


def test_old_messages() -> None:
    """etcd ``TestOldMessages``: a former leader that goes on where it stopped changes nothing."""
    bench = led(3)
    for former, name in ("ab", "ba"):
        assert bench.nodes[former].transfer_leadership(bench.now, name)
        bench.pass_time(COOLDOWN_TIMEOUTS * TIMEOUT)
    a, b = bench.nodes["a"], bench.nodes["b"]
    mark = b.log.point_at(3)
    assert mark is not None
    late = AppendEntries(2, mark, b.voters.key, (Entry(4, 2, "data", b"old"),))
    bench.nodes["c"].step("b", late, bench.now)
    bench.propose("a", b"new")
    a.step("b", AppendEntriesReply(1, True, 1, 1), bench.now)
    assert (bench.leaders(), a.term) == ({"a"}, 3)
    assert bench.data("a") == bench.data("b") == bench.data("c") == [b"new"]
