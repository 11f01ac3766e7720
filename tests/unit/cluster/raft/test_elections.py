"""Elections: paper 5.2 and 5.4.1; PreVote, thesis 9.6; CheckQuorum, thesis 6.2; the lease, thesis 4.2.3."""

import itertools

import msgspec
import pytest

from appliance.cluster.raft.election import COOLDOWN_TIMEOUTS, PRE_VOTE_GRANT_TIMEOUTS, ElectionOutcome, Tally
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.messages import (
    AppendEntries,
    Entry,
    LogPoint,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    Vote,
)
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.timers import DISCONNECT_GRACE_TIMEOUTS, STAGGER_TIMEOUTS
from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic
from appliance.common.quorum import max_byzantine, quorum, quorum_value
from appliance.protocol.settings import Consensus
from tests.unit.cluster.raft.elections_helpers import LEASE_EXPIRED, follower_with_prepare_qc, granted
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    RaftCluster,
    cluster_with_leader,
    current_request,
    election_deadline,
    follow,
    grant_votes,
    make_append,
    make_candidate,
    make_entries,
    make_qc,
    make_raft,
    make_vote_request,
    make_voters,
)

# --- quorums ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "majority", "bft_mode"),
    [(1, 1, 1), (2, 2, 2), (3, 2, 2), (4, 3, 3), (5, 3, 4), (6, 4, 4), (7, 4, 5), (10, 6, 7), (40, 21, 27)],
)
def test_quorum_is_majority_or_larger_in_bft_mode(size: int, majority: int, bft_mode: int) -> None:
    assert quorum(size, 0) == majority
    assert quorum(size, max_byzantine(size)) == bft_mode
    assert 2 * bft_mode - size > max_byzantine(size), "two quorums share an honest member"
    assert quorum_value(range(size), majority) == size - majority


def test_tally_counts_each_voter_once() -> None:
    tally = Tally(make_voters(5))
    outcomes = []
    for voter, vote in [("b", True), ("b", True), ("z", True), ("b", False), ("c", True), ("d", True)]:
        tally.record(voter, vote)
        outcomes.append(tally.outcome)
    assert outcomes == [ElectionOutcome.PENDING] * 5 + [ElectionOutcome.WON]


def test_single_node_becomes_leader_immediately() -> None:
    raft = make_raft("a", 1)
    raft.tick(T0)
    ready = raft.ready()
    assert (raft.role, raft.term, raft.is_established_leader) == (Role.LEADER, 1, True)
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.hard_state.voted_for, ready.hard_state.commit) == (1, "a", 2)
    assert [entry.kind for entry in ready.committed] == ["leads", "members"]
    assert not raft.resign(T0)
    assert not raft.transfer_leadership(T0)


def test_duplicate_votes_do_not_elect_candidate() -> None:
    """Section 5.2: votes from a majority of the servers."""
    raft = make_candidate(5)
    roles = []
    for voter in "bbbbc":
        grant_votes(raft, voter)
        roles.append(raft.role)
    assert roles == [Role.CANDIDATE] * 4 + [Role.LEADER]


def test_vote_with_another_nodes_signature_is_not_counted() -> None:
    raft = make_candidate(3)
    signature = make_qc(current_request(raft).to_vote("a"), "c").signatures["c"]
    roles = []
    raft.step("b", RequestVoteReply(1, False, True, signature), T0)
    roles.append(raft.role)
    grant_votes(raft, "b")
    assert [*roles, raft.role] == [Role.CANDIDATE, Role.LEADER]


def test_two_votes_of_four_do_not_elect_candidate() -> None:
    raft = make_candidate(4)
    grant_votes(raft, "b")
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize(("down", "role"), [("e", Role.LEADER), ("de", Role.CANDIDATE)])
def test_election_in_bft_mode_needs_four_of_five_votes(down: str, role: Role) -> None:
    cluster = RaftCluster(5, bft_mode=True)
    cluster.down = set(down)
    cluster.campaign("a")
    assert cluster.nodes["a"].role is role


# --- granting votes ---------------------------------------------------------------------------------------------------


