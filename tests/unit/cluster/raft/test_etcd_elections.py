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

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.election import COOLDOWN_TIMEOUTS
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import AppendEntries, AppendEntriesReply, Entry, RequestVoteReply, TimeoutNow, Vote
from appliance.cluster.raft.ready import Role
from appliance.common.ids import Monotonic, Term
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    QC_RETRY,
    T0,
    TIMEOUT,
    RaftCluster,
    cluster_with_leader,
    follow,
    grant_votes,
    in_state,
    make_append,
    make_candidate,
    make_entries,
    make_qc,
    make_raft,
    make_vote_request,
)


def granted(raft: Raft) -> list[bool]:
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
    cluster = RaftCluster(size)
    cluster.down = set(down)
    cluster.campaign("a")
    assert (cluster.nodes["a"].role, cluster.nodes["a"].term) == (role, term)


def test_candidate_loses_election_against_more_up_to_date_logs() -> None:
    """etcd ``TestLeaderElection``, last case: three logs are more up to date, so their nodes reject the request."""
    cluster = RaftCluster(5, {"b": make_entries(1), "c": make_entries(1), "d": make_entries(1, 1)})
    cluster.campaign("a")
    cluster.campaign("a")
    assert (cluster.nodes["a"].role, cluster.leaders()) == (Role.FOLLOWER, set())


def test_each_node_can_be_elected_in_turn() -> None:
    """etcd ``TestLeaderCycle``, ``TestLeaderCyclePreVote``: elections also work after earlier terms."""
    cluster = cluster_with_leader(3)
    for former, name in ("ab", "bc", "ca"):
        cluster.down = {former}
        cluster.campaign(name)
        assert cluster.nodes[name].is_established_leader
        cluster.down = set()
        cluster.advance(2 * HEARTBEAT)
        assert cluster.leaders() == {name}
    assert cluster.nodes["a"].term == 4


def test_leader_election_overwrite_newer_logs() -> None:
    """etcd ``TestLeaderElectionOverwriteNewerLogs``: the winner's entries are of a lower term than those it replaces.

    a won term 1 and replicated only to b; c won term 2 with d and e, and replicated nothing.
    """
    voted = {"d": HardState(2, "c"), "e": HardState(2, "c")}
    cluster = RaftCluster(5, {"a": make_entries(1), "b": make_entries(1), "c": make_entries(2)}, voted)
    cluster.campaign("a")
    assert (cluster.nodes["a"].role, cluster.nodes["a"].term) == (Role.FOLLOWER, 2), "it learns of term 2"
    cluster.campaign("a")
    assert (cluster.nodes["a"].role, cluster.nodes["a"].term) == (Role.LEADER, 3)
    assert [[entry.term for entry in cluster.disks[name].entries] for name in "abcde"] == [[1, 3, 3]] * 5


@pytest.mark.parametrize("state", ["follower", "pre-candidate", "candidate", "leader"])
@pytest.mark.parametrize("pre_vote", [False, True])
def test_vote_from_any_state(state: str, pre_vote: bool) -> None:
    """etcd ``TestVoteFromAnyState``, ``TestPreVoteFromAnyState``: once the leader, if any, has lost its majority."""
    raft = in_state(state)
    role, term = raft.role, raft.term
    raft.step(
        "b",
        make_vote_request(raft, "b", term + 1, pre_vote=pre_vote, last_entry=(term + 1, 42)),
        Monotonic(2 * TIMEOUT),
    )
    assert granted(raft) == [True]
    assert (raft.role, raft.term) == ((role, term) if pre_vote else (Role.FOLLOWER, term + 1))


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize("last_index", [0, 1, 2, 3])
@pytest.mark.parametrize("last_term", [0, 1, 2, 3])
def test_vote_is_granted_only_to_up_to_date_log(pre_vote: bool, last_index: int, last_term: Term) -> None:
    """etcd ``TestRecvMsgVote``, ``TestRecvMsgPreVote``: against a log that ends with entry 2 of term 2."""
    raft = make_raft("a", 3, make_entries(2, 2))
    raft.step("b", make_vote_request(raft, "b", 4, pre_vote=pre_vote, last_entry=(last_term, last_index)), T0)
    assert granted(raft) == [last_term > 2 or (last_term == 2 and last_index >= 2)]


