"""Whatever a task returns, the worst outcome is a clear message at that site (invariant 9)."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from appliance.common.settings import TaskSettings
from appliance.protocol.requests import SetStudyState
from tests.virtual.cluster import TOY, running
from tests.virtual.loop import on_virtual_time
from tests.virtual.operators import ask, start, toy_study


def odd(how: str, **at: Any) -> TaskSettings:
    """Return a task that does something wrong."""
    return msgspec.structs.replace(TOY, options={"odd": how, **at})


@on_virtual_time
async def test_a_loss_below_0_is_a_loss(tmp_path: Path) -> None:
    async with running(tmp_path, task=odd("negative-loss")) as cluster:
        await cluster.reaches(2)
        assert cluster.lineage[2].judged is not None
        assert cluster.lineage[2].judged.loss < -90
        assert not cluster.faults()
        for name in cluster.configs:
            cluster.kill(name)
        cluster.start()
        await cluster.advances(1)


@pytest.mark.parametrize(
    ("how", "said"),
    [
        ("many-right", "the task counts 10"),
        ("raises", "ZeroDivisionError: a task's own fault"),
        ("other-shapes", "the study toy learns toy 1"),
    ],
)
@on_virtual_time
async def test_one_site_with_a_faulty_task_harms_nobody_else(tmp_path: Path, how: str, said: str) -> None:
    async with running(tmp_path, task=odd(how, at=[2])) as cluster:
        await cluster.reaches(4)
        await cluster.until(lambda: cluster.faults().keys() == {"node2"})
        assert said in cluster.faults()["node2"][0]
        cluster.kill("node2")
        cluster.start("node2")
        await cluster.advances(1)


@pytest.mark.parametrize("how", ["many-right", "raises"])
@on_virtual_time
async def test_a_task_that_fails_everywhere_lets_the_next_study_train_and_causes_no_election(
    tmp_path: Path, how: str
) -> None:
    async with running(tmp_path, nodes=3, task=odd(how)) as cluster:
        await cluster.reaches(0)
        await cluster.run(300)
        leader = await cluster.led()
        assert cluster[leader].status().term == 1
        assert cluster.faults().keys() == cluster.configs.keys()
        await start(cluster, "node1", toy_study("next", last=None))
        await cluster.advances(3)
        assert {model.study for model in cluster.lineage[1:]} == {"next"}
        assert cluster[leader].status().term == 1


@on_virtual_time
async def test_what_failed_in_a_study_is_no_fault_once_that_is_stopped(tmp_path: Path) -> None:
    async with running(tmp_path, task=odd("raises")) as cluster:
        await cluster.until(lambda: cluster.faults().keys() == cluster.configs.keys())
        await ask(cluster, "node1", SetStudyState("toy", "stop"))
        await cluster.until(lambda: not cluster.faults())
