"""Deterministic simulations of clusters under faults. ``SEEDS=10000 pytest tests/simulated/raft`` runs more seeds."""

import math
import os
import statistics
from collections import Counter

import pytest

from appliance.cluster.raft.messages import AppendEntries, RaftMessage, RequestVote, limit_batch
from appliance.common.ids import NodeName
from appliance.protocol.settings import Consensus
from tests.simulated.raft import byzantine, chaos
from tests.simulated.raft.timing import failover
from tests.simulated.raft.world import Faults, Simulator

SEEDS = int(os.environ.get("SEEDS", "120"))
GROUPS = 10


@pytest.mark.timeout(60 + SEEDS)
@pytest.mark.parametrize("group", range(GROUPS))
def test_invariants_hold_under_random_faults(group: int) -> None:
    for seed in range(group, SEEDS, GROUPS):
        chaos.run(seed)


@pytest.mark.parametrize("seed", [277, 281, 499, 1275, 2539, 3293])
def test_cluster_recovers_in_histories_with_rare_membership_changes(seed: int) -> None:
    """A node or a leader misses changes, voter sets recur, or a sole voter crashes while it changes its key."""
    chaos.run(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(169, id="term of a past voter set"),
        pytest.param(795, id="past voter set, 795"),
        pytest.param(1101, id="past voter set, 1101"),
        pytest.param(1783, id="past voter set, 1783"),
        pytest.param(2209, id="restored voter has the later prepared point"),
        pytest.param(267, id="commit with a vote from before the restore"),
        pytest.param(1418, id="only the leader has the snapshot"),
        pytest.param(3632, id="erased node skips its configured voters"),
        pytest.param(5133, id="restored voter can't verify the term"),
    ],
)
def test_cluster_recovers_in_histories_with_restored_or_erased_disks(seed: int) -> None:
    chaos.run(seed)


@pytest.mark.timeout(60 + SEEDS)
@pytest.mark.parametrize(("size", "faulty"), [(4, 1), (5, 1), (7, 2), (8, 2), (10, 3)])
def test_correct_nodes_stay_safe_and_live_with_byzantine_members(size: int, faulty: int) -> None:
    seeds = SEEDS * 2 // size**2  # larger clusters take longer
    print(byzantine.run_many(range(seeds), size, faulty))


@pytest.mark.parametrize(
    "faults", [Faults(), Faults(loss=0.02, delay=0.05, disk=0.005)], ids=["LAN", "50 ms and 2 % loss"]
)
def test_median_failover_takes_at_most_one_second(faults: Faults) -> None:
    times = [failover(seed, Consensus(), faults) for seed in range(50)]
    print(f"median {statistics.median(times):.2f} s, worst {max(times):.2f} s")
    assert statistics.median(times) <= 1.0
    assert max(times) <= 2.0


def test_pre_vote_flood_from_one_member_does_not_block_elections() -> None:
    """The attacker has never led, so leader rotation would always prefer it."""

    def failover_time(seed: int) -> float:
        sim = Simulator(seed, 4)
        attacker = sim.names[0]
        sim.crash(attacker)  # its votes are missing, too
        assert sim.wait_for(lambda: sim.leader() is not None, 10.0)
        sim.run_until(sim.now + 1.0)

        def flood() -> None:
            for name, process in sim.running.items():
                raft, certified = process.raft, process.raft._certified
                end, key, qc = raft.log.last_point, raft.voters.key, certified.prepared_qc
                term = raft._ballot.term + 1
                request = RequestVote(
                    term, True, end.index, end.term, key, certified.prepared_point, qc, raft._ballot.term_qc
                )
                sim._send(attacker, name, request)
            sim.schedule(sim.now + 0.01, flood)

        flood()
        leader = sim.leader()
        assert leader is not None
        sim.crash(leader)
        sim.start(leader)
        start = sim.now
        assert sim.wait_for(lambda: sim.leader() is not None, 20.0), f"seed {seed}"
        return sim.now - start

    assert max(map(failover_time, range(20))) <= 2.0


class CountingSimulator(Simulator):
    """A simulator that counts the non-empty ``AppendEntries`` sent to each node."""

    def __init__(self, seed: int, size: int) -> None:
        self.appends: Counter[NodeName] = Counter()
        super().__init__(seed, size)

    def _send(self, source: NodeName, target: NodeName, message: RaftMessage) -> None:
        self.appends[target] += isinstance(message, AppendEntries) and bool(message.entries)
        super()._send(source, target, message)


@pytest.mark.parametrize(("size", "max_ratio"), [(0, 1.0), (50, 1.5), (1000, 4.0)])
def test_catch_up_needs_few_retransmissions(size: int, max_ratio: float) -> None:
    """The simulated network reorders messages, and a follower rejects one that arrives out of order."""
    sim = CountingSimulator(1, 3)
    assert sim.wait_for(lambda: sim.leader() is not None, 10.0)
    leader = sim.leader()
    assert leader is not None
    lagging = next(name for name in sim.names if name != leader)
    sim.crash(lagging)
    for number in range(500):
        sim.call(leader, lambda raft, now, number=number: raft.propose(b"%d" % number + bytes(size), now))  # type: ignore[misc]
    sim.run_until(sim.now + 2.0)
    log, needed, end = sim.raft(leader).log, 0, sim.disks[lagging].last_entry_id[1]
    while end < log.last_index:
        needed, end = needed + 1, end + len(limit_batch(log.entries(end + 1, end + 200)))
    sim.appends.clear()
    sim.start(lagging)
    assert sim.wait_for(lambda: sim.raft(lagging).log.last_index == log.last_index, 10.0)
    print(f"{sim.appends[lagging]} datagrams, {needed} needed")
    assert sim.appends[lagging] <= max_ratio * needed


def test_stable_cluster_has_no_spurious_elections() -> None:
    sim = Simulator(0, 5)
    sim.faults = Faults(loss=0.02, delay=0.05)
    sim.run_until(300.0)
    assert sim.leader() is not None
    assert max(process.raft.term for process in sim.running.values()) <= 2


@pytest.mark.parametrize("nodes", [20, 40])
def test_large_cluster_on_slow_network_elects_leader_in_bounded_time(nodes: int) -> None:
    """All nodes campaign within one election timeout, and a round trip takes up to 40 % of it: pre-votes overlap."""

    def election_time(seed: int) -> float:
        sim = Simulator(seed, nodes, Consensus(heartbeat_interval_s=0.5, election_timeout_s=5.0))
        sim.faults = Faults(loss=0.01, delay=1.0, disk=0.005)
        sim.max_events = math.inf
        assert sim.wait_for(lambda: sim.leader() is not None, 60.0, 0.05), f"seed {seed}"
        return sim.now

    times = [election_time(seed) for seed in range(12)]
    print(f"{nodes} nodes: median {statistics.median(times):.1f} s, worst {max(times):.1f} s")
    assert max(times) <= 20.0
