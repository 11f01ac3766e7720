"""Counterexamples from model checking, in which the Byzantine node e forks the log or stalls a correct leader."""

import pytest

from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.membership import encode_membership
from appliance.cluster.raft.messages import (
    Entry,
    RequestVote,
    RequestVoteReply,
    Vote,
)
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import Role
from tests.memberships import make_membership
from tests.unit.cluster.raft.byzantine_helpers import ATTACKER_KEYS
from tests.unit.cluster.raft.counter_examples_helpers import DurableCluster, leader_entry


def test_restarted_node_does_not_drop_signed_entries_for_earlier_leader() -> None:
    cluster = DurableCluster("abc")
    pre_vote_qc, earlier = cluster.elect(1)
    _, later = cluster.elect(2, pre_vote_qc)  # after staying silent for a while
    one, other = Entry(2, 2, "data", b"one"), Entry(2, 2, "data", b"other")
    point = cluster.append(2, GENESIS, leader_entry(2), one, to="bc")
    other_point = cluster.append(2, GENESIS, leader_entry(2), other, to="a")
    cluster.commit(point, "bc", "b")
    assert cluster.committed["b"] == [leader_entry(2), one]
    cluster.restart("c")
    cluster.inject(earlier, "c")
    cluster.append(1, GENESIS, leader_entry(1), to="c")
    cluster.inject(later, "c")
    cluster.append(2, GENESIS, leader_entry(2), other, to="c")  # c has already signed a conflicting entry in this term
    cluster.commit(other_point, "ac", "a")
    assert cluster.committed["a"] in ([], [leader_entry(2), one]), "FORK"


SIX = make_membership("abcdge")
FIVE = SIX.without("g")
FOUR = FIVE.without("d")


def test_two_consecutive_membership_changes_cannot_fork_log() -> None:
    """A quorum of the original six and a quorum of the final four may overlap only in the attacker."""
    cluster = DurableCluster("abcdg")
    cluster.elect(1)
    one, other = Entry(4, 1, "data", b"one"), Entry(4, 1, "data", b"other")
    at_five = cluster.append(1, GENESIS, leader_entry(1), Entry(2, 1, "members", encode_membership(FIVE)))
    cluster.commit(at_five, "abcdg", "abcdg")
    at_four = cluster.append(1, at_five, Entry(3, 1, "members", encode_membership(FOUR)), members=FIVE.key)
    cluster.commit(at_four, "abc", "bc", FIVE.key)  # a does not get the commit QC
    at_one = cluster.append(1, at_four, one, to="bc", members=FOUR.key)
    cluster.commit(at_one, "bc", "bc", FOUR.key)
    assert cluster.committed["b"][-1] == one
    for members in (SIX, FIVE, FOUR):
        at_other = cluster.append(1, at_four, other, to="adg", members=members.key)
        cluster.commit(at_other, "adg", "adg", members.key)
    assert other not in cluster.committed["a"], "FORK"


def test_two_consecutive_membership_changes_cannot_elect_two_leaders_in_one_term() -> None:
    """One leader would be elected by the original six members, and the other by the final four."""
    cluster = DurableCluster("abcdg")
    pre_vote_qc, _ = cluster.elect(1)
    at_five = cluster.append(1, GENESIS, leader_entry(1), Entry(2, 1, "members", encode_membership(FIVE)))
    cluster.commit(at_five, "abcdg", "abcdg")
    change = Entry(3, 1, "members", encode_membership(FOUR))
    at_four = cluster.append(1, at_five, change, to="bcd", members=FIVE.key)  # a does not receive it
    cluster.commit(at_four, "bcd", "bc", FIVE.key)
    assert cluster.nodes["b"].voters.key == FOUR.key
    qc = cluster.collect_qc(Vote("held", FIVE.key, at_four))
    for members in (SIX, FIVE):  # the attacker asks the nodes with a stale membership
        for _ in range(100):
            cluster.advance(0.05, "abcdg")
            cluster.inject(RequestVote(2, True, 9, 1, members.key, at_four, qc, pre_vote_qc))
            term_qc = cluster.collect_qc(Vote("trial", members.key, at_four, 2, "e"))
            cluster.inject(RequestVote(2, False, 9, 1, members.key, at_four, qc, term_qc), "adg")
        cluster.inject(cluster.collect_qc(Vote("vote", members.key, at_four, 2, "e")), "adg")
    assert not any(raft.leader == "e" and raft.term == 2 for raft in cluster.nodes.values())
    cluster.queue, cluster.attacker_inbox, cluster.cut = [], [], set("adg")
    for _ in range(400):  # b and c continue, and the attacker votes for them
        if cluster.nodes["c"].leader in {"b", "c"}:
            break
        cluster.advance(0.05, "bc")
        cluster.deliver_queued()
        for name, message in cluster.attacker_inbox:
            if isinstance(message, RequestVote):
                signature = ATTACKER_KEYS.sign(encode_vote(message.to_vote(name)))
                cluster.nodes[name].step(
                    "e", RequestVoteReply(message.term, message.is_pre_vote, True, signature), cluster.now
                )
        cluster.attacker_inbox = []
        cluster.process_ready()
    leaders = {(raft.term, raft.leader) for raft in cluster.nodes.values() if raft.leader}
    assert len({leader for term, leader in leaders if term == max(leaders)[0]}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("qc_delivered", [False, True])
def test_candidate_that_receives_later_prepare_qc_mid_election_still_commits(qc_delivered: bool) -> None:
    """A correct leader whose log lacks its election point would get no signatures, yet stay leader for two periods."""
    cluster = DurableCluster("abc")
    pre_vote_qc, _ = cluster.elect(1)
    one = cluster.append(1, GENESIS, leader_entry(1), to="bc")
    cluster.inject(cluster.collect_qc(Vote("held", cluster.key, one)), "c")  # only c gets the prepare QC
    cluster.elect(2, pre_vote_qc)
    two = cluster.append(2, GENESIS, leader_entry(2))
    qc = cluster.collect_qc(Vote("held", cluster.key, two))
    cluster.queue = []
    while not cluster.queue:  # c times out first
        cluster.advance(0.05, "c")
    cluster.deliver_queued()
    cluster.deliver_queued()
    assert cluster.nodes["c"].role is Role.CANDIDATE
    if qc_delivered:
        cluster.inject(qc, "c")
    for _ in range(1200):
        cluster.advance(0.05, "abc")
        for _ in range(4):
            cluster.deliver_queued()
    assert cluster.committed["c"], "c committed nothing in a minute"
