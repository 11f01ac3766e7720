"""Statements and figures of the Raft paper, following etcd's ``raft_paper_test.go``.

Covered elsewhere: figure 7 with all six followers at once, and figure 8 (c) (``test_replication``); figure 13
(``test_snapshots``). Not applicable: figures 10 and 11 (joint consensus; here one member changes at a time).
"""

from collections import Counter

import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS, unchained_point
from appliance.cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    Vote,
)
from appliance.cluster.raft.ready import Role
from appliance.common.ids import Monotonic, Term
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    RaftCluster,
    acknowledge,
    cluster_with_leader,
    current_request,
    election_deadline,
    follow,
    grant_votes,
    in_state,
    make_append,
    make_candidate,
    make_entries,
    make_leader,
    make_qc,
    make_raft,
    make_vote_request,
)
from tests.unit.cluster.raft.replication_helpers import FIGURE_7


def drain_messages(raft: Raft) -> list[tuple[str, RaftMessage]]:
    """Drain a core's output, and return its messages."""
    return list(raft.ready().messages)


def terms(log: list[Entry] | tuple[Entry, ...]) -> list[Term]:
    return [entry.term for entry in log]


def make_follower() -> Raft:
    """Return core a, following b in term 1."""
    raft = make_raft("a", 3)
    follow(raft, "b", 1)
    raft.ready()
    return raft


def drain_vote_requests(raft: Raft) -> list[tuple[str, Term, bool]]:
    """Drain a core's output, and return (recipient, term, is pre-vote) for each vote request."""
    return [
        (to, message.term, message.is_pre_vote)
        for to, message in drain_messages(raft)
        if isinstance(message, RequestVote)
    ]


# --- 5.1 and 5.2: terms and elections ---------------------------------------------------------------------------------


@pytest.mark.parametrize("state", ["follower", "pre-candidate", "candidate", "leader"])
def test_update_term_from_message(state: str) -> None:
    """etcd ``TestFollowerUpdateTermFromMessage``, ``TestCandidate...``, ``TestLeader...``; section 5.1."""
    raft = in_state(state)
    follow(raft, "b", 2)
    assert (raft.term, raft.role, raft.leader) == (2, Role.FOLLOWER, "b")


def test_reject_stale_term_message() -> None:
    """etcd ``TestRejectStaleTermMessage``, ``TestStepIgnoreOldTermMsg``; section 5.1."""
    raft = make_raft("a", 3)
    follow(raft, "c", 2)
    key = raft.voters.key
    raft.step("b", make_qc(Vote("vote", key, GENESIS, 1, "b"), "a", "b", "c"), T0)
    raft.step("b", AppendEntries(1, GENESIS, key, (Entry(1, 1, "leads", b"b"),)), T0)
    assert (raft.term, raft.leader, raft.log.last_index) == (2, "c", 0)


def test_start_as_follower() -> None:
    """etcd ``TestStartAsFollower``; section 5.2. This includes a restarted leader."""
    assert make_raft("a", 3).role is Role.FOLLOWER
    assert cluster_with_leader(3).start("a").role is Role.FOLLOWER


def test_leader_broadcasts_heartbeats() -> None:
    """etcd ``TestLeaderBcastBeat``; section 5.2."""
    raft = make_leader(3)
    acknowledge(raft, "b", "c")
    raft.ready()
    due = raft.next_deadline
    assert due == HEARTBEAT
    raft.tick(due)
    assert [(to, m.entries) for to, m in drain_messages(raft) if isinstance(m, AppendEntries)] == [("b", ()), ("c", ())]
    assert raft.next_deadline == 2 * HEARTBEAT


