"""Elections: paper 5.2 and 5.4.1; PreVote, thesis 9.6; CheckQuorum, thesis 6.2; the lease, thesis 4.2.3."""

import itertools

import msgspec
import pytest

from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic
from appliance.common.quorum import max_byzantine, quorum, quorum_value
from appliance.common.settings import Consensus
from appliance.raft.core import Raft
from appliance.raft.election import COOLDOWN_TIMEOUTS, PRE_VOTE_GRANT_TIMEOUTS, ElectionOutcome, Tally
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import GENESIS
from appliance.raft.messages import (
    AppendEntries,
    Entry,
    LogPoint,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    Vote,
)
from appliance.raft.ready import Role
from appliance.raft.timers import DISCONNECT_GRACE_TIMEOUTS, STAGGER_TIMEOUTS
from tests.unit.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    Bench,
    appended,
    asked,
    candidate,
    core,
    election_due,
    entries,
    follow,
    grant,
    led,
    members,
    request,
    signed,
)

LATE = Monotonic(3 * TIMEOUT)
"""A time at which a lease renewed at T0 has expired."""


def granted(raft: Raft) -> list[bool]:
    """Drain a core's output, and return whether it granted each vote request."""
    return [message.granted for _, message in raft.ready().messages if isinstance(message, RequestVoteReply)]


def follower_with_proof() -> tuple[Raft, QuorumCertificate]:
    """Return core a of three, following b in term 1, and the prepare QC of its only entry."""
    raft = core("a", 3)
    follow(raft, "b", 1)
    raft.step("b", appended(raft, Entry(1, 1, "leads", b"b")), T0)
    proof = signed(Vote("held", raft.voters.key, raft.log.last_point), "b", "c")
    raft.step("b", proof, T0)
    raft.ready()
    return raft, proof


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
    tally = Tally(members(5))
    outcomes = []
    for voter, vote in [("b", True), ("b", True), ("z", True), ("b", False), ("c", True), ("d", True)]:
        tally.record(voter, vote)
        outcomes.append(tally.outcome)
    assert outcomes == [ElectionOutcome.PENDING] * 5 + [ElectionOutcome.WON]


def test_single_node_becomes_leader_immediately() -> None:
    raft = core("a", 1)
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
    raft = candidate(5)
    roles = []
    for voter in "bbbbc":
        grant(raft, voter)
        roles.append(raft.role)
    assert roles == [Role.CANDIDATE] * 4 + [Role.LEADER]


def test_vote_with_another_nodes_signature_is_not_counted() -> None:
    raft = candidate(3)
    signature = signed(asked(raft).to_vote("a"), "c").signatures["c"]
    roles = []
    raft.step("b", RequestVoteReply(1, False, True, signature), T0)
    roles.append(raft.role)
    grant(raft, "b")
    assert [*roles, raft.role] == [Role.CANDIDATE, Role.LEADER]


def test_two_votes_of_four_do_not_elect_candidate() -> None:
    raft = candidate(4)
    grant(raft, "b")
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize(("down", "role"), [("e", Role.LEADER), ("de", Role.CANDIDATE)])
def test_election_in_bft_mode_needs_four_of_five_votes(down: str, role: Role) -> None:
    bench = Bench(5, guarded=True)
    bench.down = set(down)
    bench.stand("a")
    assert bench.nodes["a"].role is role


# --- granting votes ---------------------------------------------------------------------------------------------------


def test_node_votes_once_per_term_even_after_restart() -> None:
    """Figure 2, RequestVote receiver, rule 2."""
    raft = core("a", 3)
    raft.step("b", request(raft, "b", 1), T0)
    ready = raft.ready()
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.hard_state.voted_for) == (1, "b")
    again = core("a", 3, state=ready.hard_state)
    again.step("c", request(again, "c", 1), T0)
    again.step("b", request(again, "b", 1), T0)
    assert granted(again) == [False, True]


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize(
    ("end", "expected"), [((2, 3), True), ((2, 4), True), ((3, 1), True), ((2, 2), False), ((1, 9), False)]
)
def test_vote_requires_up_to_date_log_while_nothing_is_prepared(
    end: tuple[int, int], expected: bool, pre_vote: bool
) -> None:
    """Section 5.4.1: the later last term wins; with equal terms, the longer log."""
    raft = core("a", 3, entries(1, 1, 2))
    raft.step("b", request(raft, "b", 5, trial=pre_vote, end=end), T0)
    assert granted(raft) == [expected]


