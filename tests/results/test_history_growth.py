"""A node with 100 finished studies calls hardly more functions than a node with one."""

import pytest

from tests.results.workloads import idle_cluster
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.operators import start, toy_study

SITES = 3
ROUNDS = 2
STUDIES = 100


async def _count_calls(folder, studies):
    """Return the leader's calls for each kind of work."""
    async with idle_cluster(folder, SITES, studies) as (cluster, meter):
        leader = cluster[cluster.leader]
        counts = {"idle second": await meter.measure(cluster, cluster.run(1))}

        await start(cluster, cluster.leader, toy_study("next", last=50, exchange="sum"))
        warm_round = leader._core.studies.next_round + 1
        await cluster.wait_for_round(warm_round)
        counts["round"] = await meter.measure(cluster, cluster.wait_for_round(warm_round + ROUNDS), ROUNDS)

        async def request_study():
            leader.studies_named("next", archived=True)
            leader.active_status("next")
            leader.lineage(study="next")

        request = cluster.loop.create_task(request_study(), context=cluster.processes[cluster.leader].context)
        counts["request"] = await meter.measure(cluster, request)
        return {work: count["leader_calls"] for work, count in counts.items()}


@pytest.fixture(scope="module")
def calls(tmp_path_factory):
    return [run_on_virtual_time(_count_calls(tmp_path_factory.mktemp("nodes"), count)) for count in (1, STUDIES)]


@pytest.mark.parametrize("work", ["idle second", "round", "request"])
def test_work_does_not_grow_with_finished_studies(calls, work):
    few, many = calls
    assert few[work] > 0
    assert many[work] <= 1.05 * few[work]
