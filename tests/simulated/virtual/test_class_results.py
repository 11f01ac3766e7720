"""The lineage has results by class with both exchanges."""

import pytest
from msgspec.structs import replace

from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, toy_study
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished
from tests.simulated.virtual.study_rounds_helpers import ONE_ROUND


@pytest.mark.ci_cases("sum")
@pytest.mark.parametrize("exchange", ["sealed", "sum"])
@on_virtual_time
async def test_results_by_class_are_committed(tmp_path, exchange):
    task = replace(TOY, options={"classes": 2})
    async with running(tmp_path, nodes=4, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", toy_study("s", 1, task=task, exchange=exchange))
        await wait_until_finished(cluster, "s")
        metrics = lineage(cluster, "s")[-1].judged
        assert not cluster.faults()
    assert metrics.roc
    assert sum(metrics.by_class.samples) == metrics.samples
    assert sum(metrics.by_class.correct) == pytest.approx(metrics.accuracy * metrics.samples)
    assert metrics.sensitivity == metrics.by_class.correct[1] / metrics.by_class.samples[1]
