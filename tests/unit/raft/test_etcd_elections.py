"""Election tests adapted from etcd's ``raft_test.go`` and ``testdata``. PreVote and CheckQuorum are always on here.

Covered elsewhere: tests that cite the paper (``test_paper``); ``TestSingleNodeCandidate``,
``TestLeaderStepdownWhenQuorumActive`` and ``...Lost`` (``test_elections``); ``TestLearnerElectionTimeout``,
``TestLearnerPromotion`` (``test_membership``).

Not applicable:

- ``TestDuelingCandidates``, ``TestDisruptiveFollower``, ``TestPreVoteMigration*``: PreVote can't be turned off.
- ``TestCandidateSelfVote*``, ``TestLeaderMsgAppSelfAck*``: a node sends no messages to itself. Its own vote and entries
  count immediately, because no message that depends on them is sent before they are durable (``Ready``).
- ``TestStateTransition``: tests can't call role transitions directly; each is reached through messages.
- ``TestPastElectionTimeout``: there is no tick counter; ``test_paper`` checks the distribution of timeouts.
- ``TestRecvMsgBeat``: no such message; only a leader sends heartbeats (``test_replication``, keep-alives).
- ``forget_leader*.txt``: no message tells a follower to forget its leader.
- ``campaign_now_lease.txt``: only the leader can make a node campaign (``test_leadership_transfer``).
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
    """etcd ``TestLeaderElection``, ``TestLeaderElectionPreVote``: a failed pre-vote does not increase the term."""
    bench = Bench(size)
    bench.down = set(down)
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.nodes["a"].term) == (role, term)


def test_candidate_loses_election_against_more_up_to_date_logs() -> None:
    """etcd ``TestLeaderElection``, last case: three logs are more up to date, so their nodes reject the request."""
    bench = Bench(5, {"b": entries(1), "c": entries(1), "d": entries(1, 1)})
    bench.stand("a")
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.leaders()) == (Role.FOLLOWER, set())


def test_each_node_can_be_elected_in_turn() -> None:
    """etcd ``TestLeaderCycle``, ``TestLeaderCyclePreVote``: elections also work after earlier terms."""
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

    a won term 1 and replicated only to b; c won term 2 with d and e, and replicated nothing.
    """
    voted = {"d": HardState(2, "c"), "e": HardState(2, "c")}
    bench = Bench(5, {"a": entries(1), "b": entries(1), "c": entries(2)}, voted)
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.nodes["a"].term) == (Role.FOLLOWER, 2), "it learns of term 2"
    bench.stand("a")
    assert (bench.nodes["a"].role, bench.nodes["a"].term) == (Role.LEADER, 3)
    assert [[entry.term for entry in bench.disks[name].entries] for name in "abcde"] == [[1, 3, 3]] * 5


@pytest.mark.parametrize("state", ["follower", "pre-candidate", "candidate", "leader"])
@pytest.mark.parametrize("pre_vote", [False, True])
def test_vote_from_any_state(state: str, pre_vote: bool) -> None:
    """etcd ``TestVoteFromAnyState``, ``TestPreVoteFromAnyState``: once the leader, if any, has lost its majority."""
    raft = in_state(state)
    role, term = raft.role, raft.term
    raft.step("b", request(raft, "b", term + 1, trial=pre_vote, end=(term + 1, 42)), Monotonic(2 * TIMEOUT))
    assert answers(raft) == [True]
    assert (raft.role, raft.term) == ((role, term) if pre_vote else (Role.FOLLOWER, term + 1))


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize("last_index", [0, 1, 2, 3])
@pytest.mark.parametrize("last_term", [0, 1, 2, 3])
def test_vote_is_granted_only_to_up_to_date_log(pre_vote: bool, last_index: int, last_term: Term) -> None:
    """etcd ``TestRecvMsgVote``, ``TestRecvMsgPreVote``: against a log that ends with entry 2 of term 2."""
    raft = core("a", 3, entries(2, 2))
    raft.step("b", request(raft, "b", 4, trial=pre_vote, end=(last_term, last_index)), T0)
    assert answers(raft) == [last_term > 2 or (last_term == 2 and last_index >= 2)]


@pytest.mark.parametrize("state", ["leader", "candidate", "voted for c"])
def test_vote_is_rejected_if_node_already_voted_in_term(state: str) -> None:
    """etcd ``TestRecvMsgVote``: a candidate or leader has voted for itself."""
    raft = core("a", 3, (), HardState(1, "c")) if state == "voted for c" else in_state(state)
    raft.step("b", request(raft, "b", 1, end=(1, 9)), Monotonic(2 * TIMEOUT))
    assert answers(raft) == [False]


