"""Forcing a new cluster from one node: it keeps all possibly committed entries, and ignores the old cluster's QCs."""

import random
from itertools import accumulate

import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.disaster_recovery import (
    RECOVERY_TERM_STEP,
    build_initial_state,
    force_new_cluster,
    recover_log,
)
from appliance.cluster.raft.hard_state import HardState, VoterHistory
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import Entry, LogPoint, QuorumCertificate, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.snapshot import Compaction, PersistedLog
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.keys import VirtualKeys
from tests.unit.cluster.raft.harness import T0

OLD = make_membership("abcde")
ENTRIES = (Entry(1, 3, "leads", b"a"), *(Entry(index, 3, "data", b"%d" % index) for index in range(2, 6)))
POINTS = tuple(accumulate(ENTRIES, next_point, initial=GENESIS))
LATER = Entry(4, 4, "leads", b"b")
"""An entry from a later leader that overwrites a prepared entry."""


def old_cluster_qc(vote: Vote) -> QuorumCertificate:
    """Return a certificate signed by a quorum of the old cluster."""
    return QuorumCertificate(vote, {name: VirtualKeys(name).sign(encode_vote(vote)) for name in "abcd"})


def prepare_qc(point: LogPoint) -> QuorumCertificate:
    return old_cluster_qc(Vote("held", OLD.key, point))


def data(log: Log) -> list[bytes]:
    return [entry.data for entry in log.drain_committed()[1]]


def test_recovery_keeps_prepared_entries_and_drops_later_ones() -> None:
    log = recover_log(
        HardState(3, commit=2, prepared_qc=prepare_qc(POINTS[4]), entries=ENTRIES[2:4]), PersistedLog(ENTRIES)
    )
    assert (log.last_point, data(log)) == (POINTS[4], [b"a", b"2", b"3", b"4"])


def test_recovery_restores_overwritten_prepared_entries() -> None:
    log = recover_log(
        HardState(4, commit=2, prepared_qc=prepare_qc(POINTS[4]), entries=ENTRIES[2:4]),
        PersistedLog((*ENTRIES[:3], LATER)),
    )
    assert (log.last_point, data(log)) == (POINTS[4], [b"a", b"2", b"3", b"4"])


def test_recovery_keeps_whole_log_if_nothing_was_prepared() -> None:
    assert recover_log(HardState(3, commit=2), PersistedLog(ENTRIES)).last_point == POINTS[5]


def test_recovery_rejects_log_that_conflicts_with_prepare_qc() -> None:
    state = HardState(4, commit=4, prepared_qc=prepare_qc(POINTS[4]), entries=())
    with pytest.raises(ValueError, match=r"entry 4 .*term 3.*signed"):
        recover_log(state, PersistedLog((*ENTRIES[:3], LATER)))


def recovered_state(members: Membership) -> tuple[HardState, Compaction]:
    log = recover_log(HardState(7, commit=5, prepared_qc=prepare_qc(POINTS[5])), PersistedLog(ENTRIES))
    log.drain_committed()
    force_new_cluster(log, 7, members)
    log.drain_committed()
    return build_initial_state(log, b"state")


def start_node(name: str, state: HardState, compaction: Compaction) -> Raft:
    return Raft(
        node=name,
        bootstrap=OLD,
        settings=Consensus(),
        hard_state=state,
        persisted=PersistedLog(compaction.entries, compaction.start, compaction.snapshot),
        random=random.Random(1),
        now=T0,
        keys=VirtualKeys(name),
    )


def test_single_member_of_new_cluster_leads_and_commits_immediately() -> None:
    raft = start_node("a", *recovered_state(make_membership("a")))
    raft.tick(T0)
    assert (raft.role, raft.term) == (Role.LEADER, RECOVERY_TERM_STEP + 1)
    raft.propose(b"6", T0)
    ready = raft.ready()
    assert ready.snapshot is not None
    assert (ready.snapshot.state, ready.snapshot.index) == (b"state", 6)
    assert [entry.data for entry in ready.committed] == [b"a", b"6"]


@pytest.mark.parametrize("members", [make_membership("abc"), OLD], ids=["others", "the same names as before"])
@pytest.mark.parametrize("kind", ["trial", "vote", "held", "sure"])
def test_new_cluster_ignores_qcs_of_old_cluster(members: Membership, kind: str) -> None:
    """This holds even if nodes with the old names have joined, so that the voters are the same."""
    state, compaction = recovered_state(members)
    raft = start_node("b", state, compaction)
    before = raft.term, raft.log.commit, raft.log.last_point
    for point in (POINTS[5], next_point(POINTS[5], Entry(6, 9, "leads", b"d"))):
        is_point_vote = kind in {"held", "sure"}
        vote = Vote(kind, OLD.key, point) if is_point_vote else Vote(kind, OLD.key, point, RECOVERY_TERM_STEP - 1, "d")  # type: ignore[arg-type]
        raft.step("d", old_cluster_qc(vote), T0)
    assert (raft.term, raft.log.commit, raft.log.last_point) == before
    assert raft.leader is None


def test_each_recovery_starts_at_higher_term() -> None:
    state, compaction = recovered_state(make_membership("a"))
    log = recover_log(state, PersistedLog(compaction.entries, compaction.start, compaction.snapshot))
    force_new_cluster(log, state.term + 12, make_membership("a"))
    assert log.last_term == 2 * RECOVERY_TERM_STEP
    assert state.voter_history == VoterHistory(make_membership("a"))