def test_node_votes_once_per_term_even_after_restart() -> None:
    """Figure 2, RequestVote receiver, rule 2."""
    raft = make_raft("a", 3)
    raft.step("b", make_vote_request(raft, "b", 1), T0)
    ready = raft.ready()
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.hard_state.voted_for) == (1, "b")
    again = make_raft("a", 3, state=ready.hard_state)
    again.step("c", make_vote_request(again, "c", 1), T0)
    again.step("b", make_vote_request(again, "b", 1), T0)
    assert granted(again) == [False, True]


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize(
    ("end", "expected"), [((2, 3), True), ((2, 4), True), ((3, 1), True), ((2, 2), False), ((1, 9), False)]
)
def test_vote_requires_up_to_date_log_while_nothing_is_prepared(
    end: tuple[int, int], expected: bool, pre_vote: bool
) -> None:
    """Section 5.4.1: the later last term wins; with equal terms, the longer log."""
    raft = make_raft("a", 3, make_entries(1, 1, 2))
    raft.step("b", make_vote_request(raft, "b", 5, pre_vote=pre_vote, last_entry=end), T0)
    assert granted(raft) == [expected]


@pytest.mark.parametrize("pre_vote", [True, False])
def test_vote_requires_up_to_date_prepared_point(pre_vote: bool) -> None:
    """Replaces the rule of section 5.4.1, because a candidate can claim any unsigned log."""
    raft, qc = follower_with_prepare_qc()
    later = Vote("held", raft.voters.key, LogPoint(2, 2, b"later"))
    for prepared_qc, expected in [
        (None, False),
        (make_qc(later, "c"), False),
        (make_qc(later, "b", "c"), True),
        (qc, True),
    ]:
        raft.step(
            "c",
            make_vote_request(raft, "c", 3, pre_vote=pre_vote, last_entry=(2, 9), prepared_qc=prepared_qc),
            LEASE_EXPIRED,
        )
        assert granted(raft) == [expected]


def test_vote_requires_candidates_own_pre_vote_qc() -> None:
    raft = make_raft("a", 3)
    won = make_vote_request(raft, "b", 1)
    raft.step("c", won, T0)  # the pre-vote QC is b's
    assert granted(raft) == [False]
    raft.step("b", won, T0)
    assert granted(raft) == [True]


def test_prepare_qc_received_during_pre_vote_does_not_invalidate_campaign() -> None:
    raft, voter = make_raft("a", 3), make_raft("c", 3)
    follow(raft, "b", 1)
    raft.step("b", make_append(raft, Entry(1, 1, "leads", b"b")), T0)
    raft.tick(election_deadline(raft))
    raft.step("b", make_qc(Vote("held", raft.voters.key, raft.log.last_point), "b", "c"), T0)
    grant_votes(raft, "c")
    assert raft.term == 2, "the pre-vote is won"
    voter.step("a", current_request(raft), T0)
    assert granted(voter) == [True]


def test_pre_vote_changes_neither_term_nor_vote() -> None:
    """Thesis, 9.6."""
    raft = make_raft("a", 3)
    raft.step("b", make_vote_request(raft, "b", 1, pre_vote=True), T0)
    raft.step("b", make_vote_request(raft, "b", 1, pre_vote=True), T0)
    assert raft.term == 0
    assert granted(raft) == [True, True]
    raft.step("c", make_vote_request(raft, "c", 1), T0)
    assert granted(raft) == [True]


def test_pre_vote_is_granted_to_one_candidate_at_a_time() -> None:
    """Two simultaneous pre-vote winners would split the vote, which costs another election timeout."""
    raft = make_raft("a", 5)
    for sender, seconds, allowed in [
        ("c", 0.0, True),
        ("d", 0.0, False),
        ("c", 0.2, True),
        ("d", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, True),
        ("c", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, False),
    ]:
        raft.step(sender, make_vote_request(raft, sender, 1, pre_vote=True), Monotonic(seconds))
        assert granted(raft) == [allowed]


def test_pre_vote_grant_moves_to_higher_ranked_candidate() -> None:
    """Otherwise concurrent candidates would each get a few pre-votes, and none would be elected."""
    raft = make_raft("a", 5)
    for sender, allowed in [("d", True), ("b", True), ("d", False), ("c", False)]:
        raft.step(sender, make_vote_request(raft, sender, 1, pre_vote=True), T0)
        assert granted(raft) == [allowed]


def test_candidate_whose_pre_vote_grant_expired_ranks_last() -> None:
    """Otherwise a member that keeps requesting pre-votes but never campaigns would block the others."""
    raft = make_raft("e", 5)
    for sender, seconds, allowed in [
        ("a", 0.0, True),
        ("b", 0.0, False),
        ("a", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, True),
        ("b", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, True),
        ("a", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, False),
    ]:
        raft.step(sender, make_vote_request(raft, sender, 1, pre_vote=True), Monotonic(seconds))
        assert granted(raft) == [allowed]