@pytest.mark.parametrize("state", ["follower", "candidate"])
def test_nonleader_starts_election_on_timeout(state: str) -> None:
    """etcd ``TestFollowerStartElection``, ``TestCandidateStartNewElection``; section 5.2, with PreVote before."""
    raft = make_follower() if state == "follower" else in_state(state)
    raft.tick(election_deadline(raft))
    assert (raft.role, raft.term) == (Role.CANDIDATE, 1), "a pre-vote does not increase the term"
    assert drain_vote_requests(raft) == [("b", 2, True), ("c", 2, True)]
    grant_votes(raft, "b")
    assert (raft.role, raft.term) == (Role.CANDIDATE, 2)
    assert drain_vote_requests(raft) == [("b", 2, False), ("c", 2, False)]
    raft.step("c", make_vote_request(raft, "c", 2), T0)
    assert [m.granted for _, m in drain_messages(raft) if isinstance(m, RequestVoteReply)] == [False], (
        "it has voted for itself"
    )


@pytest.mark.parametrize(
    ("size", "votes", "role"),
    [
        (3, {"b": True, "c": True}, Role.LEADER),
        (3, {"b": True}, Role.LEADER),
        (5, {"b": True, "c": True, "d": True, "e": True}, Role.LEADER),
        (5, {"b": True, "c": True}, Role.LEADER),
        (3, {"b": False, "c": False}, Role.FOLLOWER),
        (5, {"b": False, "c": False, "d": False}, Role.FOLLOWER),
        (5, {"b": True, "c": False, "d": False, "e": False}, Role.FOLLOWER),
        (3, {}, Role.CANDIDATE),
        (5, {"b": True}, Role.CANDIDATE),
        (5, {"b": False, "c": False}, Role.CANDIDATE),
    ],
)
def test_leader_election_in_one_round_rpc(size: int, votes: dict[str, bool], role: Role) -> None:
    """etcd ``TestLeaderElectionInOneRoundRPC``; section 5.2: won, lost, or undecided."""
    raft = make_candidate(size)
    for voter, granted in votes.items():
        if granted:
            grant_votes(raft, voter)
        else:
            raft.step(voter, RequestVoteReply(1, False, False), T0)
    assert (raft.role, raft.term) == (role, 1)


@pytest.mark.parametrize(
    ("voted_for", "sender", "granted"),
    [(None, "b", True), (None, "c", True), ("b", "b", True), ("c", "c", True), ("b", "c", False), ("c", "b", False)],
)
def test_follower_votes_for_at_most_one_candidate_per_term(voted_for: str | None, sender: str, granted: bool) -> None:
    """etcd ``TestFollowerVote``; section 5.2: first come, first served."""
    raft = make_raft("a", 3, state=HardState(1, voted_for))
    raft.step(sender, make_vote_request(raft, sender, 1), T0)
    ready = raft.ready()
    assert [(to, m.granted) for to, m in ready.messages if isinstance(m, RequestVoteReply)] == [(sender, granted)]
    assert ready.hard_state is not None
    assert ready.hard_state.voted_for == (voted_for or sender)


@pytest.mark.parametrize("term", [1, 2])
def test_candidate_reverts_to_follower_on_discovering_leader(term: Term) -> None:
    """etcd ``TestCandidateFallback``; section 5.2: a leader of its term, or a later one, is legitimate."""
    raft = make_candidate(3)
    vote = RequestVoteReply(1, False, True, make_qc(current_request(raft).to_vote("a"), "c").signatures["c"])
    follow(raft, "b", term)
    assert (raft.role, raft.term, raft.leader) == (Role.FOLLOWER, term, "b")
    raft.step("c", vote, T0)
    assert raft.role is Role.FOLLOWER, "a vote that comes too late changes nothing"


def test_nonleader_election_timeout_randomized() -> None:
    """etcd ``TestFollowerElectionTimeoutRandomized``, ``TestCandidateElectionTimeoutRandomized``; section 5.2."""
    for role in (Role.FOLLOWER, Role.CANDIDATE):
        raft, seen, now = make_follower(), Counter[int](), T0
        for _ in range(500):
            if role is Role.FOLLOWER:
                raft.step("b", make_append(raft), now)
            else:
                now = election_deadline(raft)
                raft.tick(now)
            seen[int((election_deadline(raft) - now) / TIMEOUT * 10)] += 1
        assert set(seen) == set(range(10, 20)), "spread over the whole range from one to two timeouts"
        assert max(seen.values()) < 100


