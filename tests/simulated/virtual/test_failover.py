"""Leaders crash, resign or lose their quorum: no committed model is lost, and training continues."""

import contextlib
import re
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from appliance.common.ids import NodeName
from appliance.protocol.settings import Consensus, Privacy, Rounds
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.unit.cluster.raft.harness import deferring_validator

COLLECTING = re.compile(r"waiting for updates of round \d+: [1-4] of 5")
LONG_DEADLINE = Rounds(interval_s=0, deadline_s=600, grace_s=0)
"""A round that waits for this deadline times the test out."""


@pytest.mark.release
@on_virtual_time
async def test_training_survives_leader_crashes_at_random_times(tmp_path: Path) -> None:
    async with running(tmp_path, consensus=Consensus()) as cluster:
        await cluster.wait_for_round(1)
        for _ in range(5):
            await cluster.run(cluster.random.uniform(0, 2))
            leader = await cluster.wait_for_leader()
            cluster.kill(leader)
            cluster.start(leader)
            await cluster.run_rounds(1)


@pytest.mark.release
@on_virtual_time
async def test_leader_crash_during_collection_causes_no_retraining(tmp_path: Path) -> None:
    """The same round is committed on the same base model (invariants 2 and 5)."""

    def training_s(random: Random, name: NodeName) -> float:
        return 5.0 if name == "node4" else random.uniform(0.2, 0.5)

    def is_collecting(cluster: Cluster, leader: NodeName) -> bool:
        return any(COLLECTING.match(wait.reason) for wait in cluster[leader].status().waiting)

    async with running(tmp_path, training_s=training_s, rounds=LONG_DEADLINE) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        await cluster.until(lambda: is_collecting(cluster, leader))
        status = cluster[leader].status()
        assert status.model is not None
        cluster.kill(leader)
        await cluster.wait_for_round(status.round)
        model = cluster.lineage[status.round]
        assert model.base == status.model.digest
        assert model.term > status.term
        for name in cluster.processes:
            trainings = [line.text for line in cluster.find_logs("training for round", name)]
            assert trainings.count(f"training for round {status.round}") == 1
        cluster.start(leader)
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 5


@pytest.mark.release
@on_virtual_time
async def test_minority_partition_has_no_leader_and_reports_why(tmp_path: Path) -> None:
    """The leader is in the minority, and must step down by itself (invariant 6)."""
    async with running(tmp_path, consensus=Consensus()) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        minority = {leader, next(name for name in cluster.configs if name != leader)}
        others = cluster.configs.keys() - minority
        cluster.network.partition(minority, others)
        await cluster.run(5)
        before = [len(cluster[name].lineage()) for name in minority]
        for _ in range(30):
            await cluster.run(1)
            assert not any(cluster[name]._core.is_leading for name in minority)
        assert [len(cluster[name].lineage()) for name in minority] == before
        for name in minority:
            status = cluster[name].status()
            [wait] = [wait for wait in status.waiting if wait.who == "node"]
            assert not status.ready
            assert wait.since_s >= 30
            assert re.search(r"waiting for a leader: 2 of 5 nodes up, 4 needed; .* down for \d+ s", wait.reason)
            assert all(other in wait.reason for other in others)
        assert cluster.find_logs("waiting for a leader: 2 of 5 nodes up, 4 needed", leader)
        assert cluster[leader].resign() == "there is no leader"
        cluster.network.heal()
        await cluster.run_rounds(2)


@on_virtual_time
async def test_cluster_resumes_after_two_of_three_nodes_restart(tmp_path: Path) -> None:
    """The remaining node waits for the others, which recover from their durable state."""
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        last, other = cluster.configs.keys() - {leader}
        cluster.kill(leader)
        cluster.kill(other)
        text = "waiting for a leader: 1 of 3 nodes up, 2 needed"
        await cluster.until(lambda: text in str(cluster[last].status().waiting))
        cluster.start()
        await cluster.run_rounds(2)
        assert not cluster.faults()


@on_virtual_time
async def test_resign_request_transfers_leadership(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, consensus=Consensus()) as cluster:
        await cluster.wait_for_round(1)
        former = await cluster.wait_for_leader()
        requester = next(name for name in cluster.configs if name != former)
        assert cluster[requester].resign() is None
        await cluster.until(lambda: cluster.leader not in {None, former})
        successor = await cluster.wait_for_leader()
        term = cluster[successor]._core.term
        await cluster.run_rounds(5)
        assert (cluster.leader, cluster[successor]._core.term) == (successor, term), "leadership changed again"


