"""Scripted attacks by one Byzantine node among five. The attacker is e, and signs whatever serves the attack."""

import random

import pytest

from appliance.cluster.raft.certified_state import CertifiedState
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.membership import encode_membership
from appliance.cluster.raft.messages import (
    AppendEntries,
    Entry,
    QuorumCertificate,
    RequestVote,
    RequestVoteReply,
    Vote,
)
from appliance.cluster.raft.ready import Role
from appliance.common.errors import RemoteError
from appliance.common.ids import MAX_TERM
from tests.memberships import make_membership
from tests.simulated.raft.byzantine import UNREADABLE
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.invariants import InvariantChecker
from tests.simulated.raft.world import Simulator
from tests.unit.cluster.raft.byzantine_helpers import KEY, AttackedCluster
from tests.unit.cluster.raft.harness import deferring_validator

FIRST = Entry(1, 1, "leads", b"e")
FIRST_POINT = next_point(GENESIS, FIRST)


def test_leader_without_election_qc_is_not_followed() -> None:
    cluster = AttackedCluster()
    cluster.inject(AppendEntries(1, GENESIS, KEY, (FIRST,), 1))
    cluster.inject(cluster.collect_qc(Vote("vote", KEY, GENESIS, 1, "e")))
    assert all(raft.leader is None and raft.log.last_index == 0 for raft in cluster.nodes.values())


def test_uncertified_messages_do_not_advance_term() -> None:
    cluster = AttackedCluster()
    cluster.inject(RequestVote(MAX_TERM, False, 9, 9, KEY, GENESIS, None, None))
    cluster.inject(RequestVoteReply(MAX_TERM, False, False))
    cluster.inject(AppendEntries(MAX_TERM, GENESIS, KEY))
    assert {raft.term for raft in cluster.nodes.values()} == {0}


def test_leader_that_proposes_malformed_entry_is_replaced() -> None:
    cluster = AttackedCluster()
    cluster.elect_attacker()
    assert {raft.leader for raft in cluster.nodes.values()} == {"e"}
    for name in "abcd":
        with pytest.raises(RemoteError, match="no correct leader"):
            cluster.inject(AppendEntries(1, GENESIS, KEY, (FIRST, Entry(2, 1, "data", UNREADABLE)), 2), name)
    cluster.advance(3)
    assert sum(raft.role is Role.LEADER for raft in cluster.nodes.values()) == 1
    assert all(raft.log.commit >= 2 for raft in cluster.nodes.values())


@pytest.mark.parametrize("lacking", ["abcd", "d"])
def test_entry_that_no_quorum_can_validate_is_dropped_with_its_leader(lacking: str) -> None:
    """For example, a model that some or all nodes lack. The quorum needs all four correct nodes."""
    cluster = AttackedCluster()
    for name in lacking:
        cluster.nodes[name]._validate = deferring_validator(lambda entry: entry.data == b"a model")
    cluster.elect_attacker()
    cluster.inject(AppendEntries(1, GENESIS, KEY, (FIRST, Entry(2, 1, "data", b"a model")), 2))
    assert {raft.log.last_index for raft in cluster.nodes.values()} == {2}
    cluster.advance(3)
    leader = next(raft for raft in cluster.nodes.values() if raft.role is Role.LEADER)
    assert leader.is_established_leader
    assert all(raft.log.commit == leader.log.last_index for raft in cluster.nodes.values())
    assert all(entry.kind != "data" for entry in cluster.committed["a"])


@pytest.mark.parametrize("phases", [1, 2])
def test_equivocating_leader_forks_log_with_one_phase_but_not_with_two(
    phases: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a one-phase commit the attacker forks the log, although four of five nodes have signed each entry."""
    if phases == 1:
        record = CertifiedState.record

        def commits(self: CertifiedState, valid: QuorumCertificate) -> None:
            record(self, valid)
            self.commit(valid)

        monkeypatch.setattr(CertifiedState, "record", commits)
    cluster = AttackedCluster()
    cluster.elect_attacker()
    one, other = Entry(2, 1, "data", b"one"), Entry(2, 1, "data", b"other")
    cluster.inject(AppendEntries(1, GENESIS, KEY, (FIRST, one), 2), "abc")
    cluster.inject(AppendEntries(1, GENESIS, KEY, (FIRST, other), 2), "d")
    cluster.inject(cluster.collect_qc(Vote("held", KEY, next_point(FIRST_POINT, one))), "a")
    assert cluster.committed["a"] == ([FIRST, one] if phases == 1 else [])
    cluster.cut = {"a"}
    cluster.advance(3, "d")  # d times out first
    assert cluster.nodes["d"].role is Role.LEADER
    assert cluster.committed["b"][0] == Entry(1, 2, "leads", b"d")
    cluster.cut = set()
    if phases == 1:
        with pytest.raises(RemoteError, match="overwrite committed"):
            cluster.advance(1)
        return
    cluster.advance(3)
    assert cluster.committed["a"] == cluster.committed["b"]


@pytest.mark.parametrize("seed", range(20))
def test_entries_committed_by_version_0_1_survive_upgrade(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is prepared after an upgrade, so the first election compares logs. The nodes start in different terms."""
    monkeypatch.setattr(InvariantChecker, "_require_safe", lambda *_: None)  # that check compares prepared points
    sim, rng = Simulator(seed, 5), random.Random(seed)
    members = make_membership(sim.names, bft_mode=False)
    entries = [Entry(1, 1, "no-op", b"node0"), Entry(2, 1, "members", encode_membership(members))]
    entries += [Entry(index, 1 + index // 4, "data", b"%d" % index) for index in range(3, 9)]
    for position, name in enumerate(sim.names):
        sim.crash(name)
        disk = sim.disks[name] = Disk(make_membership(sim.names))
        disk.entries = entries[: 8 if (position + seed) % 5 < 3 else rng.randint(0, 7)]
        disk.state = HardState(3 + rng.randint(0, 4), None, None, min(4, len(disk.entries)))
    for name in sim.names:
        sim.start(name)
    assert sim.wait_for(lambda: (leader := sim.leader()) is not None and sim.raft(leader).is_established_leader, 20)
    sim.run_until(sim.now + 1)
    assert all(list(sim.raft(name).log.entries(1, 8)) == entries for name in sim.names)
    assert not any(sim.raft(name).voters.guarded for name in sim.names)