@pytest.mark.parametrize("pre_vote", [True, False])
def test_vote_requires_up_to_date_prepared_point(pre_vote: bool) -> None:
    """Replaces the rule of section 5.4.1, because a candidate can claim any unsigned log."""
    raft, proof = follower_with_proof()
    later = Vote("held", raft.voters.key, LogPoint(2, 2, b"later"))
    for proven, fit in [(None, False), (signed(later, "c"), False), (signed(later, "b", "c"), True), (proof, True)]:
        raft.step("c", request(raft, "c", 3, trial=pre_vote, end=(2, 9), proven=proven), LATE)
        assert granted(raft) == [fit]


def test_vote_requires_candidates_own_pre_vote_qc() -> None:
    raft = core("a", 3)
    won = request(raft, "b", 1)
    raft.step("c", won, T0)  # the pre-vote QC is b's
    assert granted(raft) == [False]
    raft.step("b", won, T0)
    assert granted(raft) == [True]


def test_prepare_qc_received_during_pre_vote_does_not_invalidate_campaign() -> None:
    raft, voter = core("a", 3), core("c", 3)
    follow(raft, "b", 1)
    raft.step("b", appended(raft, Entry(1, 1, "leads", b"b")), T0)
    raft.tick(election_due(raft))
    raft.step("b", signed(Vote("held", raft.voters.key, raft.log.last_point), "b", "c"), T0)
    grant(raft, "c")
    assert raft.term == 2, "the pre-vote is won"
    voter.step("a", asked(raft), T0)
    assert granted(voter) == [True]


def test_pre_vote_changes_neither_term_nor_vote() -> None:
    """Thesis, 9.6."""
    raft = core("a", 3)
    raft.step("b", request(raft, "b", 1, trial=True), T0)
    raft.step("b", request(raft, "b", 1, trial=True), T0)
    assert raft.term == 0
    assert granted(raft) == [True, True]
    raft.step("c", request(raft, "c", 1), T0)
    assert granted(raft) == [True]


def test_pre_vote_is_granted_to_one_candidate_at_a_time() -> None:
    """Two simultaneous pre-vote winners would split the vote, which costs another election timeout."""
    raft = core("a", 5)
    for sender, seconds, allowed in [
        ("c", 0.0, True),
        ("d", 0.0, False),
        ("c", 0.2, True),
        ("d", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, True),
        ("c", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, False),
    ]:
        raft.step(sender, request(raft, sender, 1, trial=True), Monotonic(seconds))
        assert granted(raft) == [allowed]


def test_pre_vote_grant_moves_to_higher_ranked_candidate() -> None:
    """Otherwise concurrent candidates would each get a few pre-votes, and none would be elected."""
    raft = core("a", 5)
    for sender, allowed in [("d", True), ("b", True), ("d", False), ("c", False)]:
        raft.step(sender, request(raft, sender, 1, trial=True), T0)
        assert granted(raft) == [allowed]


def test_candidate_whose_pre_vote_grant_expired_ranks_last() -> None:
    """Otherwise a member that keeps requesting pre-votes but never campaigns would block the others."""
    raft = core("e", 5)
    for sender, seconds, allowed in [
        ("a", 0.0, True),
        ("b", 0.0, False),
        ("a", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, True),
        ("b", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, True),
        ("a", PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT, False),
    ]:
        raft.step(sender, request(raft, sender, 1, trial=True), Monotonic(seconds))
        assert granted(raft) == [allowed]


