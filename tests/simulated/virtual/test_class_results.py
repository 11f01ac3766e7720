"""The lineage has results by class with both exchanges, from protocol 2 on."""

import pytest
from msgspec.structs import replace

from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, toy_study
from tests.simulated.virtual.test_studies import lineage, wait_until_finished
from tests.simulated.virtual.test_study_rounds import ONE_ROUND


@pytest.mark.ci_cases("1-sum")
@pytest.mark.parametrize("exchange", ["sealed", "sum"])
@pytest.mark.parametrize("protocol", [1, 2])
@on_virtual_time
async def test_results_by_class_are_committed_from_protocol_2(tmp_path, exchange, protocol):
    task = replace(TOY, options={"classes": 2})
    async with running(tmp_path, nodes=4, protocol=protocol, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", toy_study("s", 1, task=task, exchange=exchange))
        await wait_until_finished(cluster, "s")
        metrics = lineage(cluster, "s")[-1].judged
        assert not cluster.faults()
    assert bool(metrics.by_class) == bool(metrics.roc) == (protocol == 2)
    if protocol == 2:
        assert sum(metrics.by_class.samples) == metrics.samples
        assert sum(metrics.by_class.correct) == pytest.approx(metrics.accuracy * metrics.samples)
        assert metrics.sensitivity == metrics.by_class.correct[1] / metrics.by_class.samples[1]
