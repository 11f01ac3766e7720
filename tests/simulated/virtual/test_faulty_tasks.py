"""A faulty task causes at worst a clear error at its own site."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Rounds, TaskSettings
from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study


def faulty_task(fault: str, **options: Any) -> TaskSettings:
    """Return the toy task with an injected fault."""
    return msgspec.structs.replace(TOY, options={"odd": fault, **options})


@pytest.mark.release
@on_virtual_time
async def test_negative_loss_is_accepted(tmp_path: Path) -> None:
    async with running(tmp_path, task=faulty_task("negative-loss")) as cluster:
        await cluster.wait_for_round(2)
        assert cluster.lineage[2].judged is not None
        assert cluster.lineage[2].judged.loss < -90
        assert not cluster.faults()
        for name in cluster.configs:
            cluster.kill(name)
        cluster.start()
        await cluster.run_rounds(1)


@pytest.mark.release
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("many-right", "the task reports 10"),
        ("raises", "ZeroDivisionError: a bug in the task"),
        ("other-shapes", "the study toy uses the task toy 1"),
    ],
)
@on_virtual_time
async def test_faulty_task_at_one_site_does_not_affect_other_sites(tmp_path: Path, fault: str, message: str) -> None:
    async with running(tmp_path, task=faulty_task(fault, at=[2])) as cluster:
        await cluster.wait_for_round(4)
        await cluster.until(lambda: cluster.faults().keys() == {"node2"})
        assert message in cluster.faults()["node2"][0]
        cluster.kill("node2")
        cluster.start("node2")
        await cluster.run_rounds(1)


@pytest.mark.release
@pytest.mark.parametrize("fault", ["many-right", "raises"])
@on_virtual_time
async def test_task_failing_at_all_sites_blocks_no_study_and_causes_no_election(tmp_path: Path, fault: str) -> None:
    async with running(
        tmp_path, nodes=3, task=faulty_task(fault), rounds=Rounds(interval_s=0.0, deadline_s=30.0)
    ) as cluster:
        await cluster.wait_for_round(0)
        await cluster.run(150)  # five deadlines
        leader = await cluster.wait_for_leader()
        assert cluster[leader].status().term == 1
        assert cluster.faults().keys() == cluster.configs.keys()
        await start(cluster, "node1", toy_study("next", last=None))
        await cluster.run_rounds(3)
        assert {model.study for model in cluster.lineage[1:]} == {"next"}
        assert cluster[leader].status().term == 1


@on_virtual_time
async def test_task_faults_are_cleared_when_study_is_stopped(tmp_path: Path) -> None:
    async with running(tmp_path, task=faulty_task("raises")) as cluster:
        await cluster.until(lambda: cluster.faults().keys() == cluster.configs.keys())
        await submit_request(cluster, "node1", SetStudyState("toy", "stop"))
        await cluster.until(lambda: not cluster.faults())


@pytest.mark.release
@on_virtual_time
async def test_failure_is_not_reported_after_its_study_is_stopped(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, task=faulty_task("raises", at=[2]), rounds=Rounds(quorum=3)) as cluster:
        await cluster.wait_for_round(0)
        await cluster.until(lambda: cluster["node0"].status().nodes["node2"].state == "missing")
        await cluster.run(20)
        await submit_request(cluster, "node0", SetStudyState("toy", "stop"))
        await cluster.until(lambda: cluster["node0"].status().studies[0].state == "finished")
        assert {each.state for each in cluster["node0"].status().nodes.values()} == {"waiting"}
