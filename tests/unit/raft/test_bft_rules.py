"""Rules of signed consensus, one by one: each test fails if its rule is left out."""

from typing import Literal

import msgspec
import pytest

from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic
from appliance.common.settings import Consensus
from appliance.raft import membership
from appliance.raft.core import Raft
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import GENESIS, next_point
from appliance.raft.log import Log
from appliance.raft.membership import Membership, encode_membership
from appliance.raft.messages import (
    AppendEntriesReply,
    CertifiedConfigChange,
    Entry,
    LogPoint,
    RequestVote,
    SignedVote,
    TimeoutNow,
    Vote,
)
from appliance.raft.snapshot import PersistedLog, Snapshot
from appliance.raft.timers import MAX_LEASE_PERIODS
from tests.unit.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    Bench,
    accept,
    appended,
    core,
    entries,
    follow,
    leading,
    members,
    request,
    signed,
    waiting_for,
)
from tests.unit.raft.test_counter_examples import Lasting, first
from tests.unit.raft.test_elections import LATE, follower_with_proof, granted

LEADS = Entry(1, 1, "leads", b"a")


def test_the_proof_of_one_mark_shows_no_other() -> None:
    raft, proof = follower_with_proof()
    asked = request(raft, "b", 2, trial=True, proven=proof)
    raft.step("b", msgspec.structs.replace(asked, mark=LogPoint(1, 9, b"another")), LATE)
    assert granted(raft) == [False]
    raft.step("b", asked, LATE)
    assert granted(raft) == [True]


def test_nobody_leads_with_the_votes_for_another() -> None:
    raft = core("a", 3)
    votes = signed(Vote("vote", raft.voters.key, GENESIS, 1, "b"), "b", "c")
    raft.step("c", votes, T0)
    assert raft.leader is None
    raft.step("b", votes, T0)
    assert raft.leader == "b"


def test_no_vote_in_a_past_term() -> None:
    raft = core("a", 3)
    earlier, later = request(raft, "b", 1), request(raft, "b", 2)
    assert later.risen is not None
    raft.step("b", later.risen, T0)
    raft.step("b", earlier, T0)
    assert (raft.term, granted(raft)) == (2, [False])


def test_a_vote_is_saved_though_the_term_was_before() -> None:
    raft = core("a", 3)
    asked = request(raft, "b", 1)
    assert asked.risen is not None
    raft.step("b", asked.risen, T0)
    state = raft.ready().hard_state
    assert state is not None
    assert (state.term, state.voted_for) == (1, None)
    raft.step("b", asked, T0)
    state = raft.ready().hard_state
    assert state is not None
    assert state.voted_for == "b"


def test_nobody_votes_for_who_counts_the_votes_of_former_voters() -> None:
    cluster = Lasting("abcd")
    trial, _ = cluster.elect(1)
    after = membership.make_membership("abce")
    mark = cluster.append(1, GENESIS, first(1), Entry(2, 1, "members", encode_membership(after)))
    cluster.commit(mark, "abcd", "abcd")
    proof = cluster.signed(Vote("sure", cluster.key, mark))
    voted = []
    for key in (cluster.key, after.key):
        for _ in range(100):
            cluster.pass_time(0.05, "abcd")
            cluster.say(RequestVote(2, True, 9, 1, key, mark, proof, trial))
        voted.append(sorted(cluster.signed(Vote("trial", key, mark, 2, "e")).signatures))
    assert voted == [["e"], ["a", "b", "c", "e"]]


def test_a_trial_is_for_the_next_term_only() -> None:
    raft = core("a", 3)
    for term, expected in ((2, False), (1, True)):
        raft.step("b", msgspec.structs.replace(request(raft, "b", term, trial=True), risen=None), T0)
        assert granted(raft) == [expected]


def test_who_forsakes_a_leader_lets_another_stand() -> None:
    raft = core("a", 3)
    follow(raft, "b", 1)
    asked = request(raft, "c", 2, trial=True)
    raft.step("c", asked, T0)
    raft.revoke_lease()
    raft.step("c", asked, T0)
    assert granted(raft) == [False, True]


def test_a_restored_lease_protects_the_leader_again() -> None:
    raft = core("a", 3)
    follow(raft, "b", 1)
    raft.revoke_lease()
    raft.restore_lease()
    raft.step("c", request(raft, "c", 2, trial=True), T0)
    assert granted(raft) == [False]


