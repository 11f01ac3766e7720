"""Equivocation detection: if more nodes are Byzantine than tolerated, their conflicting signatures identify them."""

import pytest

from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.messages import Entry, QuorumCertificate, Vote
from tests.unit.cluster.raft.harness import T0, follow, make_append, make_qc, make_raft, make_vote_request

LEADER_ENTRY = Entry(1, 1, "leads", b"b")


def test_conflicting_commit_qcs_identify_nodes_that_signed_both() -> None:
    raft = make_raft("a", 4)
    follow(raft, "b", 1)
    raft.step("b", make_append(raft, LEADER_ENTRY, Entry(2, 1, "data", b"one")), T0)
    key, ours = raft.voters.key, raft.log.last_point
    theirs = next_point(next_point(GENESIS, LEADER_ENTRY), Entry(2, 1, "data", b"another"))
    first, second = (Vote("sure", key, point) for point in (ours, theirs))
    raft.step("b", make_qc(first, *"abc"), T0)
    assert raft.log.commit == 2
    raft.step("d", make_qc(first, *"abd"), T0)
    raft.step("d", QuorumCertificate(second, make_qc(first, *"bcd").signatures), T0)  # invalid signatures
    assert not raft.equivocations
    for _ in range(2):
        raft.step("d", make_qc(second, *"bcd"), T0)
        [equivocation] = raft.equivocations
        assert equivocation.nodes == {"b", "c"}


def test_conflicting_qc_in_vote_request_identifies_equivocators() -> None:
    raft = make_raft("a", 4)
    follow(raft, "b", 1)
    raft.step("b", make_append(raft, LEADER_ENTRY), T0)
    raft.step("b", make_qc(Vote("held", raft.voters.key, raft.log.last_point), *"abc"), T0)
    other = Vote("held", raft.voters.key, next_point(GENESIS, Entry(1, 1, "leads", b"c")))
    raft.step("d", make_vote_request(raft, "d", 2, pre_vote=True, prepared_qc=make_qc(other, *"bcd")), T0)
    assert [equivocation.nodes for equivocation in raft.equivocations] == [{"b", "c"}]


@pytest.mark.parametrize(("node", "expected"), [("d", [{"b", "c"}]), ("b", [])])
def test_two_election_qcs_in_one_term_identify_double_voters(node: str, expected: list[set[str]]) -> None:
    raft = make_raft("a", 4)
    follow(raft, "b", 1)
    raft.step(node, make_qc(Vote("vote", raft.voters.key, GENESIS, 1, node), *"bcd"), T0)
    assert [each.nodes & {"b", "c"} for each in raft.equivocations] == expected