def test_pre_candidate_that_yielded_campaigns_only_after_grant_expires() -> None:
    raft = make_raft("b", 3)
    raft.tick(raft.next_deadline)
    now = Monotonic(election_deadline(raft) - TIMEOUT)
    raft.step("a", make_vote_request(raft, "a", 1, pre_vote=True), now)
    grant_votes(raft, "c")
    assert raft.term == 0
    while raft.term == 0:
        now = raft.next_deadline
        raft.tick(now)
        assert now < election_deadline(raft)
    assert now >= PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT


@pytest.mark.parametrize(("sender", "yields"), [("a", True), ("c", False)])
def test_exactly_one_of_two_concurrent_pre_candidates_yields(sender: str, yields: bool) -> None:
    """The node that has led less often is preferred, and names break ties."""
    raft = make_raft("b", 5)
    raft.tick(raft.next_deadline)
    raft.ready()
    raft.step(sender, make_vote_request(raft, sender, 1, pre_vote=True), T0)
    assert granted(raft) == [yields]


def test_node_that_lost_its_pre_vote_grants_pre_vote_to_others() -> None:
    """A node with a stale log campaigns more often than the last leader, which is the only node that can win."""
    raft = make_raft("a", 2, make_entries(1))
    raft.tick(raft.next_deadline)
    raft.step("b", RequestVoteReply(1, True, False), T0)
    raft.ready()
    raft.step("b", make_vote_request(raft, "b", 2, pre_vote=True, last_entry=(1, 2)), T0)
    assert granted(raft) == [True]


def test_candidate_that_got_vote_but_never_led_is_in_cooldown() -> None:
    """Otherwise one member could win every election and never act as leader."""
    raft = make_raft("a", 5)
    raft.step("b", make_vote_request(raft, "b", 1), T0)
    for sender, seconds, allowed in [
        ("b", 0.9 * COOLDOWN_TIMEOUTS * TIMEOUT, False),
        ("c", 0.9 * COOLDOWN_TIMEOUTS * TIMEOUT, True),
        ("b", (COOLDOWN_TIMEOUTS + PRE_VOTE_GRANT_TIMEOUTS) * TIMEOUT, True),
    ]:
        raft.ready()
        raft.step(sender, make_vote_request(raft, sender, 2, pre_vote=True), Monotonic(seconds))
        assert granted(raft) == [allowed]


def test_candidate_retransmits_vote_requests_with_backoff() -> None:
    """Messages get lost, and a node that rejected a pre-vote because of the leader's lease may grant it later."""
    raft = make_raft("a", 5)
    raft.tick(raft.next_deadline)
    again = raft.next_deadline
    assert len(raft.ready().messages) == 4
    raft.step("b", RequestVoteReply(0, True, False), T0)
    grant_votes(raft, "c")
    raft.tick(again)
    assert [to for to, _ in raft.ready().messages] == ["b", "d", "e"]
    assert raft.next_deadline - again == pytest.approx(2 * Consensus().heartbeat_interval_s)
    grant_votes(raft, "b")
    assert raft.term == 1, "the pre-vote is won"


# --- terms and leaders ------------------------------------------------------------------------------------------------


def test_term_does_not_advance_without_quorum_certificate() -> None:
    cluster = RaftCluster(5, bft_mode=True)
    b = cluster.nodes["b"]
    pre_vote_round, election = (Vote(kind, b.voters.key, GENESIS, 9, "e") for kind in ("trial", "vote"))
    messages: list[RaftMessage] = [
        RequestVote(9, False, 9, 9, b.voters.key, GENESIS, None, make_qc(pre_vote_round, "a", "c", "e")),
        RequestVoteReply(9, True, False),
        AppendEntries(9, GENESIS, b.voters.key),
        TimeoutNow(9, "b"),
        make_qc(pre_vote_round, "a", "c", "e"),
        make_qc(election, "a", "c", "e"),
    ]
    for message in messages:
        b.step("e", message, cluster.now)
        assert (b.term, b.leader) == (0, None)
    b.step("e", make_qc(election, "a", "c", "d", "e"), cluster.now)
    assert (b.term, b.leader) == (9, "e")


def test_rejoining_partitioned_node_does_not_disrupt_leader() -> None:
    """Thesis, 9.6 and 4.2.3."""
    cluster = RaftCluster(3)
    cluster.campaign("a")
    cluster.down = {"c"}
    cluster.advance(20 * TIMEOUT)
    cluster.down = set()
    cluster.advance(4 * TIMEOUT)
    assert {raft.term for raft in cluster.nodes.values()} == {1}
    assert {raft.leader for raft in cluster.nodes.values()} == {"a"}


