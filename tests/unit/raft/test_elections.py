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
"""Who heard a leader at T0 hears it no more."""


def granted(raft: Raft) -> list[bool]:
    """Return what a core answers to those that asked for its vote."""
    return [message.granted for _, message in raft.ready().messages if isinstance(message, RequestVoteReply)]


def follower_with_proof() -> tuple[Raft, QuorumCertificate]:
    """Return core a of three, which b led in term 1, and the proof of the only entry."""
    raft = core("a", 3)
    follow(raft, "b", 1)
    raft.step("b", appended(raft, Entry(1, 1, "leads", b"b")), T0)
    proof = signed(Vote("held", raft.voters.key, raft.log.last_point), "b", "c")
    raft.step("b", proof, T0)
    raft.ready()
    return raft, proof


# --- who must agree ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "majority", "guarded"),
    [(1, 1, 1), (2, 2, 2), (3, 2, 2), (4, 3, 3), (5, 3, 4), (6, 4, 4), (7, 4, 5), (10, 6, 7), (40, 21, 27)],
)
def test_a_quorum_is_a_majority_or_more_against_liars(size: int, majority: int, guarded: int) -> None:
    assert quorum(size, 0) == majority
    assert quorum(size, max_byzantine(size)) == guarded
    assert 2 * guarded - size > max_byzantine(size), "two quorums share an honest member"
    assert quorum_value(range(size), majority) == size - majority


def test_a_tally_counts_senders_not_messages() -> None:
    tally = Tally(members(5))
    outcomes = []
    for voter, vote in [("b", True), ("b", True), ("z", True), ("b", False), ("c", True), ("d", True)]:
        tally.record(voter, vote)
        outcomes.append(tally.outcome)
    assert outcomes == [ElectionOutcome.PENDING] * 5 + [ElectionOutcome.WON]


def test_a_lone_node_leads_at_once() -> None:
    raft = core("a", 1)
    raft.tick(T0)
    ready = raft.ready()
    assert (raft.role, raft.term, raft.is_established_leader) == (Role.LEADER, 1, True)
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.hard_state.voted_for, ready.hard_state.commit) == (1, "a", 2)
    assert [entry.kind for entry in ready.committed] == ["leads", "members"]
    assert not raft.resign(T0)
    assert not raft.transfer_leadership(T0)


def test_a_duplicated_vote_does_not_elect() -> None:
    """Section 5.2: votes from a majority of the servers."""
    raft = candidate(5)
    roles = []
    for voter in "bbbbc":
        grant(raft, voter)
        roles.append(raft.role)
    assert roles == [Role.CANDIDATE] * 4 + [Role.LEADER]


def test_a_vote_with_another_nodes_signature_does_not_elect() -> None:
    raft = candidate(3)
    signature = signed(asked(raft).to_vote("a"), "c").signatures["c"]
    roles = []
    raft.step("b", RequestVoteReply(1, False, True, signature), T0)
    roles.append(raft.role)
    grant(raft, "b")
    assert [*roles, raft.role] == [Role.CANDIDATE, Role.LEADER]


def test_two_of_four_are_no_majority() -> None:
    raft = candidate(4)
    grant(raft, "b")
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize(("down", "role"), [("e", Role.LEADER), ("de", Role.CANDIDATE)])
def test_four_of_five_elect_against_liars(down: str, role: Role) -> None:
    bench = Bench(5, guarded=True)
    bench.down = set(down)
    bench.stand("a")
    assert bench.nodes["a"].role is role


# --- giving votes -----------------------------------------------------------------------------------------------------


def test_one_vote_a_term_kept_over_a_restart() -> None:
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


