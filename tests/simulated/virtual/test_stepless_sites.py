"""A site whose training takes no step is absent, trains again if the round needs it, and then pauses the study."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from appliance.common.errors import NoStepError
from appliance.common.ids import NodeName
from appliance.federation.rounds.stepless_rounds import MAX_ATTEMPTS
from appliance.protocol.operator_requests import SetStudyState
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request

pytestmark = pytest.mark.slow


def _take_no_step(cluster: Cluster, site: NodeName, times: int = 1000) -> Counter:
    """Return the site's failed attempts by the study's round."""
    attempts = Counter()

    def fail(order, result):
        if order.kind != "train" or attempts.total() >= times:
            return result
        attempts[order.study_round] += 1
        raise NoStepError("training took no step")

    cluster[site]._services.trainer.change_result = fail
    return attempts


def _study(cluster: Cluster):
    return cluster["node0"].status().studies[0]


@on_virtual_time
async def test_rounds_close_without_a_site_that_tries_once_in_each(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        attempts = _take_no_step(cluster, "node3")
        await cluster.until(lambda: len(attempts) > 3, within_s=120)

        assert set(attempts.values()) == {1}
        assert sorted(attempts) == list(range(min(attempts), max(attempts) + 1))
        assert (cluster.lineage[-1].updates, cluster.lineage[-1].absent) == (3, {"node3": "no-step"})
        assert "fault-training" in {problem.kind for problem in cluster["node3"].status().problems}


@on_virtual_time
async def test_needed_sites_train_again_and_then_pause_the_study_until_it_is_resumed(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        attempts = [_take_no_step(cluster, site) for site in ("node2", "node3")]

        for pauses in (1, 2):
            await cluster.until(lambda: _study(cluster).state == "paused", within_s=120)
            await asyncio.sleep(30)
            assert [max(each.values()) for each in attempts] == [pauses * MAX_ATTEMPTS] * 2
            (problem,) = _study(cluster).problems
            assert problem.kind == "study-paused"
            assert "node2 and node3" in problem.what
            assert "fault-training" in {each.kind for each in cluster["node3"].status().problems}
            if pauses == 2:
                _take_no_step(cluster, "node2", times=MAX_ATTEMPTS - 1)
            await submit_request(cluster, "node0", SetStudyState(study=_study(cluster).name, to="resume"))
            await cluster.until(lambda: _study(cluster).state != "paused", within_s=30)

        await cluster.run_rounds(2)
        assert cluster.lineage[-1].absent == {"node3": "no-step"}