def test_vote_request_for_later_term_is_ignored_during_leader_lease() -> None:
    """Except during a leadership transfer (thesis, 4.2.3)."""
    cluster = cluster_with_leader(3)
    b = cluster.nodes["b"]
    b.step("c", make_vote_request(b, "c", 2), cluster.now)
    assert (b.term, b.leader) == (1, "a")
    b.step("a", TimeoutNow(1, "c"), cluster.now)
    b.step("c", make_vote_request(b, "c", 2), cluster.now)
    assert (b.term, b.leader) == (2, None)


@pytest.mark.parametrize(("bft_mode", "down"), [(False, "cde"), (True, "de")])
def test_leader_without_quorum_steps_down_within_election_timeout(bft_mode: bool, down: str) -> None:
    """CheckQuorum: thesis, 6.2."""
    cluster = RaftCluster(5, bft_mode=bft_mode)
    cluster.campaign("a")
    cluster.advance(1.0)
    cluster.down = set(down)
    cluster.advance(TIMEOUT + 0.01)
    assert cluster.nodes["a"].role is not Role.LEADER
    assert cluster.nodes["a"].propose(b"x", cluster.now) is None


@pytest.mark.parametrize(("bft_mode", "down"), [(False, "de"), (True, "e")])
def test_leader_keeps_leading_with_minimal_quorum(bft_mode: bool, down: str) -> None:
    cluster = RaftCluster(5, bft_mode=bft_mode)
    cluster.campaign("a")
    cluster.down = set(down)
    cluster.advance(10 * TIMEOUT)
    assert cluster.nodes["a"].role is Role.LEADER
    cluster.propose("a", b"x")
    assert cluster.data("a") == [b"x"]


def test_new_leader_restores_prepared_entries() -> None:
    """A later leader, whose voters did not know of them, may have overwritten them."""
    raft, qc = follower_with_prepare_qc()
    follow(raft, "c", 2, LEASE_EXPIRED)
    raft.step("c", make_append(raft, Entry(1, 2, "leads", b"c")), LEASE_EXPIRED)
    assert raft.log.last_term == 2
    raft.tick(election_deadline(raft))
    grant_votes(raft, "b")
    grant_votes(raft, "b")
    assert raft.role is Role.LEADER
    assert raft.log.matches(qc.vote.point)


def test_previous_leader_has_longer_election_timeout() -> None:
    cluster = cluster_with_leader(3)
    a = cluster.nodes["a"]
    follow(a, "b", 2, cluster.now)
    assert a.next_deadline >= cluster.now + 1.5 * TIMEOUT


def test_role_changes_are_reported_in_order() -> None:
    """Figure 4."""
    cluster = RaftCluster(3)
    cluster.campaign("a")
    assert [change.role for change in cluster.role_changes["a"]] == [Role.CANDIDATE, Role.CANDIDATE, Role.LEADER]
    assert cluster.role_changes["b"][-1].leader == "a"


@pytest.mark.parametrize(
    ("entry", "after", "reason"),
    [
        (Entry(3, 2, "leads", b"a"), 2, "later term"),
        (Entry(2, 1, "data", b"x"), 2, "out of sequence"),
        (Entry(2, 1, "data", b"x"), 1, "overwrite committed"),
        (Entry(3, 1, "members", b"x"), 2, "malformed membership"),
    ],
)
def test_follower_abandons_leader_that_sends_invalid_entries(entry: Entry, after: int, reason: str) -> None:
    cluster = cluster_with_leader(3)
    b = cluster.nodes["b"]
    message = make_append(b, entry, after=after)
    with pytest.raises(RemoteError, match=reason):
        b.step("a", message, cluster.now)
    assert (b.leader, b.log.last_index) == (None, 2)


def test_commit_index_beyond_log_is_rejected_at_start() -> None:
    with pytest.raises(ValueError, match="committed"):
        make_raft("a", 3, make_entries(1), HardState(1, commit=2))