@pytest.mark.parametrize("trial", [True, False])
@pytest.mark.parametrize(
    ("end", "fit"), [((2, 3), True), ((2, 4), True), ((3, 1), True), ((2, 2), False), ((1, 9), False)]
)
def test_only_an_up_to_date_log_gets_a_vote_while_nothing_is_proven(
    end: tuple[int, int], fit: bool, trial: bool
) -> None:
    """Section 5.4.1: the later last term wins; of equal ones the longer log."""
    raft = core("a", 3, entries(1, 1, 2))
    raft.step("b", request(raft, "b", 5, trial=trial, end=end), T0)
    assert granted(raft) == [fit]


@pytest.mark.parametrize("trial", [True, False])
def test_only_the_latest_proven_mark_gets_a_vote(trial: bool) -> None:
    """This takes the place of section 5.4.1: a log that nobody has signed may end anywhere."""
    raft, proof = follower_with_proof()
    later = Vote("held", raft.voters.key, LogPoint(2, 2, b"later"))
    for proven, fit in [(None, False), (signed(later, "c"), False), (signed(later, "b", "c"), True), (proof, True)]:
        raft.step("c", request(raft, "c", 3, trial=trial, end=(2, 9), proven=proven), LATE)
        assert granted(raft) == [fit]


def test_a_vote_needs_a_trial_that_was_won() -> None:
    raft = core("a", 3)
    won = request(raft, "b", 1)
    raft.step("c", won, T0)  # it was b's
    assert granted(raft) == [False]
    raft.step("b", won, T0)
    assert granted(raft) == [True]


def test_a_proof_that_comes_during_a_trial_costs_no_vote() -> None:
    raft, voter = core("a", 3), core("c", 3)
    follow(raft, "b", 1)
    raft.step("b", appended(raft, Entry(1, 1, "leads", b"b")), T0)
    raft.tick(election_due(raft))
    raft.step("b", signed(Vote("held", raft.voters.key, raft.log.last_point), "b", "c"), T0)
    grant(raft, "c")
    assert raft.term == 2, "the trial is won"
    voter.step("a", asked(raft), T0)
    assert granted(voter) == [True]


def test_trials_raise_no_term_and_bind_nobody() -> None:
    """Thesis, 9.6."""
    raft = core("a", 3)
    raft.step("b", request(raft, "b", 1, trial=True), T0)
    raft.step("b", request(raft, "b", 1, trial=True), T0)
    assert raft.term == 0
    assert granted(raft) == [True, True]
    raft.step("c", request(raft, "c", 1), T0)
    assert granted(raft) == [True]


def test_trials_are_granted_to_one_at_a_time() -> None:
    """Two that win their trials at once split the votes, and nobody leads for another timeout."""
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


def test_a_favourite_gives_way_to_a_better_one() -> None:
    """Of many who try at once each would be favoured by a few, and none be elected."""
    raft = core("a", 5)
    for sender, allowed in [("d", True), ("b", True), ("d", False), ("c", False)]:
        raft.step(sender, request(raft, sender, 1, trial=True), T0)
        assert granted(raft) == [allowed]


def test_who_was_favoured_in_vain_comes_after_the_others() -> None:
    """Else a member that asks and asks, and never stands, would keep them from that."""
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


def test_who_has_given_way_stands_only_if_the_other_one_does_not_win() -> None:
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


@pytest.mark.parametrize(("sender", "gives_way"), [("a", True), ("c", False)])
def test_of_two_that_try_at_once_one_gives_way(sender: str, gives_way: bool) -> None:
    """To who has led less; of equals to the first by name. So it is never both, nor neither."""
    raft = core("b", 5)
    raft.tick(raft.next_deadline)
    raft.ready()
    raft.step(sender, request(raft, sender, 1, trial=True), T0)
    assert granted(raft) == [gives_way]


def test_a_trial_that_is_lost_stands_in_nobodys_way() -> None:
    """One whose log lags tries more often than the only one that can win, which led last."""
    raft = core("a", 2, entries(1))
    raft.tick(raft.next_deadline)
    raft.step("b", RequestVoteReply(1, True, False), T0)
    raft.ready()
    raft.step("b", request(raft, "b", 2, trial=True, end=(1, 2)), T0)
    assert granted(raft) == [True]