def test_pre_candidate_that_yielded_campaigns_only_after_grant_expires() -> None:
    raft = core("b", 3)
    raft.tick(raft.next_deadline)
    now = Monotonic(election_due(raft) - TIMEOUT)
    raft.step("a", request(raft, "a", 1, trial=True), now)
    grant(raft, "c")
    assert raft.term == 0
    while raft.term == 0:
        now = raft.next_deadline
        raft.tick(now)
        assert now < election_due(raft)
    assert now >= PRE_VOTE_GRANT_TIMEOUTS * TIMEOUT


@pytest.mark.parametrize(("sender", "yields"), [("a", True), ("c", False)])
def test_exactly_one_of_two_concurrent_pre_candidates_yields(sender: str, yields: bool) -> None:
    """The node that has led less often is preferred, and names break ties."""
    raft = core("b", 5)
    raft.tick(raft.next_deadline)
    raft.ready()
    raft.step(sender, request(raft, sender, 1, trial=True), T0)
    assert granted(raft) == [yields]


def test_node_that_lost_its_pre_vote_grants_pre_vote_to_others() -> None:
    """A node with a stale log campaigns more often than the last leader, which is the only node that can win."""
    raft = core("a", 2, entries(1))
    raft.tick(raft.next_deadline)
    raft.step("b", RequestVoteReply(1, True, False), T0)
    raft.ready()
    raft.step("b", request(raft, "b", 2, trial=True, end=(1, 2)), T0)
    assert granted(raft) == [True]


def test_candidate_that_got_vote_but_never_led_is_in_cooldown() -> None:
    """Otherwise one member could win every election and never act as leader."""
    raft = core("a", 5)
    raft.step("b", request(raft, "b", 1), T0)
    for sender, seconds, allowed in [
        ("b", 0.9 * COOLDOWN_TIMEOUTS * TIMEOUT, False),
        ("c", 0.9 * COOLDOWN_TIMEOUTS * TIMEOUT, True),
        ("b", (COOLDOWN_TIMEOUTS + PRE_VOTE_GRANT_TIMEOUTS) * TIMEOUT, True),
    ]:
        raft.ready()
        raft.step(sender, request(raft, sender, 2, trial=True), Monotonic(seconds))
        assert granted(raft) == [allowed]


def test_candidate_retransmits_vote_requests_with_backoff() -> None:
    """Messages get lost, and a node that rejected a pre-vote because of the leader's lease may grant it later."""
    raft = core("a", 5)
    raft.tick(raft.next_deadline)
    again = raft.next_deadline
    assert len(raft.ready().messages) == 4
    raft.step("b", RequestVoteReply(0, True, False), T0)
    grant(raft, "c")
    raft.tick(again)
    assert [to for to, _ in raft.ready().messages] == ["b", "d", "e"]
    assert raft.next_deadline - again == pytest.approx(2 * Consensus().heartbeat_interval_s)
    grant(raft, "b")
    assert raft.term == 1, "the pre-vote is won"


# --- terms and leaders ------------------------------------------------------------------------------------------------


def test_term_does_not_advance_without_quorum_certificate() -> None:
    bench = Bench(5, guarded=True)
    b = bench.nodes["b"]
    trial, votes = (Vote(kind, b.voters.key, GENESIS, 9, "e") for kind in ("trial", "vote"))
    said: list[RaftMessage] = [
        RequestVote(9, False, 9, 9, b.voters.key, GENESIS, None, signed(trial, "a", "c", "e")),
        RequestVoteReply(9, True, False),
        AppendEntries(9, GENESIS, b.voters.key),
        TimeoutNow(9, "b"),
        signed(trial, "a", "c", "e"),
        signed(votes, "a", "c", "e"),
    ]
    for message in said:
        b.step("e", message, bench.now)
        assert (b.term, b.leader) == (0, None)
    b.step("e", signed(votes, "a", "c", "d", "e"), bench.now)
    assert (b.term, b.leader) == (9, "e")


def test_rejoining_partitioned_node_does_not_disrupt_leader() -> None:
    """Thesis, 9.6 and 4.2.3."""
    bench = Bench(3)
    bench.stand("a")
    bench.down = {"c"}
    bench.pass_time(20 * TIMEOUT)
    bench.down = set()
    bench.pass_time(4 * TIMEOUT)
    assert {raft.term for raft in bench.nodes.values()} == {1}
    assert {raft.leader for raft in bench.nodes.values()} == {"a"}


