"""Leaders die, resign or lose their majority: no committed model is lost, and training goes on."""

import contextlib
import re
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from appliance.common.ids import NodeName
from appliance.common.settings import Consensus, Privacy, Rounds
from tests.unit.raft.harness import waiting_for
from tests.virtual.cluster import Cluster, running
from tests.virtual.loop import on_virtual_time

COLLECTING = re.compile(r"waiting for updates of round \d+: [1-4] of 5")
PATIENT = Rounds(interval_s=0, deadline_s=600)
"""Whatever waits for its deadline fails the test."""


@on_virtual_time
async def test_leaders_killed_at_any_moment(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.reaches(1)
        for _ in range(5):
            await cluster.run(cluster.random.uniform(0, 2))
            leader = await cluster.led()
            cluster.kill(leader)
            cluster.start(leader)
            await cluster.advances(1)


@on_virtual_time
async def test_a_leader_killed_while_it_collects(tmp_path: Path) -> None:
    """The same round is committed on the same base, and nobody trains for it twice (invariants 2 and 5)."""

    def training_s(random: Random, name: NodeName) -> float:
        return 5.0 if name == "node4" else random.uniform(0.2, 0.5)

    def collects(cluster: Cluster, leader: NodeName) -> bool:
        return any(COLLECTING.match(wait.reason) for wait in cluster[leader].status().waiting)

    async with running(tmp_path, training_s=training_s, rounds=PATIENT) as cluster:
        await cluster.reaches(1)
        leader = await cluster.led()
        await cluster.until(lambda: collects(cluster, leader))
        status = cluster[leader].status()
        assert status.model is not None
        cluster.kill(leader)
        await cluster.reaches(status.round)
        model = cluster.lineage[status.round]
        assert model.base == status.model.digest
        assert model.term > status.term
        for name in cluster.lives:
            trainings = [line.text for line in cluster.said("training for round", name)]
            assert trainings.count(f"training for round {status.round}") == 1
        cluster.start(leader)
        await cluster.advances(2)
        assert cluster.lineage[-1].updates == 5


@on_virtual_time
async def test_a_minority_waits_and_says_so(tmp_path: Path) -> None:
    """Invariant 6; and nobody waits in silence. The leader is in the minority, and must notice by itself."""
    async with running(tmp_path) as cluster:
        await cluster.reaches(2)
        leader = await cluster.led()
        rest = {leader, next(name for name in cluster.configs if name != leader)}
        gone = cluster.configs.keys() - rest
        cluster.network.part(rest, gone)
        await cluster.run(5)
        before = [len(cluster[name].lineage()) for name in rest]
        for _ in range(30):
            await cluster.run(1)
            assert not any(cluster[name]._core.is_leading for name in rest)
        assert [len(cluster[name].lineage()) for name in rest] == before
        for name in rest:
            status = cluster[name].status()
            [wait] = [wait for wait in status.waiting if wait.who == "node"]
            assert not status.ready
            assert wait.since_s >= 30
            assert re.search(r"waiting for a leader: 2 of 5 nodes up, 4 needed; .* down for \d+ s", wait.reason)
            assert all(other in wait.reason for other in gone)
        assert cluster.said("waiting for a leader: 2 of 5 nodes up, 4 needed", leader)
        assert cluster[leader].resign() == "there is no leader now"
        cluster.network.heal()
        await cluster.advances(2)


@on_virtual_time
async def test_two_of_three_killed_and_back(tmp_path: Path) -> None:
    """The last node waits for the others, which come back with what they had made durable."""
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(2)
        leader = await cluster.led()
        last, other = cluster.configs.keys() - {leader}
        cluster.kill(leader)
        cluster.kill(other)
        text = "waiting for a leader: 1 of 3 nodes up, 2 needed"
        await cluster.until(lambda: text in str(cluster[last].status().waiting))
        cluster.start()
        await cluster.advances(2)
        assert not cluster.faults()


@on_virtual_time
async def test_a_resignation_on_request_moves_leadership(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(1)
        former = await cluster.led()
        asked = next(name for name in cluster.configs if name != former)
        assert cluster[asked].resign() is None
        await cluster.until(lambda: cluster.leader not in {None, former})
        successor = await cluster.led()
        term = cluster[successor]._core.term
        await cluster.advances(5)
        assert (cluster.leader, cluster[successor]._core.term) == (successor, term), "the former one wins again"


@on_virtual_time
async def test_short_periods_let_every_node_lead(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, consensus=Consensus(period_s=5.0)) as cluster:
        await cluster.until(lambda: cluster.leader and all(cluster[cluster.leader].status().turns.values()))
        assert max(cluster[await cluster.led()].status().turns.values()) <= 2, "nobody leads much more than the others"
        await cluster.advances(1)


@on_virtual_time
async def test_a_stopped_leader_hands_over_before_it_ends(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=PATIENT) as cluster:
        await cluster.reaches(1)
        leader = await cluster.led()
        began = cluster.loop.time()
        await cluster.stop(leader)
        assert cluster.loop.time() - began < 5
        assert cluster.said("handing over leadership", leader)
        assert cluster.leader is not None, "another one leads already"
        await cluster.advances(1)


@pytest.mark.parametrize("nodes", [1, 3])
@on_virtual_time
async def test_live_nodes_do_not_wait_for_a_deadline(tmp_path: Path, nodes: int) -> None:
    """A cluster of one elects itself; of three, one never came, and takes part once it does."""
    async with running(tmp_path, nodes=nodes, rounds=PATIENT, start=False) as cluster:
        began = [name for name in cluster.configs if name != "node1"]
        cluster.start(*began)
        await cluster.reaches(3)
        assert {model.updates for model in cluster.lineage[1:]} == {len(began)}
        if nodes > 1:
            assert cluster[await cluster.led()].status().peers["node1"] == "down"
            cluster.start("node1")
            await cluster.until(lambda: cluster.lineage[-1].updates == 3)


@on_virtual_time
async def test_the_aggregator_sleeps_where_nobody_leads(tmp_path: Path) -> None:
    """Paper: the aggregator is inactive (sleeping) on followers."""
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(1)
        leader = await cluster.led()
        workers = {name: node._services.aggregator_thread for name, node in cluster.up.items()}
        with contextlib.ExitStack() as stack:
            watched = {
                name: stack.enter_context(patch.object(worker, "submit", wraps=worker.submit))
                for name, worker in workers.items()
            }
            await cluster.advances(5)
        assert [name for name, submit in watched.items() if submit.called] == [leader]
        active = [name for name, node in cluster.up.items() if node.status().aggregator == "active"]
        assert active == [leader]


@on_virtual_time
async def test_a_node_that_was_down_gets_the_model_that_a_dead_leader_proposed_last(tmp_path: Path) -> None:
    """It signs for no model that it lacks. Without its signature, the new leader can't begin its term."""
    async with running(tmp_path, nodes=4, start=False) as cluster:
        first, others, away = "node0", ("node1", "node2"), "node3"
        cluster.start(first, *others)
        await cluster.reaches(1)
        while (leader := await cluster.led()) != first:
            cluster[leader].resign()
            await cluster.run(3)
        rafts = [cluster[name]._services.consensus._raft for name in others]  # type: ignore[attr-defined]
        ready = [raft._validate for raft in rafts]
        for raft in rafts:  # they hold what the leader proposes, and have yet to sign for it
            raft._validate = waiting_for(lambda entry: entry.kind == "data")
        await cluster.until(lambda: all(raft.log.entries(raft.log.commit + 1, raft.log.last_index) for raft in rafts))
        cluster.kill(first)
        for raft, validate in zip(rafts, ready, strict=True):
            raft._validate = validate
        cluster.start(away)
        await cluster.advances(2)


@on_virtual_time
async def test_followers_settle_after_one_slow_round_while_a_node_is_down(tmp_path: Path) -> None:
    """They stop honouring the leader's lease, and can't elect another leader without its vote."""
    seconds = [0.5]
    rounds, privacy = Rounds(interval_s=0.0, deadline_s=5.0), Privacy(exchange="sum")
    async with running(tmp_path, nodes=4, rounds=rounds, privacy=privacy, training_s=lambda *_: seconds[0]) as cluster:
        await cluster.reaches(2)
        leader = await cluster.led()
        cluster.kill(next(name for name in cluster.configs if name != leader))
        await cluster.advances(1)
        seconds[0] = 14.0
        await cluster.until(lambda: bool(cluster.said("no round has ended under")), within_s=30)
        seconds[0] = 0.5
        await cluster.run(10)
        lines, models = len(cluster.said("leads term")), len(cluster.lineage)
        await cluster.run(20)
        assert len(cluster.said("leads term")) - lines < 5
        assert len(cluster.lineage) > models