def test_who_took_a_vote_and_does_not_lead_gets_no_next_one_for_a_while() -> None:
    """Else one member could take all elections, and never lead."""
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


def test_who_has_not_given_its_vote_is_asked_again_at_growing_intervals() -> None:
    """Datagrams get lost; and who refused a trial because it heard the leader may hear it no more."""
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
    assert raft.term == 1, "the trial is won"


# --- terms and leaders ------------------------------------------------------------------------------------------------


def test_no_claim_of_a_later_term_moves_a_node_without_a_quorums_signatures() -> None:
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


def test_a_cut_off_node_disturbs_nobody_when_it_comes_back() -> None:
    """Thesis, 9.6 and 4.2.3."""
    bench = Bench(3)
    bench.stand("a")
    bench.down = {"c"}
    bench.pass_time(20 * TIMEOUT)
    bench.down = set()
    bench.pass_time(4 * TIMEOUT)
    assert {raft.term for raft in bench.nodes.values()} == {1}
    assert {raft.leader for raft in bench.nodes.values()} == {"a"}


def test_a_later_term_does_not_depose_a_leader_that_is_heard() -> None:
    """Unless it hands over (thesis, 4.2.3)."""
    bench = led(3)
    b = bench.nodes["b"]
    b.step("c", request(b, "c", 2), bench.now)
    assert (b.term, b.leader) == (1, "a")
    b.step("a", TimeoutNow(1, "c"), bench.now)
    b.step("c", request(b, "c", 2), bench.now)
    assert (b.term, b.leader) == (2, None)


@pytest.mark.parametrize(("guarded", "down"), [(False, "cde"), (True, "de")])
def test_a_leader_without_its_quorum_steps_down_within_a_timeout(guarded: bool, down: str) -> None:
    """CheckQuorum: thesis, 6.2."""
    bench = Bench(5, guarded=guarded)
    bench.stand("a")
    bench.pass_time(1.0)
    bench.down = set(down)
    bench.pass_time(TIMEOUT + 0.01)
    assert bench.nodes["a"].role is not Role.LEADER
    assert bench.nodes["a"].propose(b"x", bench.now) is None


@pytest.mark.parametrize(("guarded", "down"), [(False, "de"), (True, "e")])
def test_a_leader_keeps_leading_with_a_bare_quorum(guarded: bool, down: str) -> None:
    bench = Bench(5, guarded=guarded)
    bench.stand("a")
    bench.down = set(down)
    bench.pass_time(10 * TIMEOUT)
    assert bench.nodes["a"].role is Role.LEADER
    bench.propose("a", b"x")
    assert bench.data("a") == [b"x"]


def test_who_is_elected_brings_back_what_was_proven() -> None:
    """A later leader, whose voters did not know of it, may have put other entries in its place."""
    raft, proof = follower_with_proof()
    follow(raft, "c", 2, LATE)
    raft.step("c", appended(raft, Entry(1, 2, "leads", b"c")), LATE)
    assert raft.log.last_term == 2
    raft.tick(election_due(raft))
    grant(raft, "b")
    grant(raft, "b")
    assert raft.role is Role.LEADER
    assert raft.log.matches(proof.claim.mark)


def test_the_node_that_led_last_waits_longer() -> None:
    bench = led(3)
    a = bench.nodes["a"]
    follow(a, "b", 2, bench.now)
    assert a.next_deadline >= bench.now + 1.5 * TIMEOUT


def test_roles_are_told_as_they_change() -> None:
    """Figure 4."""
    bench = Bench(3)
    bench.stand("a")
    assert [change.role for change in bench.changes["a"]] == [Role.CANDIDATE, Role.CANDIDATE, Role.LEADER]
    assert bench.changes["b"][-1].leader == "a"