@pytest.mark.parametrize("state", ["leader", "candidate", "voted for c"])
def test_vote_is_rejected_if_node_already_voted_in_term(state: str) -> None:
    """etcd ``TestRecvMsgVote``: a candidate or leader has voted for itself."""
    raft = make_raft("a", 3, (), HardState(1, "c")) if state == "voted for c" else in_state(state)
    raft.step("b", make_vote_request(raft, "b", 1, last_entry=(1, 9)), Monotonic(2 * TIMEOUT))
    assert granted(raft) == [False]


@pytest.mark.parametrize("state", ["follower", "candidate", "leader"])
@pytest.mark.parametrize("event", ["vote", "lead"])
def test_every_role_steps_down_on_certified_higher_term(state: str, event: str) -> None:
    """etcd ``TestAllServerStepdown``; here the term needs a QC."""
    raft = in_state(state)
    length = raft.log.last_index
    if event == "lead":
        follow(raft, "b", 3)
    else:
        raft.step("b", make_vote_request(raft, "b", 3, last_entry=(3, 3)), Monotonic(2 * TIMEOUT))
    assert (raft.role, raft.term, raft.log.last_index) == (Role.FOLLOWER, 3, length)
    assert raft.leader == ("b" if event == "lead" else None)


def test_dueling_pre_candidates() -> None:
    """etcd ``TestDuelingPreCandidates``: a node that can't reach the leader loses its pre-vote without disruption."""
    cluster = RaftCluster(3)
    cluster.cut("a", "c")
    cluster.campaign("a")
    cluster.campaign("c")
    assert cluster.nodes["a"].role is Role.LEADER
    assert cluster.nodes["c"].role is not Role.LEADER
    cluster.cuts.clear()
    cluster.advance(4 * TIMEOUT)
    assert {raft.term for raft in cluster.nodes.values()} == {1}
    assert (cluster.leaders(), cluster.nodes["c"].leader) == ({"a"}, "a")


def test_candidate_concedes_to_elected_leader() -> None:
    """etcd ``TestCandidateConcede``."""
    cluster = RaftCluster(3)
    cluster.down = {"a"}
    cluster.campaign("a")
    cluster.campaign("c")
    cluster.down = set()
    cluster.propose("c", b"force follower")
    cluster.advance(2 * HEARTBEAT + QC_RETRY)
    assert (cluster.nodes["a"].role, cluster.nodes["a"].term) == (Role.FOLLOWER, 1)
    assert cluster.data("a") == cluster.data("b") == cluster.data("c") == [b"force follower"]


@pytest.mark.parametrize("new", [(), tuple(make_entries(1))])
def test_candidate_adopts_term_of_new_leader(new: tuple[Entry, ...]) -> None:
    """etcd ``TestCandidateResetTermMsgHeartbeat``, ``...MsgApp``."""
    raft = make_candidate(3)
    follow(raft, "b", 4)
    raft.step("b", make_append(raft, *new), T0)
    assert (raft.role, raft.term, raft.leader, raft.log.last_index) == (Role.FOLLOWER, 4, "b", len(new))


def test_leader_is_superseded_only_after_its_lease_expires() -> None:
    """etcd ``TestLeaderSupersedingWithCheckQuorum``."""
    cluster = cluster_with_leader(3)
    cluster.cut("a", "c")
    cluster.advance(TIMEOUT)
    cluster.nodes["c"].tick(Monotonic(cluster.nodes["c"].next_deadline))
    cluster.deliver_all()
    assert cluster.leaders() == {"a"}, "b still hears the leader, and rejects the pre-vote"
    cluster.down = {"a"}
    cluster.now = Monotonic(cluster.now + TIMEOUT)
    cluster.campaign("c")
    assert cluster.nodes["c"].is_established_leader


