"""Forcing a new cluster from one node: it keeps all possibly committed entries, and ignores the old cluster's QCs."""

import random
from itertools import accumulate

import pytest

from appliance.common.settings import Consensus
from appliance.raft import membership
from appliance.raft.core import Raft
from appliance.raft.hard_state import HardState, VoterHistory
from appliance.raft.hash_chain import GENESIS, next_point
from appliance.raft.log import Log
from appliance.raft.membership import Membership
from appliance.raft.messages import Entry, LogPoint, QuorumCertificate, Vote
from appliance.raft.quorum_certificates import encode_vote
from appliance.raft.ready import Role
from appliance.raft.recovery import RECOVERY_TERM_STEP, build_initial_state, force_new_cluster, recover_log
from appliance.raft.snapshot import Compaction, PersistedLog
from tests.simulation.raft.keys import VirtualKeys
from tests.unit.raft.harness import T0

OLD = membership.make_membership("abcde")
ENTRIES = (Entry(1, 3, "leads", b"a"), *(Entry(index, 3, "data", b"%d" % index) for index in range(2, 6)))
MARKS = tuple(accumulate(ENTRIES, next_point, initial=GENESIS))
LATER = Entry(4, 4, "leads", b"b")
"""An entry from a later leader that overwrites a prepared entry."""


def signed(claim: Vote) -> QuorumCertificate:
    """Return a certificate signed by a quorum of the old cluster."""
    return QuorumCertificate(claim, {name: VirtualKeys(name).sign(encode_vote(claim)) for name in "abcd"})


def held(mark: LogPoint) -> QuorumCertificate:
    return signed(Vote("held", OLD.key, mark))


def data(log: Log) -> list[bytes]:
    return [entry.data for entry in log.drain_committed()[1]]


def test_recovery_keeps_prepared_entries_and_drops_later_ones() -> None:
    log = recover_log(HardState(3, commit=2, proof=held(MARKS[4]), entries=ENTRIES[2:4]), PersistedLog(ENTRIES))
    assert (log.last_point, data(log)) == (MARKS[4], [b"a", b"2", b"3", b"4"])


def test_recovery_restores_overwritten_prepared_entries() -> None:
    log = recover_log(
        HardState(4, commit=2, proof=held(MARKS[4]), entries=ENTRIES[2:4]), PersistedLog((*ENTRIES[:3], LATER))
    )
    assert (log.last_point, data(log)) == (MARKS[4], [b"a", b"2", b"3", b"4"])


def test_recovery_keeps_whole_log_if_nothing_was_prepared() -> None:
    assert recover_log(HardState(3, commit=2), PersistedLog(ENTRIES)).last_point == MARKS[5]


def test_recovery_rejects_log_that_conflicts_with_prepare_qc() -> None:
    state = HardState(4, commit=4, proof=held(MARKS[4]), entries=())
    with pytest.raises(ValueError, match="entry 4 of term 3, which a quorum has signed"):
        recover_log(state, PersistedLog((*ENTRIES[:3], LATER)))


def begun(members: Membership) -> tuple[HardState, Compaction]:
    log = recover_log(HardState(7, commit=5, proof=held(MARKS[5])), PersistedLog(ENTRIES))
    log.drain_committed()
    force_new_cluster(log, 7, members)
    log.drain_committed()
    return build_initial_state(log, b"state")


def node(name: str, state: HardState, compaction: Compaction) -> Raft:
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
    raft = node("a", *begun(membership.make_membership("a")))
    raft.tick(T0)
    assert (raft.role, raft.term) == (Role.LEADER, RECOVERY_TERM_STEP + 1)
    raft.propose(b"6", T0)
    ready = raft.ready()
    assert ready.snapshot is not None
    assert (ready.snapshot.state, ready.snapshot.index) == (b"state", 6)
    assert [entry.data for entry in ready.committed] == [b"a", b"6"]


@pytest.mark.parametrize(
    "members", [membership.make_membership("abc"), OLD], ids=["others", "the same names as before"]
)
@pytest.mark.parametrize("kind", ["trial", "vote", "held", "sure"])
def test_new_cluster_ignores_qcs_of_old_cluster(members: Membership, kind: str) -> None:
    """This holds even if nodes with the old names have joined, so that the voters are the same."""
    state, compaction = begun(members)
    raft = node("b", state, compaction)
    before = raft.term, raft.log.commit, raft.log.last_point
    for mark in (MARKS[5], next_point(MARKS[5], Entry(6, 9, "leads", b"d"))):
        is_mark = kind in {"held", "sure"}
        claim = Vote(kind, OLD.key, mark) if is_mark else Vote(kind, OLD.key, mark, RECOVERY_TERM_STEP - 1, "d")  # type: ignore[arg-type]
        raft.step("d", signed(claim), T0)
    assert (raft.term, raft.log.commit, raft.log.last_point) == before
    assert raft.leader is None


def test_each_recovery_starts_at_higher_term() -> None:
    state, compaction = begun(membership.make_membership("a"))
    log = recover_log(state, PersistedLog(compaction.entries, compaction.start, compaction.snapshot))
    force_new_cluster(log, state.term + 12, membership.make_membership("a"))
    assert log.last_term == 2 * RECOVERY_TERM_STEP
    assert state.roll == VoterHistory(membership.make_membership("a"))
