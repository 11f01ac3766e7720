"""Equivocation detection: if more nodes are Byzantine than tolerated, their conflicting signatures identify them."""

import pytest

from appliance.raft.hash_chain import GENESIS, next_point
from appliance.raft.messages import Entry, QuorumCertificate, Vote
from tests.unit.raft.harness import T0, appended, core, follow, request, signed

LEADS = Entry(1, 1, "leads", b"b")


def test_conflicting_commit_qcs_identify_nodes_that_signed_both() -> None:
    raft = core("a", 4)
    follow(raft, "b", 1)
    raft.step("b", appended(raft, LEADS, Entry(2, 1, "data", b"one")), T0)
    key, ours = raft.voters.key, raft.log.last_point
    theirs = next_point(next_point(GENESIS, LEADS), Entry(2, 1, "data", b"another"))
    first, second = (Vote("sure", key, mark) for mark in (ours, theirs))
    raft.step("b", signed(first, *"abc"), T0)
    assert raft.log.commit == 2
    raft.step("d", signed(first, *"abd"), T0)
    raft.step("d", QuorumCertificate(second, signed(first, *"bcd").signatures), T0)  # invalid signatures
    assert not raft.equivocations
    for _ in range(2):
        raft.step("d", signed(second, *"bcd"), T0)
        [found] = raft.equivocations
        assert found.nodes == {"b", "c"}


def test_conflicting_qc_in_vote_request_identifies_equivocators() -> None:
    raft = core("a", 4)
    follow(raft, "b", 1)
    raft.step("b", appended(raft, LEADS), T0)
    raft.step("b", signed(Vote("held", raft.voters.key, raft.log.last_point), *"abc"), T0)
    other = Vote("held", raft.voters.key, next_point(GENESIS, Entry(1, 1, "leads", b"c")))
    raft.step("d", request(raft, "d", 2, trial=True, proven=signed(other, *"bcd")), T0)
    assert [found.nodes for found in raft.equivocations] == [{"b", "c"}]


@pytest.mark.parametrize(("node", "expected"), [("d", [{"b", "c"}]), ("b", [])])
def test_two_election_qcs_in_one_term_identify_double_voters(node: str, expected: list[set[str]]) -> None:
    raft = core("a", 4)
    follow(raft, "b", 1)
    raft.step(node, signed(Vote("vote", raft.voters.key, GENESIS, 1, node), *"bcd"), T0)
    assert [each.nodes & {"b", "c"} for each in raft.equivocations] == expected