@pytest.mark.parametrize(
    ("entry", "after", "reason"),
    [
        (Entry(3, 2, "leads", b"a"), 2, "later term"),
        (Entry(2, 1, "data", b"x"), 2, "follow"),
        (Entry(2, 1, "data", b"x"), 1, "in the place of others"),
        (Entry(3, 1, "members", b"x"), 2, "holds none"),
    ],
)
def test_a_leader_that_sends_what_no_correct_one_does_is_left(entry: Entry, after: int, reason: str) -> None:
    bench = led(3)
    b = bench.nodes["b"]
    message = appended(b, entry, after=after)
    with pytest.raises(RemoteError, match=reason):
        b.step("a", message, bench.now)
    assert (b.leader, b.log.last_index) == (None, 2)


def test_state_that_contradicts_itself_is_refused() -> None:
    with pytest.raises(ValueError, match="committed"):
        core("a", 3, entries(1), HardState(1, commit=2))


def test_a_snapshot_that_comes_late_brings_no_later_term_than_the_nodes_own() -> None:
    """The leader that offered it has led again since, and sends its latest one."""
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


def test_those_that_lose_touch_with_the_leader_stand_soon_and_one_after_another() -> None:
    bench = led(5)
    followers = [bench.nodes[name] for name in "bcde"]
    for follower in followers:
        before = election_due(follower)
        follower.on_peer_disconnected("b" if follower is not bench.nodes["b"] else "c", bench.now)
        assert election_due(follower) == before, "it was another follower"
        follower.on_peer_disconnected("a", bench.now)
    waits = [(election_due(follower) - bench.now) / TIMEOUT for follower in followers]
    assert waits[0] >= DISCONNECT_GRACE_TIMEOUTS
    assert waits[-1] < 1.0
    assert min(later - earlier for earlier, later in itertools.pairwise(waits)) >= STAGGER_TIMEOUTS / 2
    followers[0].on_peer_connected("a", bench.now)
    assert election_due(followers[0]) >= bench.now + TIMEOUT, "only the network had a fault"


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
def test_a_node_with_a_later_term_of_version_0_1_signs_for_the_leader(term: int, voted_for: str | None) -> None:
    bench = late_from_0_1(term, voted_for)
    bench.down = {"b"}
    bench.pass_time(2 * HEARTBEAT)
    bench.propose("a", b"x")
    assert bench.data("c") == [b"x"]


@pytest.mark.parametrize(("term", "voted_for"), [(5, None), (900, "c"), (7, "a")])
def test_a_node_with_a_later_term_of_version_0_1_helps_to_elect_a_leader(term: int, voted_for: str | None) -> None:
    bench = late_from_0_1(term, voted_for)
    bench.down = {"a"}
    bench.pass_time(30 * TIMEOUT)
    (leader,) = bench.leaders() - {"a"}
    bench.propose(leader, b"x")
    assert bench.data("c") == [b"x"]


@pytest.mark.parametrize("stored_by_0_2", [False, True])
def test_a_term_of_version_0_1_is_kept_once_the_node_has_signed_a_vote_in_it(stored_by_0_2: bool) -> None:
    raft = core("c", 3, state=HardState(9, "b" if stored_by_0_2 else None))
    if not stored_by_0_2:
        raft.step("b", request(raft, "b", 9), T0)
        assert granted(raft) == [True]
    follow(raft, "a", 4)
    assert raft.is_ahead


def test_a_node_that_campaigned_in_vain_gets_an_election_and_signs_again() -> None:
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


def test_a_leader_starts_one_transfer_a_term_for_a_later_certificate_and_none_for_a_forged_one() -> None:
    bench = led(3)
    a = bench.nodes["a"]
    bench.lost = lambda _sender, _to, message: isinstance(message, TimeoutNow)
    proposes = []
    for term, signers in [(2, "c"), (1, "bc"), (2, "bc"), (3, "bc")]:
        a.step("c", signed(Vote("trial", a.voters.key, GENESIS, term, "c"), *signers), bench.now)
        proposes.append(a.propose(b"x", bench.now) is not None)
        bench.pass_time(2 * TIMEOUT)
    assert proposes == [True, True, False, True]