def test_late_snapshot_does_not_put_log_ahead_of_nodes_term() -> None:
    """The leader that offered the snapshot has since been reelected, and sends its latest one."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    for leader, transferee in ("ab", "ba"):
        assert cluster.nodes[leader].transfer_leadership(cluster.now, transferee)
        cluster.advance(COOLDOWN_TIMEOUTS * TIMEOUT)
    a, c = cluster.nodes["a"], cluster.nodes["c"]
    a.compact(a.log.commit, b"state", keep=0)
    assert (a.is_established_leader, a.term, c.leader) == (True, 3, "a")
    assert a.log.snapshot is not None
    c.install_snapshot("a", a.log.snapshot, cluster.now)
    cluster.deliver_all()
    assert cluster.disks["c"].last_entry_id[0] <= cluster.disks["c"].state.term


def test_followers_campaign_early_and_staggered_when_leader_disconnects() -> None:
    cluster = cluster_with_leader(5)
    followers = [cluster.nodes[name] for name in "bcde"]
    for follower in followers:
        before = election_deadline(follower)
        follower.on_peer_disconnected("b" if follower is not cluster.nodes["b"] else "c", cluster.now)
        assert election_deadline(follower) == before, "only another follower disconnected"
        follower.on_peer_disconnected("a", cluster.now)
    waits = [(election_deadline(follower) - cluster.now) / TIMEOUT for follower in followers]
    assert waits[0] >= DISCONNECT_GRACE_TIMEOUTS
    assert waits[-1] < 1.0
    assert min(later - earlier for earlier, later in itertools.pairwise(waits)) >= STAGGER_TIMEOUTS / 2
    followers[0].on_peer_connected("a", cluster.now)
    assert election_deadline(followers[0]) >= cluster.now + TIMEOUT, "the leader has reconnected"


# --- a node whose term is later than its leader's ---------------------------------------------------------------------


def cluster_with_legacy_term(term: int, voted_for: str | None) -> RaftCluster:
    """Return a cluster in which a and b have elected a in term 4, while c was down in a later term of version 0.1."""
    cluster = RaftCluster(3, states={"a": HardState(3), "b": HardState(3), "c": HardState(term, voted_for)})
    cluster.down = {"c"}
    cluster.campaign("a")
    assert (cluster.nodes["a"].is_established_leader, cluster.nodes["a"].term) == (True, 4)
    return cluster


@pytest.mark.parametrize("voted_for", [None, "c"])
@pytest.mark.parametrize("term", [5, 900])
def test_node_with_higher_term_from_version_0_1_signs_for_leader(term: int, voted_for: str | None) -> None:
    cluster = cluster_with_legacy_term(term, voted_for)
    cluster.down = {"b"}
    cluster.advance(2 * HEARTBEAT)
    cluster.propose("a", b"x")
    assert cluster.data("c") == [b"x"]


@pytest.mark.parametrize(("term", "voted_for"), [(5, None), (900, "c"), (7, "a")])
def test_node_with_higher_term_from_version_0_1_helps_elect_leader(term: int, voted_for: str | None) -> None:
    cluster = cluster_with_legacy_term(term, voted_for)
    cluster.down = {"a"}
    cluster.advance(30 * TIMEOUT)
    (leader,) = cluster.leaders() - {"a"}
    cluster.propose(leader, b"x")
    assert cluster.data("c") == [b"x"]


@pytest.mark.parametrize("stored_by_0_2", [False, True])
def test_term_from_version_0_1_is_kept_once_node_has_signed_vote_in_it(stored_by_0_2: bool) -> None:
    raft = make_raft("c", 3, state=HardState(9, "b" if stored_by_0_2 else None))
    if not stored_by_0_2:
        raft.step("b", make_vote_request(raft, "b", 9), T0)
        assert granted(raft) == [True]
    follow(raft, "a", 4)
    assert raft.is_ahead


def test_node_ahead_after_failed_campaign_triggers_election_and_signs_again() -> None:
    cluster = cluster_with_leader(3)
    disk = cluster.disks["c"]
    term_qc = make_qc(Vote("trial", cluster.nodes["c"].voters.key, GENESIS, 2, "c"), "b", "c")
    disk.state = msgspec.structs.replace(disk.state, term=2, voted_for="c", term_qc=term_qc)
    cluster.start("c")
    cluster.advance(4 * HEARTBEAT)
    (leader,) = cluster.leaders()
    cluster.down = {"a", "b"} - {leader}
    cluster.propose(leader, b"x")
    assert cluster.data("c") == [b"x"]


def test_valid_later_pre_vote_qc_triggers_one_leadership_transfer_per_term() -> None:
    cluster = cluster_with_leader(3)
    a = cluster.nodes["a"]
    cluster.should_drop = lambda _sender, _to, message: isinstance(message, TimeoutNow)
    proposes = []
    for term, signers in [(2, "c"), (1, "bc"), (2, "bc"), (3, "bc")]:
        a.step("c", make_qc(Vote("trial", a.voters.key, GENESIS, term, "c"), *signers), cluster.now)
        proposes.append(a.propose(b"x", cluster.now) is not None)
        cluster.advance(2 * TIMEOUT)
    assert proposes == [True, True, False, True]