def test_vote_request_for_later_term_is_ignored_during_leader_lease() -> None:
    """Except during a leadership transfer (thesis, 4.2.3)."""
    bench = led(3)
    b = bench.nodes["b"]
    b.step("c", request(b, "c", 2), bench.now)
    assert (b.term, b.leader) == (1, "a")
    b.step("a", TimeoutNow(1, "c"), bench.now)
    b.step("c", request(b, "c", 2), bench.now)
    assert (b.term, b.leader) == (2, None)


@pytest.mark.parametrize(("bft_mode", "down"), [(False, "cde"), (True, "de")])
def test_leader_without_quorum_steps_down_within_election_timeout(bft_mode: bool, down: str) -> None:
    """CheckQuorum: thesis, 6.2."""
    bench = Bench(5, guarded=bft_mode)
    bench.stand("a")
    bench.pass_time(1.0)
    bench.down = set(down)
    bench.pass_time(TIMEOUT + 0.01)
    assert bench.nodes["a"].role is not Role.LEADER
    assert bench.nodes["a"].propose(b"x", bench.now) is None


@pytest.mark.parametrize(("bft_mode", "down"), [(False, "de"), (True, "e")])
def test_leader_keeps_leading_with_minimal_quorum(bft_mode: bool, down: str) -> None:
    bench = Bench(5, guarded=bft_mode)
    bench.stand("a")
    bench.down = set(down)
    bench.pass_time(10 * TIMEOUT)
    assert bench.nodes["a"].role is Role.LEADER
    bench.propose("a", b"x")
    assert bench.data("a") == [b"x"]


def test_new_leader_restores_prepared_entries() -> None:
    """A later leader, whose voters did not know of them, may have overwritten them."""
    raft, proof = follower_with_proof()
    follow(raft, "c", 2, LATE)
    raft.step("c", appended(raft, Entry(1, 2, "leads", b"c")), LATE)
    assert raft.log.last_term == 2
    raft.tick(election_due(raft))
    grant(raft, "b")
    grant(raft, "b")
    assert raft.role is Role.LEADER
    assert raft.log.matches(proof.claim.mark)


def test_previous_leader_has_longer_election_timeout() -> None:
    bench = led(3)
    a = bench.nodes["a"]
    follow(a, "b", 2, bench.now)
    assert a.next_deadline >= bench.now + 1.5 * TIMEOUT


def test_role_changes_are_reported_in_order() -> None:
    """Figure 4."""
    bench = Bench(3)
    bench.stand("a")
    assert [change.role for change in bench.changes["a"]] == [Role.CANDIDATE, Role.CANDIDATE, Role.LEADER]
    assert bench.changes["b"][-1].leader == "a"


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
    bench = led(3)
    b = bench.nodes["b"]
    message = appended(b, entry, after=after)
    with pytest.raises(RemoteError, match=reason):
        b.step("a", message, bench.now)
    assert (b.leader, b.log.last_index) == (None, 2)


def test_commit_index_beyond_log_is_rejected_at_start() -> None:
    with pytest.raises(ValueError, match="committed"):
        core("a", 3, entries(1), HardState(1, commit=2))


def test_late_snapshot_does_not_put_log_ahead_of_nodes_term() -> None:
    """The leader that offered the snapshot has since been reelected, and sends its latest one."""
    bench = led(3)
    bench.down = {"c"}
    for leader, heir in ("ab", "ba"):
        assert bench.nodes[leader].transfer_leadership(bench.now, heir)
        bench.pass_time(COOLDOWN_TIMEOUTS * TIMEOUT)
    a, c = bench.nodes["a"], bench.nodes["c"]
    a.compact(a.log.commit, b"state", keep=0)
    assert (a.is_established_leader, a.term, c.leader) == (True, 3, "a")
    assert a.log.snapshot is not None
    c.install_snapshot("a", a.log.snapshot, bench.now)
    bench.settle()
    assert bench.disks["c"].end[0] <= bench.disks["c"].state.term


