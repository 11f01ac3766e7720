"""The rules of BFT consensus, one per test: each test fails if its rule is removed."""

from typing import Literal

import msgspec
import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import (
    AppendEntriesReply,
    CertifiedConfigChange,
    Entry,
    LogPoint,
    RequestVote,
    SignedVote,
    TimeoutNow,
    Vote,
)
from appliance.cluster.raft.snapshot import PersistedLog, Snapshot
from appliance.cluster.raft.timers import MAX_LEASE_PERIODS
from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.unit.cluster.raft.counter_examples_helpers import DurableCluster, leader_entry
from tests.unit.cluster.raft.elections_helpers import LEASE_EXPIRED, follower_with_prepare_qc, granted
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    RaftCluster,
    acknowledge,
    deferring_validator,
    follow,
    make_append,
    make_entries,
    make_leader,
    make_qc,
    make_raft,
    make_vote_request,
    make_voters,
)

LEADER_ENTRY = Entry(1, 1, "leads", b"a")


def test_vote_request_is_rejected_if_qc_does_not_match_prepared_point() -> None:
    raft, qc = follower_with_prepare_qc()
    vote_request = make_vote_request(raft, "b", 2, pre_vote=True, prepared_qc=qc)
    raft.step("b", msgspec.structs.replace(vote_request, prepared_point=LogPoint(1, 9, b"another")), LEASE_EXPIRED)
    assert granted(raft) == [False]
    raft.step("b", vote_request, LEASE_EXPIRED)
    assert granted(raft) == [True]


def test_election_qc_is_accepted_only_from_elected_node() -> None:
    raft = make_raft("a", 3)
    election_qc = make_qc(Vote("vote", raft.voters.key, GENESIS, 1, "b"), "b", "c")
    raft.step("c", election_qc, T0)
    assert raft.leader is None
    raft.step("b", election_qc, T0)
    assert raft.leader == "b"


def test_vote_for_stale_term_is_rejected() -> None:
    raft = make_raft("a", 3)
    earlier, later = make_vote_request(raft, "b", 1), make_vote_request(raft, "b", 2)
    assert later.term_qc is not None
    raft.step("b", later.term_qc, T0)
    raft.step("b", earlier, T0)
    assert (raft.term, granted(raft)) == (2, [False])


def test_vote_is_persisted_even_if_term_is_unchanged() -> None:
    raft = make_raft("a", 3)
    vote_request = make_vote_request(raft, "b", 1)
    assert vote_request.term_qc is not None
    raft.step("b", vote_request.term_qc, T0)
    state = raft.ready().hard_state
    assert state is not None
    assert (state.term, state.voted_for) == (1, None)
    raft.step("b", vote_request, T0)
    state = raft.ready().hard_state
    assert state is not None
    assert state.voted_for == "b"


def test_pre_vote_is_rejected_if_candidate_uses_stale_membership() -> None:
    cluster = DurableCluster("abcd")
    pre_vote_qc, _ = cluster.elect(1)
    after = make_membership("abce")
    point = cluster.append(1, GENESIS, leader_entry(1), Entry(2, 1, "members", encode_membership(after)))
    cluster.commit(point, "abcd", "abcd")
    qc = cluster.collect_qc(Vote("sure", cluster.key, point))
    voted = []
    for key in (cluster.key, after.key):
        for _ in range(100):
            cluster.advance(0.05, "abcd")
            cluster.inject(RequestVote(2, True, 9, 1, key, point, qc, pre_vote_qc))
        voted.append(sorted(cluster.collect_qc(Vote("trial", key, point, 2, "e")).signatures))
    assert voted == [["e"], ["a", "b", "c", "e"]]


def test_pre_vote_is_granted_only_for_next_term() -> None:
    raft = make_raft("a", 3)
    for term, expected in ((2, False), (1, True)):
        raft.step("b", msgspec.structs.replace(make_vote_request(raft, "b", term, pre_vote=True), term_qc=None), T0)
        assert granted(raft) == [expected]


def test_follower_grants_pre_vote_after_revoking_lease() -> None:
    raft = make_raft("a", 3)
    follow(raft, "b", 1)
    vote_request = make_vote_request(raft, "c", 2, pre_vote=True)
    raft.step("c", vote_request, T0)
    raft.revoke_lease()
    raft.step("c", vote_request, T0)
    assert granted(raft) == [False, True]


def test_follower_rejects_pre_vote_after_restoring_lease() -> None:
    raft = make_raft("a", 3)
    follow(raft, "b", 1)
    raft.revoke_lease()
    raft.restore_lease()
    raft.step("c", make_vote_request(raft, "c", 2, pre_vote=True), T0)
    assert granted(raft) == [False]