def test_free_stuck_candidate_with_check_quorum() -> None:
    """etcd ``TestFreeStuckCandidateWithCheckQuorum``: a node in a later term replicates, and gets a new election.

    With PreVote this state arises only if a node wins the pre-vote but not the election. It must still recover.
    """
    cluster = cluster_with_leader(3)
    c, stuck = cluster.nodes["c"], cluster.disks["c"]
    term_qc = make_qc(Vote("trial", c.voters.key, GENESIS, 2, "c"), "b", "c")
    stuck.state = msgspec.structs.replace(stuck.state, term=2, voted_for="c", term_qc=term_qc)
    cluster.start("c")
    cluster.should_drop = lambda _sender, to, message: to == "a" and message == term_qc  # a leader of 0.2 ignores it
    cluster.propose("a", b"x")
    cluster.advance(2 * HEARTBEAT)
    assert (cluster.leaders(), cluster.data("c")) == ({"a"}, [b"x"])
    assert (cluster.role_changes["c"][-1].term, cluster.role_changes["c"][-1].leader) == (1, "a"), (
        "a does not lead term 2"
    )
    cluster.down = {"b"}  # now c's signature is needed
    cluster.advance(6 * TIMEOUT)
    (leader,) = cluster.leaders()
    assert cluster.nodes[leader].is_established_leader
    assert cluster.nodes[leader].term > 2


def test_delayed_heartbeat_to_pre_candidate_does_not_depose_leader() -> None:
    """etcd ``TestDisruptiveFollowerPreVote``."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.propose("a", b"1", b"2", b"3")
    late = make_append(cluster.nodes["c"], after=2)
    cluster.campaign("c")
    assert cluster.nodes["c"].role is Role.CANDIDATE
    cluster.down = set()
    cluster.nodes["c"].step("a", late, cluster.now)
    cluster.deliver_all()
    assert (cluster.nodes["a"].role, cluster.nodes["a"].term, cluster.nodes["c"].leader) == (Role.LEADER, 1, "a")


def test_node_with_smaller_term_can_complete_election() -> None:
    """etcd ``TestNodeWithSmallerTermCanCompleteElection``: a partitioned node returns as the leader fails."""
    cluster = RaftCluster(3)
    cluster.cut("c", "a", "b")
    cluster.campaign("a")
    cluster.nodes["a"].transfer_leadership(cluster.now, "b")
    cluster.deliver_all()
    cluster.campaign("c")
    assert [cluster.nodes[name].term for name in "abc"] == [2, 2, 0]
    assert cluster.leaders() == {"b"}
    cluster.cuts.clear()
    cluster.down = {"b"}
    cluster.advance(4 * TIMEOUT)
    assert cluster.leaders() == {"b", "a"}, "c lacks committed entries"
    assert cluster.nodes["a"].is_established_leader


def test_pre_vote_with_split_vote() -> None:
    """etcd ``TestPreVoteWithSplitVote``: the next election resolves a split vote."""
    cluster = cluster_with_leader(3)
    cluster.down = {"a"}
    b, c = cluster.nodes["b"], cluster.nodes["c"]
    cluster.now = Monotonic(max(b.next_deadline, c.next_deadline))
    for raft, other in ((b, "c"), (c, "b")):
        raft.tick(cluster.now)
        grant_votes(raft, other)
    cluster.deliver_all()
    assert [(raft.role, raft.term) for raft in (b, c)] == [(Role.CANDIDATE, 2)] * 2, "each has voted for itself"
    cluster.campaign("b")
    assert (b.is_established_leader, b.term, c.leader) == (True, 3, "b")


def test_pre_vote_with_check_quorum() -> None:
    """etcd ``TestPreVoteWithCheckQuorum``: a node that has started a pre-vote stops honouring the leader's lease."""
    cluster = cluster_with_leader(3)
    cluster.down = {"a"}
    b, c = cluster.nodes["b"], cluster.nodes["c"]
    c.tick(c.next_deadline)
    cluster.deliver_all()
    assert c.role is not Role.LEADER, "b has heard from a recently"
    b.tick(b.next_deadline)
    cluster.deliver_all()
    assert b.role is Role.LEADER


