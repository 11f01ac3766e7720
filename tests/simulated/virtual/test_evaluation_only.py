"""Evaluation-only studies: all sites evaluate a finished model on their data, without training."""

import re
from pathlib import Path
from typing import Literal

import msgspec
import pytest

from appliance.common.ids import NodeName
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import require_approval, set_approval, start, toy_study
from tests.simulated.virtual.studies_helpers import SHORT, lineage, wait_until_finished

Exchange = Literal["sealed", "sum"]
DEADLINE_S = 60.0
both_exchanges = pytest.mark.parametrize("exchange", ["sealed", "sum"])


def evaluation_study(exchange: Exchange) -> Study:
    """Return a study that evaluates the best model of ``toy``."""
    study = toy_study("judged", initial="study:toy", exchange=exchange)
    return msgspec.structs.replace(study, rounds=Rounds(last=0, interval_s=0.0, deadline_s=DEADLINE_S))


def assert_evaluated(cluster: Cluster, absent: dict[NodeName, str], reason_suffix: str = "") -> None:
    """Assert that every node has the metrics from all but the ``absent`` sites, and that the model is unchanged."""
    first, tally = lineage(cluster, "judged")
    best = next(iter(cluster.up.values()))._core.studies.by_name["toy"].lineage.best
    assert best is not None
    assert first.digest == tally.digest == best[0].digest
    assert tally.is_tally
    assert (tally.updates, tally.absent) == (len(cluster.configs) - len(absent), absent)
    for node in cluster.up.values():
        state, status = node._core.studies.by_name["judged"], node.status()
        assert (state.state, state.state_reason) == ("finished", f"it has judged its model{reason_suffix}")
        assert status.judged is not None
        assert status.judged.metrics == tally.judged == node.lineage(1, "judged")[0].metrics
        here = status.here
        assert (here is None) is (node._core.node in absent)
    assert not cluster.faults()


@both_exchanges
@on_virtual_time
async def test_all_sites_evaluate_finished_model(tmp_path: Path, exchange: Exchange) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node1", evaluation_study(exchange))
        started_at = cluster.loop.time()
        await wait_until_finished(cluster, "judged")
        assert cluster.loop.time() - started_at < 15
        assert_evaluated(cluster, {})


@pytest.mark.ci_cases("sum")
@both_exchanges
@on_virtual_time
async def test_evaluation_waits_for_crashed_leader_to_return(tmp_path: Path, exchange: Exchange) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await wait_until_finished(cluster, "toy")
        for node in cluster.up.values():
            node._services.trainer.load_s = 2.0  # node1 has the study loaded, and finishes first
        await start(cluster, "node1", evaluation_study(exchange))
        await cluster.until(lambda: all(node._core.studies.latest == "judged" for node in cluster.up.values()))
        await cluster.run(0.5)
        leader = await cluster.wait_for_leader()
        cluster.kill(leader)
        await cluster.run(DEADLINE_S / 3)
        assert len(lineage(cluster, "judged")) == 1, "the only round closed without the crashed site"
        cluster.start(leader)
        await wait_until_finished(cluster, "judged")
        assert_evaluated(cluster, {})


@pytest.mark.release
@both_exchanges
@on_virtual_time
async def test_site_that_stays_down_is_reported_absent_after_deadline(tmp_path: Path, exchange: Exchange) -> None:
    async with running(tmp_path, nodes=4, rounds=SHORT) as cluster:
        await wait_until_finished(cluster, "toy")
        cluster.kill("node3")
        await start(cluster, "node1", evaluation_study(exchange))
        started_at = cluster.loop.time()
        await cluster.run(DEADLINE_S / 2)
        waits = [
            wait.reason
            for wait in cluster[await cluster.wait_for_leader()].status().waiting
            if wait.who == "aggregator"
        ]
        assert re.search(r"3 of 4 .*evaluated.*not yet node3", waits[0])
        await wait_until_finished(cluster, "judged")
        assert cluster.loop.time() - started_at < DEADLINE_S + 15
        assert_evaluated(cluster, {"node3": "down"}, " at 3 of 4 sites, not at node3 (down)")


@pytest.mark.release
@on_virtual_time
async def test_evaluation_waits_for_undecided_site_but_not_for_refusing_site(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=SHORT, start=False) as cluster:
        require_approval(cluster, "node3", "node4")
        cluster.start()
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node1", evaluation_study("sealed"))
        started_at = cluster.loop.time()
        await cluster.run(DEADLINE_S / 3)
        assert len(lineage(cluster, "judged")) == 1
        await set_approval(cluster, "node3", "judged", approves=False)
        await set_approval(cluster, "node4", "judged", approves=True)
        await wait_until_finished(cluster, "judged")
        assert cluster.loop.time() - started_at < DEADLINE_S / 2
        assert_evaluated(cluster, {"node3": "approval"}, " at 4 of 5 sites, not at node3 (it has refused the study)")