def test_heartbeats_stop_renewing_lease_after_two_periods() -> None:
    raft = make_raft("a", 3)
    follow(raft, "b", 1)
    end, due = MAX_LEASE_PERIODS * Consensus().period_s, []
    for now in (end - TIMEOUT, end - HEARTBEAT, end + HEARTBEAT, end + TIMEOUT):
        raft.step("b", make_append(raft), Monotonic(now))
        due.append(raft.next_deadline)
    assert due[0] < due[1] == due[2] == due[3]


def signed_indices(raft: Raft) -> list[int]:
    """Drain a core's output, and return the indices of the log points that it signed."""
    return [message.vote.point.index for _, message in raft.ready().messages if isinstance(message, SignedVote)]


def test_commit_qc_for_different_history_commits_nothing() -> None:
    raft = make_raft("b", 3)
    follow(raft, "a", 1)
    raft.step("a", make_append(raft, Entry(1, 1, "leads", b"a")), T0)
    raft.step("a", make_qc(Vote("sure", raft.voters.key, LogPoint(1, 1, b"another")), "a", "c"), T0)
    assert raft.log.commit == 0
    raft.step("a", make_qc(Vote("sure", raft.voters.key, raft.log.last_point), "a", "c"), T0)
    assert raft.log.commit == 1


@pytest.mark.parametrize(("point", "signed_for"), [(GENESIS, [1]), (LogPoint(1, 1, b"proven"), [])])
def test_follower_signs_only_if_leader_log_contains_its_election_point(point: LogPoint, signed_for: list[int]) -> None:
    raft = make_raft("b", 3)
    raft.step("a", make_qc(Vote("vote", raft.voters.key, point, 2, "a"), "a", "c"), T0)
    raft.step("a", make_append(raft, Entry(1, 2, "leads", b"a")), T0)
    assert (raft.leader, signed_indices(raft)) == ("a", signed_for)


@pytest.mark.parametrize(("has_new_leader", "signed_for"), [(False, [1]), (True, [])])
def test_revalidation_signs_once_and_only_for_the_current_leader(has_new_leader: bool, signed_for: list[int]) -> None:
    raft = make_raft("b", 3)
    raft._validate = deferring_validator(lambda _: True)
    follow(raft, "a", 1)
    raft.step("a", make_append(raft, LEADER_ENTRY), T0)
    raft.revalidate()
    assert signed_indices(raft) == []

    if has_new_leader:
        follow(raft, "c", 2)
    raft._validate = lambda _: None
    raft.revalidate()
    raft.revalidate()
    assert signed_indices(raft) == signed_for


def test_follower_does_not_sign_entry_that_it_cannot_validate_yet() -> None:
    raft = make_raft("b", 3)
    raft._validate = deferring_validator(lambda entry: entry.kind == "data")
    follow(raft, "a", 1)
    raft.step("a", make_append(raft, Entry(1, 1, "leads", b"a")), T0)
    raft.step("a", make_append(raft, Entry(2, 1, "data", b"a model"), after=1), T0)
    assert signed_indices(raft) == [1]


def test_follower_does_not_validate_entries_from_version_0_1() -> None:
    """Their models may have been deleted, and a leader can't supply them before its first commit."""
    raft = make_raft("b", 3)
    raft._validate = deferring_validator(lambda entry: entry.kind == "data")
    follow(raft, "a", 2)
    raft.step("a", make_append(raft, Entry(1, 1, "data", b"a model"), Entry(2, 2, "leads", b"a")), T0)
    assert signed_indices(raft) == [2]


@pytest.mark.parametrize(
    "entry", [Entry(1, 2, "leads", b"c"), Entry(1, 2, "data", b"x"), Entry(1, 1, "data", b"as of version 0.1")]
)
def test_term_must_start_with_leader_entry_and_unchained_entries_are_rejected(entry: Entry) -> None:
    raft = RaftCluster(4, bft_mode=True).nodes["b"]
    follow(raft, "a", 2)
    with pytest.raises(RemoteError, match="no correct leader"):
        raft.step("a", make_append(raft, entry), T0)


def test_leader_that_sent_invalid_entry_is_banned_for_its_term() -> None:
    raft = make_raft("b", 3)
    election_qc = make_qc(Vote("vote", raft.voters.key, GENESIS, 1, "a"), "a", "c")
    raft.step("a", election_qc, T0)
    with pytest.raises(RemoteError):
        raft.step("a", make_append(raft, Entry(1, 1, "leads", b"c")), T0)
    raft.step("a", election_qc, T0)
    assert raft.leader is None


def test_log_point_depends_on_all_preceding_entries() -> None:
    last = Entry(2, 1, "data", b"x")
    one, other = (next_point(GENESIS, Entry(1, 1, "leads", name)) for name in (b"a", b"b"))
    assert next_point(one, last) != next_point(other, last)