@pytest.mark.parametrize(("voters", "is_voter"), [("a", True), ("abc", True), ("bc", False)])
def test_only_voters_campaign(voters: str, is_voter: bool) -> None:
    """etcd ``TestPromotable``, ``TestNonPromotableVoterWithCheckQuorum``."""
    log = [Entry(1, 1, "members", encode_membership(Membership(dict.fromkeys(voters, ""))))]
    raft = make_raft("a", 0, log, HardState(1, commit=1))
    assert (raft.next_deadline < float("inf")) == is_voter
    raft.tick(Monotonic(99.0))
    assert (raft.role is not Role.FOLLOWER) == is_voter
    if not is_voter:
        follow(raft, "b", 2)  # a non-voter still follows a leader


def test_learner_can_vote() -> None:
    """etcd ``TestLearnerCanVote``, ``campaign_learner_must_vote.txt``: it may not know of its promotion yet.

    A candidate that needs its vote sends it the certified change.
    """
    cluster = cluster_with_leader(1)
    cluster.join("b")
    a = cluster.nodes["a"]
    cluster.should_drop = lambda _sender, _to, _message: "b" in a.voters.voters
    a.add_learner("b", "b", cluster.now)
    cluster.advance(HEARTBEAT)
    assert ("b" in a.voters.voters, "b" in cluster.nodes["b"].voters.voters) == (True, False)
    cluster.should_drop = lambda _sender, _to, _message: False
    cluster.start("a")
    cluster.advance(4 * TIMEOUT)
    assert any(raft.is_established_leader for raft in cluster.nodes.values())
    assert cluster.leaders()


def test_learner_never_campaigns() -> None:
    """etcd ``TestLearnerCampaign``: neither on a timeout nor on ``TimeoutNow``."""
    raft = make_raft("b", 0, [Entry(1, 1, "members", encode_membership(Membership({"a": ""}, {"b": ""})))])
    follow(raft, "a", 2)
    raft.step("a", TimeoutNow(2, "b"), T0)
    raft.tick(Monotonic(99.0))
    assert (raft.role, raft.term) == (Role.FOLLOWER, 2)


def test_leader_does_not_campaign() -> None:
    """etcd ``TestCampaignWhileLeader``, ``TestPreCampaignWhileLeader``."""
    raft = make_raft("a", 1)
    for seconds in (0.0, 1.0, 50.0):
        raft.tick(Monotonic(seconds))
        assert (raft.role, raft.term) == (Role.LEADER, 1)


def test_messages_from_former_leader_are_ignored() -> None:
    """etcd ``TestOldMessages``."""
    cluster = cluster_with_leader(3)
    for former, name in ("ab", "ba"):
        assert cluster.nodes[former].transfer_leadership(cluster.now, name)
        cluster.advance(COOLDOWN_TIMEOUTS * TIMEOUT)
    a, b = cluster.nodes["a"], cluster.nodes["b"]
    point = b.log.point_at(3)
    assert point is not None
    late = AppendEntries(2, point, b.voters.key, (Entry(4, 2, "data", b"old"),))
    cluster.nodes["c"].step("b", late, cluster.now)
    cluster.propose("a", b"new")
    a.step("b", AppendEntriesReply(1, True, 1, 1), cluster.now)
    assert (cluster.leaders(), a.term) == ({"a"}, 3)
    assert cluster.data("a") == cluster.data("b") == cluster.data("c") == [b"new"]