@pytest.mark.parametrize("state", ["follower", "candidate", "leader"])
@pytest.mark.parametrize("event", ["vote", "lead"])
def test_every_role_steps_down_on_certified_higher_term(state: str, event: str) -> None:
    """etcd ``TestAllServerStepdown``; here the term needs a QC."""
    raft = in_state(state)
    length = raft.log.last_index
    if event == "lead":
        follow(raft, "b", 3)
    else:
        raft.step("b", request(raft, "b", 3, end=(3, 3)), Monotonic(2 * TIMEOUT))
    assert (raft.role, raft.term, raft.log.last_index) == (Role.FOLLOWER, 3, length)
    assert raft.leader == ("b" if event == "lead" else None)


def test_dueling_pre_candidates() -> None:
    """etcd ``TestDuelingPreCandidates``: a node that can't reach the leader loses its pre-vote without disruption."""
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


def test_candidate_concedes_to_elected_leader() -> None:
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
def test_candidate_adopts_term_of_new_leader(new: tuple[Entry, ...]) -> None:
    """etcd ``TestCandidateResetTermMsgHeartbeat``, ``...MsgApp``."""
    raft = candidate(3)
    follow(raft, "b", 4)
    raft.step("b", appended(raft, *new), T0)
    assert (raft.role, raft.term, raft.leader, raft.log.last_index) == (Role.FOLLOWER, 4, "b", len(new))


def test_leader_is_superseded_only_after_its_lease_expires() -> None:
    """etcd ``TestLeaderSupersedingWithCheckQuorum``."""
    bench = led(3)
    bench.cut("a", "c")
    bench.pass_time(TIMEOUT)
    bench.nodes["c"].tick(Monotonic(bench.nodes["c"].next_deadline))
    bench.settle()
    assert bench.leaders() == {"a"}, "b still hears the leader, and rejects the pre-vote"
    bench.down = {"a"}
    bench.now = Monotonic(bench.now + TIMEOUT)
    bench.stand("c")
    assert bench.nodes["c"].is_established_leader


def test_free_stuck_candidate_with_check_quorum() -> None:
    """etcd ``TestFreeStuckCandidateWithCheckQuorum``: a node in a later term replicates, and gets a new election.

    With PreVote this state arises only if a node wins the pre-vote but not the election. It must still recover.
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


def test_delayed_heartbeat_to_pre_candidate_does_not_depose_leader() -> None:
    """etcd ``TestDisruptiveFollowerPreVote``."""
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
    """etcd ``TestNodeWithSmallerTermCanCompleteElection``: a partitioned node returns as the leader fails."""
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
    assert bench.leaders() == {"b", "a"}, "c lacks committed entries"
    assert bench.nodes["a"].is_established_leader


def test_pre_vote_with_split_vote() -> None:
    """etcd ``TestPreVoteWithSplitVote``: the next election resolves a split vote."""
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
    """etcd ``TestPreVoteWithCheckQuorum``: a node that has started a pre-vote stops honouring the leader's lease."""
    bench = led(3)
    bench.down = {"a"}
    b, c = bench.nodes["b"], bench.nodes["c"]
    c.tick(c.next_deadline)
    bench.settle()
    assert c.role is not Role.LEADER, "b has heard from a recently"
    b.tick(b.next_deadline)
    bench.settle()
    assert b.role is Role.LEADER


@pytest.mark.parametrize(("voters", "is_voter"), [("a", True), ("abc", True), ("bc", False)])
def test_only_voters_campaign(voters: str, is_voter: bool) -> None:
    """etcd ``TestPromotable``, ``TestNonPromotableVoterWithCheckQuorum``."""
    log = [Entry(1, 1, "members", encode_membership(Membership(dict.fromkeys(voters, ""))))]
    raft = core("a", 0, log, HardState(1, commit=1))
    assert (raft.next_deadline < float("inf")) == is_voter
    raft.tick(Monotonic(99.0))
    assert (raft.role is not Role.FOLLOWER) == is_voter
    if not is_voter:
        follow(raft, "b", 2)  # a non-voter still follows a leader


def test_learner_can_vote() -> None:
    """etcd ``TestLearnerCanVote``, ``campaign_learner_must_vote.txt``: it may not know of its promotion yet.

    A candidate that needs its vote sends it the certified change.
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


def test_learner_never_campaigns() -> None:
    """etcd ``TestLearnerCampaign``: neither on a timeout nor on ``TimeoutNow``."""
    raft = core("b", 0, [Entry(1, 1, "members", encode_membership(Membership({"a": ""}, {"b": ""})))])
    follow(raft, "a", 2)
    raft.step("a", TimeoutNow(2, "b"), T0)
    raft.tick(Monotonic(99.0))
    assert (raft.role, raft.term) == (Role.FOLLOWER, 2)


def test_leader_does_not_campaign() -> None:
    """etcd ``TestCampaignWhileLeader``, ``TestPreCampaignWhileLeader``."""
    raft = core("a", 1)
    for seconds in (0.0, 1.0, 50.0):
        raft.tick(Monotonic(seconds))
        assert (raft.role, raft.term) == (Role.LEADER, 1)


def test_messages_from_former_leader_are_ignored() -> None:
    """etcd ``TestOldMessages``."""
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
