"""A site without a trainer is reported on all nodes and does not block rounds. Its node can still lead."""

from pathlib import Path
from typing import NoReturn

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, toy_study
from tests.simulated.virtual.trainer import VirtualTrainer


def _trainer(cluster: Cluster, name: NodeName) -> VirtualTrainer:
    trainer = cluster[name]._services.trainer
    assert isinstance(trainer, VirtualTrainer)
    return trainer


def _fail(_: Study) -> NoReturn:
    raise OperatorError("this site has no data")


@pytest.mark.release
@on_virtual_time
async def test_leader_without_trainer_keeps_leading_and_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        term = cluster[leader].status().term
        _trainer(cluster, leader).gone = True
        await cluster.until(lambda: cluster.lineage[-1].absent == {leader: "trainer"})
        await cluster.run_rounds(3)
        assert (cluster.lineage[-1].leader, cluster.lineage[-1].term, cluster.lineage[-1].updates) == (leader, term, 2)
        for name in cluster.configs:
            assert cluster[name].status().sites[leader].reason == "its trainer does not run"
        assert cluster.faults() == {leader: ["trainer: no trainer is connected"]}
        _trainer(cluster, leader).gone = False
        await cluster.until(lambda: cluster.lineage[-1].updates == 3)
        assert not cluster.faults()


@on_virtual_time
async def test_initial_model_comes_from_site_with_working_trainer(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.start()
        await cluster.until(lambda: len(cluster.up) == 3)
        _trainer(cluster, "node0").gone = True
        _trainer(cluster, "node1")._make = _fail
        await cluster.wait_for_round(0, within_s=300)
        assert {info.by for info in cluster["node0"].studies()} == {"node2"}


@on_virtual_time
async def test_starting_study_waits_for_slow_trainer_but_not_for_ever(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=1, rounds=Rounds(last=1, interval_s=0.0)) as cluster:
        await cluster.until(lambda: cluster.lineage and cluster.lineage[-1].is_tally)
        trainer = _trainer(cluster, "node0")
        trainer.gone = True
        cluster.loop.call_later(30, setattr, trainer, "gone", False)
        await start(cluster, "node0", toy_study("slow", 1))
        trainer.gone = True
        with pytest.raises(OperatorError, match="trainer is not running"):
            await start(cluster, "node0", toy_study("missing", 1))