def test_a_leader_that_only_says_that_it_lives_is_left_after_two_periods() -> None:
    raft = core("a", 3)
    follow(raft, "b", 1)
    end, due = MAX_LEASE_PERIODS * Consensus().period_s, []
    for now in (end - TIMEOUT, end - HEARTBEAT, end + HEARTBEAT, end + TIMEOUT):
        raft.step("b", appended(raft), Monotonic(now))
        due.append(raft.next_deadline)
    assert due[0] < due[1] == due[2] == due[3]


def signs(raft: Raft) -> list[int]:
    """Return the entries up to which a core has signed what it says now."""
    return [message.claim.mark.index for _, message in raft.ready().messages if isinstance(message, SignedVote)]


def test_what_is_committed_elsewhere_commits_no_entry_of_this_log() -> None:
    raft = core("b", 3)
    follow(raft, "a", 1)
    raft.step("a", appended(raft, Entry(1, 1, "leads", b"a")), T0)
    raft.step("a", signed(Vote("sure", raft.voters.key, LogPoint(1, 1, b"another")), "a", "c"), T0)
    assert raft.log.commit == 0
    raft.step("a", signed(Vote("sure", raft.voters.key, raft.log.last_point), "a", "c"), T0)
    assert raft.log.commit == 1


@pytest.mark.parametrize(("mark", "signed_for"), [(GENESIS, [1]), (LogPoint(1, 1, b"proven"), [])])
def test_nobody_signs_for_a_leader_whose_log_lacks_what_its_voters_named(mark: LogPoint, signed_for: list[int]) -> None:
    raft = core("b", 3)
    raft.step("a", signed(Vote("vote", raft.voters.key, mark, 2, "a"), "a", "c"), T0)
    raft.step("a", appended(raft, Entry(1, 2, "leads", b"a")), T0)
    assert (raft.leader, signs(raft)) == ("a", signed_for)


def test_nobody_signs_before_it_has_what_an_entry_names() -> None:
    raft = core("b", 3)
    raft._validate = waiting_for(lambda entry: entry.kind == "data")
    follow(raft, "a", 1)
    raft.step("a", appended(raft, Entry(1, 1, "leads", b"a")), T0)
    raft.step("a", appended(raft, Entry(2, 1, "data", b"a model"), after=1), T0)
    assert signs(raft) == [1]


def test_nobody_needs_what_entries_of_version_0_1_name() -> None:
    """Its models may be gone, and no leader can supply them before it has committed something."""
    raft = core("b", 3)
    raft._validate = waiting_for(lambda entry: entry.kind == "data")
    follow(raft, "a", 2)
    raft.step("a", appended(raft, Entry(1, 1, "data", b"a model"), Entry(2, 2, "leads", b"a")), T0)
    assert signs(raft) == [2]


@pytest.mark.parametrize(
    "entry", [Entry(1, 2, "leads", b"c"), Entry(1, 2, "data", b"x"), Entry(1, 1, "data", b"as of version 0.1")]
)
def test_a_term_begins_with_its_leaders_name_and_signatures_cover_all(entry: Entry) -> None:
    raft = Bench(4, guarded=True).nodes["b"]
    follow(raft, "a", 2)
    with pytest.raises(RemoteError, match="no correct leader"):
        raft.step("a", appended(raft, entry), T0)


def test_who_was_caught_is_followed_no_more_in_its_term() -> None:
    raft = core("b", 3)
    votes = signed(Vote("vote", raft.voters.key, GENESIS, 1, "a"), "a", "c")
    raft.step("a", votes, T0)
    with pytest.raises(RemoteError):
        raft.step("a", appended(raft, Entry(1, 1, "leads", b"c")), T0)
    raft.step("a", votes, T0)
    assert raft.leader is None


def test_a_mark_names_all_entries_before_it() -> None:
    last = Entry(2, 1, "data", b"x")
    one, other = (next_point(GENESIS, Entry(1, 1, "leads", name)) for name in (b"a", b"b"))
    assert next_point(one, last) != next_point(other, last)