def test_election_timeouts_rarely_collide() -> None:
    """etcd ``TestFollowersElectionTimeoutNonconflict``, ``TestCandidates...``; section 5.2."""
    rafts = [make_raft(name, 5) for name in "abcd"]
    conflicts = 0
    for raft in rafts:
        follow(raft, "e", 1)
    for _ in range(1000):
        for raft in rafts:
            raft.step("e", make_append(raft), T0)
        first, second = sorted(raft.next_deadline for raft in rafts)[:2]
        conflicts += second - first < TIMEOUT / 20
    assert 0 < conflicts <= 300


# --- 5.3: replication -------------------------------------------------------------------------------------------------


def test_leader_start_replication() -> None:
    """etcd ``TestLeaderStartReplication``; section 5.3."""
    raft = make_leader(3)
    acknowledge(raft, "b", "c")
    raft.ready()
    assert raft.propose(b"x", T0) == (3, 1)
    assert (raft.log.last_index, raft.log.commit) == (3, 2)
    ready, entry = raft.ready(), Entry(3, 1, "data", b"x")
    assert ready.entries == (entry,)
    point = raft.log.point_at(2)
    assert point is not None
    assert list(ready.messages) == [(to, AppendEntries(1, point, raft.voters.key, (entry,), 3)) for to in "bc"]


def test_leader_commit_entry() -> None:
    """etcd ``TestLeaderCommitEntry``; section 5.3."""
    raft = make_leader(3)
    acknowledge(raft, "b", "c")
    raft.propose(b"x", T0)
    raft.ready()
    acknowledge(raft, "b")
    ready = raft.ready()
    assert [entry.data for entry in ready.committed] == [b"x"]
    commit_qcs = [
        (to, m.vote.point.index)
        for to, m in ready.messages
        if isinstance(m, QuorumCertificate) and m.vote.kind == "sure"
    ]
    assert commit_qcs == [("b", 3), ("c", 3)]


@pytest.mark.parametrize(
    ("size", "acceptors", "committed"),
    [
        (3, "", False),
        (3, "b", True),
        (3, "bc", True),
        (5, "", False),
        (5, "b", False),
        (5, "bb", False),
        (5, "bc", True),
        (5, "bcde", True),
    ],
)
def test_leader_commits_once_majority_acknowledges(size: int, acceptors: str, committed: bool) -> None:
    """etcd ``TestLeaderAcknowledgeCommit``; section 5.3."""
    raft = make_leader(size)
    acknowledge(raft, *"bcdefg"[: size - 1])
    raft.propose(b"x", T0)
    acknowledge(raft, *acceptors)
    assert raft.log.commit == (3 if committed else 2)


def test_leader_commits_when_followers_acknowledge_different_indices() -> None:
    """Section 5.3: an entry is committed once it is on a majority. Under load, followers get different batches."""
    raft = make_leader(5)
    acknowledge(raft, *"bcde")
    raft.propose(b"x", T0)
    raft.propose(b"y", T0)
    acknowledge(raft, "b", upto=3)
    acknowledge(raft, "c", upto=4)
    assert raft.log.commit == 3


@pytest.mark.parametrize("before", [(), (2,), (1, 2), (1,)])
def test_leader_commit_preceding_entries(before: tuple[Term, ...]) -> None:
    """etcd ``TestLeaderCommitPrecedingEntries``; section 5.3: including entries from earlier leaders."""
    raft = make_leader(3, make_entries(*before), HardState(2))
    raft.propose(b"x", T0)
    acknowledge(raft, "b")
    assert terms(raft.ready().committed) == [*before, 3, 3, 3]


@pytest.mark.parametrize(("count", "commit"), [(1, 1), (2, 2), (2, 1), (2, 0)])
def test_follower_commit_entry(count: int, commit: int) -> None:
    """etcd ``TestFollowerCommitEntry``; section 5.3."""
    raft, log = make_follower(), [Entry(1, 1, "leads", b"b"), Entry(2, 1, "data", b"x")][:count]
    raft.step("b", make_append(raft, *log), T0)
    point = raft.log.point_at(commit)
    assert point is not None
    raft.step("b", make_qc(Vote("sure", raft.voters.key, point), "b", "c"), T0)
    assert raft.ready().committed == tuple(log[:commit])
    assert raft.log.commit == commit