def test_followers_campaign_early_and_staggered_when_leader_disconnects() -> None:
    bench = led(5)
    followers = [bench.nodes[name] for name in "bcde"]
    for follower in followers:
        before = election_due(follower)
        follower.on_peer_disconnected("b" if follower is not bench.nodes["b"] else "c", bench.now)
        assert election_due(follower) == before, "only another follower disconnected"
        follower.on_peer_disconnected("a", bench.now)
    waits = [(election_due(follower) - bench.now) / TIMEOUT for follower in followers]
    assert waits[0] >= DISCONNECT_GRACE_TIMEOUTS
    assert waits[-1] < 1.0
    assert min(later - earlier for earlier, later in itertools.pairwise(waits)) >= STAGGER_TIMEOUTS / 2
    followers[0].on_peer_connected("a", bench.now)
    assert election_due(followers[0]) >= bench.now + TIMEOUT, "the leader has reconnected"


# --- a node whose term is later than its leader's ---------------------------------------------------------------------


def late_from_0_1(term: int, voted_for: str | None) -> Bench:
    """Return a cluster in which a and b have elected a in term 4, while c was down in a later term of version 0.1."""
    bench = Bench(3, states={"a": HardState(3), "b": HardState(3), "c": HardState(term, voted_for)})
    bench.down = {"c"}
    bench.stand("a")
    assert (bench.nodes["a"].is_established_leader, bench.nodes["a"].term) == (True, 4)
    return bench


@pytest.mark.parametrize("voted_for", [None, "c"])
@pytest.mark.parametrize("term", [5, 900])
def test_node_with_higher_term_from_version_0_1_signs_for_leader(term: int, voted_for: str | None) -> None:
    bench = late_from_0_1(term, voted_for)
    bench.down = {"b"}
    bench.pass_time(2 * HEARTBEAT)
    bench.propose("a", b"x")
    assert bench.data("c") == [b"x"]


@pytest.mark.parametrize(("term", "voted_for"), [(5, None), (900, "c"), (7, "a")])
def test_node_with_higher_term_from_version_0_1_helps_elect_leader(term: int, voted_for: str | None) -> None:
    bench = late_from_0_1(term, voted_for)
    bench.down = {"a"}
    bench.pass_time(30 * TIMEOUT)
    (leader,) = bench.leaders() - {"a"}
    bench.propose(leader, b"x")
    assert bench.data("c") == [b"x"]


@pytest.mark.parametrize("stored_by_0_2", [False, True])
def test_term_from_version_0_1_is_kept_once_node_has_signed_vote_in_it(stored_by_0_2: bool) -> None:
    raft = core("c", 3, state=HardState(9, "b" if stored_by_0_2 else None))
    if not stored_by_0_2:
        raft.step("b", request(raft, "b", 9), T0)
        assert granted(raft) == [True]
    follow(raft, "a", 4)
    assert raft.is_ahead


def test_node_ahead_after_failed_campaign_triggers_election_and_signs_again() -> None:
    bench = led(3)
    disk = bench.disks["c"]
    risen = signed(Vote("trial", bench.nodes["c"].voters.key, GENESIS, 2, "c"), "b", "c")
    disk.state = msgspec.structs.replace(disk.state, term=2, voted_for="c", risen=risen)
    bench.start("c")
    bench.pass_time(4 * HEARTBEAT)
    (leader,) = bench.leaders()
    bench.down = {"a", "b"} - {leader}
    bench.propose(leader, b"x")
    assert bench.data("c") == [b"x"]


def test_valid_later_pre_vote_qc_triggers_one_leadership_transfer_per_term() -> None:
    bench = led(3)
    a = bench.nodes["a"]
    bench.lost = lambda _sender, _to, message: isinstance(message, TimeoutNow)
    proposes = []
    for term, signers in [(2, "c"), (1, "bc"), (2, "bc"), (3, "bc")]:
        a.step("c", signed(Vote("trial", a.voters.key, GENESIS, term, "c"), *signers), bench.now)
        proposes.append(a.propose(b"x", bench.now) is not None)
        bench.pass_time(2 * TIMEOUT)
    assert proposes == [True, True, False, True]