def test_a_leader_refuses_a_signature_that_is_not_the_senders() -> None:
    raft = leading(3)
    claim = Vote("held", raft.voters.key, raft.log.last_point)
    with pytest.raises(RemoteError, match="not the sender's"):
        raft.step("b", SignedVote(claim, signed(claim, "c").signatures["c"]), T0)


def test_a_cluster_becomes_guarded_by_a_quorum_against_liars() -> None:
    raft = core("b", 5)
    follow(raft, "a", 1)
    guarded = encode_membership(raft.voters.with_bft())
    raft.step("a", appended(raft, LEADS, Entry(2, 1, "members", guarded)), T0)
    claim = Vote("sure", raft.voters.key, raft.log.last_point)
    commits = []
    for names in ("acd", "acde"):
        raft.step("a", signed(claim, *names), T0)
        commits.append(raft.log.commit)
    assert commits == [0, 2]


def test_only_what_a_quorum_was_sure_of_changes_the_voters() -> None:
    raft = core("a", 3)
    before, entry = next_point(GENESIS, LEADS), Entry(2, 1, "members", encode_membership(members(4)))
    mark = next_point(before, entry)

    def show(kind: Literal["held", "sure"], mark: LogPoint, *names: str) -> None:
        raft.step("z", CertifiedConfigChange(before, entry, (), signed(Vote(kind, members(3).key, mark), *names)), T0)

    show("sure", mark, "b")
    wrong: list[tuple[Literal["held", "sure"], LogPoint]] = [("held", mark), ("sure", LogPoint(1, 2, b"another"))]
    for kind, at in wrong:
        with pytest.raises(RemoteError, match="not what was signed"):
            show(kind, at, "b", "c")
    assert set(raft.voters.voters) == set("abc")
    show("sure", mark, "b", "c")
    assert set(raft.voters.voters) == set("abcd")


def test_nobody_is_to_stand_before_it_has_acknowledged_all() -> None:
    raft = leading(3)
    accept(raft, "b", "c")
    upto = raft.log.last_index
    raft.propose(b"x", T0)
    heirs = []
    for index in (upto, upto + 1):
        raft.step("b", AppendEntriesReply(1, True, index, upto), T0)
        raft.transfer_leadership(T0, "b")
        heirs.append([message.heir for _, message in raft.ready().messages if isinstance(message, TimeoutNow)])
    assert heirs == [[], ["b"]]


def test_signatures_of_a_learner_commit_nothing() -> None:
    with_learner = Membership(members(3).voters, {"d": "d"})
    raft = leading(3, [LEADS, Entry(2, 1, "members", encode_membership(with_learner))])
    accept(raft, "d")
    assert raft.log.commit == 0
    accept(raft, "b")
    assert raft.log.commit == raft.log.last_index


def test_no_learner_votes_before_the_first_entry_of_the_term_is_committed() -> None:
    with_learner = Membership(members(3).voters, {"d": "d"})
    log = [LEADS, Entry(2, 1, "members", encode_membership(with_learner))]
    raft = leading(3, log, HardState(1, commit=2))
    raft.step("d", AppendEntriesReply(2, True, raft.log.last_index, 2), T0)
    assert set(raft.log.membership.learners) == {"d"}


def test_a_snapshot_stays_as_it_is() -> None:
    snapshot = Snapshot(1, 1, members(3), {"a": 1}, "a", {}, b"")
    log = Log(PersistedLog((), snapshot.point, snapshot), 1, members(3))
    log.append([Entry(2, 2, "leads", b"a")])
    log.commit_to(2)
    assert (log.turns.terms_led("a"), snapshot.turns) == (2, {"a": 1})


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_log_that_went_back_is_no_heirs(is_whole: bool) -> None:
    raft = leading(3)
    accept(raft, "b", "c")
    raft.step("b", AppendEntriesReply(1, is_whole, raft.log.last_index, 0), T0)
    raft.ready()
    raft.transfer_leadership(T0, "b")
    assert any(isinstance(message, TimeoutNow) for _, message in raft.ready().messages) == is_whole


def test_an_answer_to_an_earlier_leader_is_ignored() -> None:
    raft = leading(3, entries(1))
    raft.step("b", AppendEntriesReply(1, True, 9, 0), T0)
    raft.transfer_leadership(T0, "b")
    assert not any(isinstance(message, TimeoutNow) for _, message in raft.ready().messages)