@pytest.mark.parametrize(
    ("index", "term", "reply"),
    [
        (0, 0, AppendEntriesReply(2, True, 0, 0)),
        (1, 1, AppendEntriesReply(2, True, 1, 0)),
        (2, 2, AppendEntriesReply(2, True, 2, 0)),
        (2, 1, AppendEntriesReply(2, False, 2, 0, (1, 1))),
        (3, 2, AppendEntriesReply(2, False, 3, 0, (2, 2))),
    ],
)
def test_follower_rejects_append_without_matching_previous_entry(
    index: int, term: Term, reply: AppendEntriesReply
) -> None:
    """etcd ``TestFollowerCheckMsgApp``; section 5.3."""
    raft = make_raft("a", 3, make_entries(1, 2), HardState(2, commit=1))
    follow(raft, "b", 2)
    raft.step("b", AppendEntries(2, unchained_point((term, index)), raft.voters.key), T0)
    assert [m for _, m in drain_messages(raft) if isinstance(m, AppendEntriesReply)] == [reply]


@pytest.mark.parametrize(
    ("previous", "new", "log", "truncated", "saved"),
    [
        (2, (3,), [1, 2, 3], None, [3]),
        (1, (3, 4), [1, 3, 4], 2, [3, 4]),
        (0, (1,), [1, 2], None, []),
        (0, (3,), [3], 1, [3]),
        (0, (1, 2, 3), [1, 2, 3], None, [3]),
    ],
)
def test_follower_append_entries(
    previous: int, new: tuple[Term, ...], log: list[Term], truncated: int | None, saved: list[Term]
) -> None:
    """etcd ``TestFollowerAppendEntries``; section 5.3: only a conflict deletes entries."""
    raft = make_raft("a", 3, make_entries(1, 2))
    follow(raft, "b", 5)
    raft.step("b", make_append(raft, *make_entries(*[0] * previous, *new)[previous:], after=previous), T0)
    ready = raft.ready()
    assert terms(list(raft.log.entries(1, 9))) == log
    assert (ready.truncate_from, terms(ready.entries)) == (truncated, saved)