@on_virtual_time
async def test_leadership_rotates_through_all_nodes_with_short_period(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, consensus=Consensus(period_s=5.0)) as cluster:
        await cluster.until(lambda: cluster.leader and all(cluster[cluster.leader].status().turns.values()))
        assert max(cluster[await cluster.wait_for_leader()].status().turns.values()) <= 2, "the rotation is uneven"
        await cluster.run_rounds(1)


@on_virtual_time
async def test_leader_transfers_leadership_on_shutdown(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=LONG_DEADLINE, consensus=Consensus()) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        began = cluster.loop.time()
        await cluster.stop(leader)
        assert cluster.loop.time() - began < 5
        assert cluster.find_logs("transferring leadership", leader)
        assert cluster.leader is not None, "no successor was elected before the exit"
        await cluster.run_rounds(1)


@pytest.mark.parametrize("nodes", [1, 3])
@on_virtual_time
async def test_rounds_do_not_wait_for_node_that_never_started(tmp_path: Path, nodes: int) -> None:
    """A single node elects itself. In a cluster of three, the third node participates once it starts."""
    async with running(tmp_path, nodes=nodes, rounds=LONG_DEADLINE, start=False) as cluster:
        began = [name for name in cluster.configs if name != "node1"]
        cluster.start(*began)
        await cluster.wait_for_round(3)
        assert {model.updates for model in cluster.lineage[1:]} == {len(began)}
        if nodes > 1:
            assert cluster[await cluster.wait_for_leader()].status().peers["node1"] == "down"
            cluster.start("node1")
            await cluster.until(lambda: cluster.lineage[-1].updates == 3)


@on_virtual_time
async def test_aggregator_is_idle_on_followers(tmp_path: Path) -> None:
    """Paper: the aggregator is inactive (sleeping) on followers."""
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        workers = {name: node._services.aggregator_thread for name, node in cluster.up.items()}
        with contextlib.ExitStack() as stack:
            watched = {
                name: stack.enter_context(patch.object(worker, "submit", wraps=worker.submit))
                for name, worker in workers.items()
            }
            await cluster.run_rounds(5)
        assert [name for name, submit in watched.items() if submit.called] == [leader]
        active = [name for name, node in cluster.up.items() if node.status().aggregator == "active"]
        assert active == [leader]


@on_virtual_time
async def test_returning_node_fetches_last_model_proposed_by_crashed_leader(tmp_path: Path) -> None:
    """It signs only for models that it stores, and the new leader needs its signature to start the term."""
    async with running(tmp_path, nodes=4, start=False) as cluster:
        first, others, away = "node0", ("node1", "node2"), "node3"
        cluster.start(first, *others)
        await cluster.wait_for_round(1)
        while (leader := await cluster.wait_for_leader()) != first:
            cluster[leader].resign()
            await cluster.run(3)
        rafts = [cluster[name]._services.consensus._raft for name in others]  # type: ignore[attr-defined]
        validators = [raft._validate for raft in rafts]
        for raft in rafts:  # they append the leader's proposal, but do not sign it yet
            raft._validate = deferring_validator(lambda entry: entry.kind == "data")
        await cluster.until(lambda: all(raft.log.entries(raft.log.commit + 1, raft.log.last_index) for raft in rafts))
        cluster.kill(first)
        for raft, validate in zip(rafts, validators, strict=True):
            raft._validate = validate
        cluster.start(away)
        await cluster.run_rounds(2)


@pytest.mark.release
@on_virtual_time
async def test_followers_settle_after_slow_round_while_one_node_is_down(tmp_path: Path) -> None:
    """They stop honouring the leader's lease, and can't elect another leader without its vote."""
    rounds, privacy = Rounds(interval_s=0.0, deadline_s=5.0), Privacy(exchange="sum")
    async with running(
        tmp_path, nodes=4, rounds=rounds, privacy=privacy, training_s=lambda *_: 2.0, consensus=Consensus()
    ) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        cluster.kill(next(name for name in cluster.configs if name != leader))
        await cluster.run_rounds(1)
        membership = cluster[leader]._core.membership
        membership.is_due = lambda _: False
        await cluster.until(lambda: bool(cluster.find_logs("no round has completed under")), within_s=30)
        del membership.is_due
        await cluster.run(10)
        lines, models = len(cluster.find_logs("leads term")), len(cluster.lineage)
        await cluster.run(20)
        assert len(cluster.find_logs("leads term")) - lines < 5
        assert len(cluster.lineage) > models
