"""Consensus makes progress despite latency, packet loss and one-way partitions."""

from pathlib import Path
from unittest import mock

import pytest

from appliance.cluster.consensus.driver import ConsensusDriver
from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.messages import RaftMessage, RequestVote
from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.settings import Consensus, ExchangeName, Privacy, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time

FAILOVER_TIMEOUT_S = 20.0
"""The paper's failover time on a good network."""


@on_virtual_time
async def test_default_timing_survives_failover_on_slow_lossy_network(tmp_path: Path) -> None:
    """The network has 50 ms of one-way latency and 2 % packet loss."""
    async with running(tmp_path, consensus=Consensus()) as cluster:
        cluster.network.delay_s, cluster.network.loss = (0.05, 0.051), 0.02
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        cluster.kill(leader)
        await cluster.until(lambda: cluster.leader, within_s=FAILOVER_TIMEOUT_S)
        await cluster.run_rounds(2)
        cluster.start(leader)
        await cluster.run_rounds(1)


@pytest.mark.parametrize("direction", ["can't send", "can't receive"])
@on_virtual_time
async def test_leader_in_one_way_partition_is_replaced_and_rejoins_as_follower(tmp_path: Path, direction: str) -> None:
    """A leader that can send but not receive resets the election timers, so it must step down (invariant 6)."""
    # A node that can send counts as live but may miss the round announcement, so rounds wait for their deadline.
    async with running(tmp_path, rounds=Rounds(interval_s=0, deadline_s=3), consensus=Consensus()) as cluster:
        await cluster.wait_for_round(1)
        former = await cluster.wait_for_leader()
        others = cluster.configs.keys() - {former}
        senders, receivers = ({former}, others) if direction == "can't send" else (others, {former})
        cluster.network.cut(senders, receivers)
        await cluster.until(lambda: cluster.leader not in {None, former} and not cluster[former]._core.is_leading)
        await cluster.run_rounds(2, *others)
        for _ in range(40):
            await cluster.run(0.25)
            assert not cluster[former]._core.is_leading, "the partitioned node leads again"

        successor = await cluster.wait_for_leader()
        term = cluster[successor]._core.term
        cluster.network.heal()
        await cluster.until(lambda: cluster[former]._core.leader == successor)
        assert cluster[successor]._core.term == term, "its return caused an election"
        await cluster.run_rounds(1)


@pytest.mark.parametrize("exchange", ["sealed", "sum"])
@on_virtual_time
async def test_node_keeps_training_after_failed_candidacy(tmp_path: Path, exchange: ExchangeName) -> None:
    """It wins the pre-vote while the leader is silent. The leader is back before the vote, and leads an earlier term.

    The leader misses the pre-vote certificate, or ignores it as 0.2 does, and so starts no election.
    """
    slow = Consensus(heartbeat_interval_s=0.5, election_timeout_s=20.0)  # the other follower would campaign 1 s later
    async with running(
        tmp_path, nodes=3, privacy=Privacy(exchange), consensus=slow, rounds=Rounds(interval_s=2.0)
    ) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        term, others = cluster[leader]._core.term, sorted(cluster.configs.keys() - {leader})
        step, candidates = Raft.step, set()

        def step_or_lose(self: Raft, sender: NodeName, message: RaftMessage, now: Monotonic) -> None:
            if isinstance(message, RequestVote) and not message.is_pre_vote:
                candidates.add(sender)
            elif candidates or sender != leader:
                step(self, sender, message, now)

        vars(cluster[leader]._services.consensus._raft._roles)["on_pre_vote_qc"] = lambda *_: None
        with mock.patch.object(Raft, "step", step_or_lose):
            for name in others:
                driver = cluster[name]._services.consensus
                assert isinstance(driver, ConsensusDriver)
                driver._on_peer_disconnected(leader)
            await cluster.until(lambda: candidates)
            await cluster.run(2.0)
        await cluster.run_rounds(2, within_s=30.0)
        assert {(node._core.leader, node._core.term) for node in cluster.up.values()} == {(leader, term)}
        assert cluster.lineage[-1].updates == 3

        [ahead] = candidates
        await cluster.stop(ahead)
        cluster.start(ahead)
        await cluster.run_rounds(2, within_s=30.0)
        assert (cluster.lineage[-1].term, cluster.lineage[-1].updates) == (term, 3)