@pytest.mark.parametrize("which", FIGURE_7)
def test_leader_sync_follower_log(which: str) -> None:
    """etcd ``TestLeaderSyncFollowerLog``; section 5.3, figure 7: one follower at a time, with a third voter."""
    log = make_entries(1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    cluster = RaftCluster(3, {"a": log, "b": make_entries(*FIGURE_7[which])}, {"c": HardState(7)})
    for _ in range(3):
        if not cluster.leaders():
            cluster.campaign("a")
    cluster.propose("a", b"x")
    assert cluster.leaders() == {"a"}
    expected = cluster.disks["a"].entries
    assert terms(expected) == [*terms(log), *[cluster.nodes["a"].term] * 3]
    assert cluster.disks["b"].entries == cluster.disks["c"].entries == expected


# --- 5.4: safety ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("log", [(1,), (1, 2)])
def test_vote_request_carries_last_log_term_and_index(log: tuple[Term, ...]) -> None:
    """etcd ``TestVoteRequest``; section 5.4.1."""
    raft = make_raft("a", 3, make_entries(*log))
    raft.tick(raft.next_deadline)
    grant_votes(raft, "c")
    requests = [(to, m.last_term, m.last_index) for to, m in drain_messages(raft) if isinstance(m, RequestVote)]
    assert requests == [(to, log[-1], len(log)) for to in "bcbc"]


def test_vote_request_carries_prepared_point_and_qc() -> None:
    """This extends section 5.4.1 to Byzantine candidates: a voter need not trust claims about their logs."""
    cluster = cluster_with_leader(3)
    a, b = cluster.nodes["a"], cluster.nodes["b"]
    b.tick(election_deadline(b))
    assert current_request(b).prepared_point == a.log.point_at(a.log.commit)
    assert current_request(b).prepared_qc is not None


@pytest.mark.parametrize(
    ("log", "last_term", "last_index", "granted"),
    [
        ((1,), 1, 1, True),
        ((1,), 1, 2, True),
        ((1, 1), 1, 1, False),
        ((1,), 2, 1, True),
        ((1,), 2, 2, True),
        ((1, 1), 2, 1, True),
        ((2,), 1, 1, False),
        ((2,), 1, 2, False),
        ((2, 2), 1, 1, False),
    ],
)
def test_voter_rejects_candidate_with_less_up_to_date_log(
    log: tuple[Term, ...], last_term: Term, last_index: int, granted: bool
) -> None:
    """etcd ``TestVoter``; section 5.4.1."""
    raft = make_raft("a", 3, make_entries(*log))
    raft.step("b", make_vote_request(raft, "b", 3, last_entry=(last_term, last_index)), T0)
    assert [m.granted for _, m in drain_messages(raft) if isinstance(m, RequestVoteReply)] == [granted]


@pytest.mark.parametrize(("acknowledged", "commit"), [(1, 0), (2, 0), (4, 4)])
def test_leader_only_commits_log_from_current_term(acknowledged: int, commit: int) -> None:
    """etcd ``TestLeaderOnlyCommitsLogFromCurrentTerm``; section 5.4.2."""
    raft = make_leader(3, make_entries(1, 2))
    acknowledge(raft, "b", upto=acknowledged)
    assert raft.log.commit == commit


@pytest.mark.parametrize("replicated", [False, True])
def test_figure_8_old_entry_survives_only_if_current_term_entry_is_committed(replicated: bool) -> None:
    """Figure 8: (c), then (d) if the leader's own entry is not on a majority when it crashes, else (e)."""
    logs = {
        "a": make_entries(1, 2),
        "b": make_entries(1, 2),
        "c": make_entries(1),
        "d": make_entries(1),
        "e": make_entries(1, 3),
    }
    voted = dict.fromkeys("cd", HardState(3, "e"))
    cluster = RaftCluster(5, logs, voted)
    cluster.should_drop = lambda sender, _to, message: sender == "a" and isinstance(message, AppendEntries)
    cluster.down = {"e"}
    while not cluster.leaders():
        cluster.campaign("a")
    a = cluster.nodes["a"]
    assert a.term == 4
    old = Entry(2, 2, "data", b"2")
    for name in "bc":  # (c): the entry of term 2 is on a, b and c
        cluster.nodes[name].step("a", make_append(cluster.nodes[name], old, after=1), cluster.now)
    cluster.deliver_all()
    assert [cluster.disks[name].entries[1] for name in "abc"] == [old] * 3
    assert a.log.commit == 0, "the entry is on a majority, but not committed"
    if replicated:
        cluster.should_drop = lambda _sender, _to, _message: False
        cluster.propose("a", b"of term 4")
        assert a.log.commit == a.log.last_index
    cluster.down = {"a"}
    for _ in range(6):
        cluster.campaign("e")
    survived = [cluster.disks[name].entries[1].term for name in "bc"]
    if replicated:  # (e): a node without the entry can't win
        assert (cluster.nodes["e"].role is Role.LEADER, survived) == (False, [2, 2])
    else:  # (d): overwritten
        assert (cluster.nodes["e"].is_established_leader, survived) == (True, [3, 3])


def test_default_election_timeout_exceeds_three_heartbeats() -> None:
    """Section 5.6: the defaults leave room for lost heartbeats, and the broadcast time is far below them."""
    assert 3 * HEARTBEAT < TIMEOUT


def test_idempotent_retries() -> None:
    """Section 5.5: a repeated request has no further effect."""
    raft = make_follower()
    message = make_append(raft, Entry(1, 1, "leads", b"b"), Entry(2, 1, "data", b"x"))
    raft.step("b", message, Monotonic(0.1))
    first = raft.ready()
    raft.step("b", message, Monotonic(0.2))
    again = raft.ready()
    assert again.messages == first.messages
    assert (again.must_sync, again.committed) == (False, ())
