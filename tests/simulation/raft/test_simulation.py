"""Deterministic simulations of clusters under faults. ``SEEDS=10000 pytest tests/simulation/raft`` runs more seeds."""

import math
import os
import statistics
from collections import Counter

import pytest

from appliance.common.ids import NodeName
from appliance.common.settings import Consensus
from appliance.raft.messages import AppendEntries, RaftMessage, RequestVote, limit_batch
from tests.simulation.raft import byzantine, chaos
from tests.simulation.raft.timing import failover
from tests.simulation.raft.world import Faults, World

SEEDS = int(os.environ.get("SEEDS", "120"))
GROUPS = 10


@pytest.mark.timeout(60 + SEEDS)
@pytest.mark.parametrize("group", range(GROUPS))
def test_invariants_hold_under_random_faults(group: int) -> None:
    for seed in range(group, SEEDS, GROUPS):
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

    def without_leader(seed: int) -> float:
        world = World(seed, 4)
        liar = world.names[0]
        world.crash(liar)  # its votes are missing, too
        assert world.run_till(lambda: world.leader() is not None, 10.0)
        world.run_until(world.now + 1.0)

        def ask() -> None:
            for name, process in world.running.items():
                raft, evidence = process.raft, process.raft._certified
                end, key, proof = raft.log.last_point, raft.voters.key, evidence.prepared_qc
                term = raft._ballot.term + 1
                request = RequestVote(
                    term, True, end.index, end.term, key, evidence.prepared_point, proof, raft._ballot.term_qc
                )
                world._send(liar, name, request)
            world.at(world.now + 0.01, ask)

        ask()
        leader = world.leader()
        assert leader is not None
        world.crash(leader)
        world.start(leader)
        start = world.now
        assert world.run_till(lambda: world.leader() is not None, 20.0), f"seed {seed}"
        return world.now - start

    assert max(map(without_leader, range(20))) <= 2.0


class Counting(World):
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
    world = Counting(1, 3)
    assert world.run_till(lambda: world.leader() is not None, 10.0)
    leader = world.leader()
    assert leader is not None
    late = next(name for name in world.names if name != leader)
    world.crash(late)
    for number in range(500):
        world.ask(leader, lambda raft, now, number=number: raft.propose(b"%d" % number + bytes(size), now))  # type: ignore[misc]
    world.run_until(world.now + 2.0)
    log, needed, end = world.raft(leader).log, 0, world.disks[late].end[1]
    while end < log.last_index:
        needed, end = needed + 1, end + len(limit_batch(log.entries(end + 1, end + 200)))
    world.appends.clear()
    world.start(late)
    assert world.run_till(lambda: world.raft(late).log.last_index == log.last_index, 10.0)
    print(f"{world.appends[late]} datagrams, {needed} needed")
    assert world.appends[late] <= max_ratio * needed


def test_stable_cluster_has_no_spurious_elections() -> None:
    world = World(0, 5)
    world.faults = Faults(loss=0.02, delay=0.05)
    world.run_until(300.0)
    assert world.leader() is not None
    assert max(process.raft.term for process in world.running.values()) <= 2


@pytest.mark.parametrize("nodes", [20, 40])
def test_large_cluster_on_slow_network_elects_leader_in_bounded_time(nodes: int) -> None:
    """All nodes campaign within one election timeout, and a round trip takes up to 40 % of it: pre-votes overlap."""

    def first_leader(seed: int) -> float:
        world = World(seed, nodes, Consensus(heartbeat_interval_s=0.5, election_timeout_s=5.0))
        world.faults = Faults(loss=0.01, delay=1.0, disk=0.005)
        world.most_events = math.inf
        assert world.run_till(lambda: world.leader() is not None, 60.0, 0.05), f"seed {seed}"
        return world.now

    times = [first_leader(seed) for seed in range(12)]
    print(f"{nodes} nodes: median {statistics.median(times):.1f} s, worst {max(times):.1f} s")
    assert max(times) <= 20.0