def test_leader_rejects_vote_signed_by_node_other_than_sender() -> None:
    raft = make_leader(3)
    vote = Vote("held", raft.voters.key, raft.log.last_point)
    with pytest.raises(RemoteError, match="not the sender's"):
        raft.step("b", SignedVote(vote, make_qc(vote, "c").signatures["c"]), T0)


def test_follower_requires_bft_quorum_to_commit_enabling_bft() -> None:
    raft = make_raft("b", 5)
    follow(raft, "a", 1)
    bft_membership = encode_membership(raft.voters.with_bft())
    raft.step("a", make_append(raft, LEADER_ENTRY, Entry(2, 1, "members", bft_membership)), T0)
    vote = Vote("sure", raft.voters.key, raft.log.last_point)
    commits = []
    for names in ("acd", "acde"):
        raft.step("a", make_qc(vote, *names), T0)
        commits.append(raft.log.commit)
    assert commits == [0, 2]


def test_config_change_requires_matching_commit_qc() -> None:
    raft = make_raft("a", 3)
    before, entry = next_point(GENESIS, LEADER_ENTRY), Entry(2, 1, "members", encode_membership(make_voters(4)))
    point = next_point(before, entry)

    def deliver(kind: Literal["held", "sure"], point: LogPoint, *names: str) -> None:
        raft.step(
            "z", CertifiedConfigChange(before, entry, (), make_qc(Vote(kind, make_voters(3).key, point), *names)), T0
        )

    deliver("sure", point, "b")
    wrong: list[tuple[Literal["held", "sure"], LogPoint]] = [("held", point), ("sure", LogPoint(1, 2, b"another"))]
    for kind, at in wrong:
        with pytest.raises(RemoteError, match=r"not match .*certificate"):
            deliver(kind, at, "b", "c")
    assert set(raft.voters.voters) == set("abc")
    deliver("sure", point, "b", "c")
    assert set(raft.voters.voters) == set("abcd")


def test_timeout_now_is_sent_only_after_transferee_acknowledges_whole_log() -> None:
    raft = make_leader(3)
    acknowledge(raft, "b", "c")
    upto = raft.log.last_index
    raft.propose(b"x", T0)
    transferees = []
    for index in (upto, upto + 1):
        raft.step("b", AppendEntriesReply(1, True, index, upto), T0)
        raft.transfer_leadership(T0, "b")
        transferees.append(
            [message.transferee for _, message in raft.ready().messages if isinstance(message, TimeoutNow)]
        )
    assert transferees == [[], ["b"]]


def test_learner_signatures_do_not_count_toward_commit() -> None:
    with_learner = Membership(make_voters(3).voters, {"d": "d"})
    raft = make_leader(3, [LEADER_ENTRY, Entry(2, 1, "members", encode_membership(with_learner))])
    acknowledge(raft, "d")
    assert raft.log.commit == 0
    acknowledge(raft, "b")
    assert raft.log.commit == raft.log.last_index


def test_learner_is_not_promoted_before_first_commit_of_term() -> None:
    with_learner = Membership(make_voters(3).voters, {"d": "d"})
    log = [LEADER_ENTRY, Entry(2, 1, "members", encode_membership(with_learner))]
    raft = make_leader(3, log, HardState(1, commit=2))
    raft.step("d", AppendEntriesReply(2, True, raft.log.last_index, 2), T0)
    assert set(raft.log.membership.learners) == {"d"}


def test_later_commits_do_not_mutate_snapshot() -> None:
    snapshot = Snapshot(1, 1, make_voters(3), {"a": 1}, "a", {}, b"")
    log = Log(PersistedLog((), snapshot.point, snapshot), 1, make_voters(3))
    log.append([Entry(2, 2, "leads", b"a")])
    log.commit_to(2)
    assert (log.turns.terms_led("a"), snapshot.turns) == (2, {"a": 1})


@pytest.mark.parametrize("accepted", [True, False])
def test_leadership_is_not_transferred_to_follower_with_rolled_back_log(accepted: bool) -> None:
    raft = make_leader(3)
    acknowledge(raft, "b", "c")
    raft.step("b", AppendEntriesReply(1, accepted, raft.log.last_index, 0), T0)
    raft.ready()
    raft.transfer_leadership(T0, "b")
    assert any(isinstance(message, TimeoutNow) for _, message in raft.ready().messages) == accepted


def test_append_reply_from_earlier_term_is_ignored() -> None:
    raft = make_leader(3, make_entries(1))
    raft.step("b", AppendEntriesReply(1, True, 9, 0), T0)
    raft.transfer_leadership(T0, "b")
    assert not any(isinstance(message, TimeoutNow) for _, message in raft.ready().messages)
