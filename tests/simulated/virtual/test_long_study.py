"""Whole nodes with reduced limits: a thinned lineage survives restarts and transfers, and serves old models."""

import pytest

from appliance.cli.model.lineage_table import describe_gaps
from appliance.protocol.operator_requests import RollBack
from appliance.protocol.settings import Aggregation, Models, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.long_study_helpers import allow_gaps
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request
from tests.unit.federation.studies.thinning_helpers import reduce_limits


@pytest.mark.release
@on_virtual_time
async def test_old_daily_model_and_best_model_outlast_thinning(tmp_path, monkeypatch):
    reduce_limits(monkeypatch, 6, 4)
    allow_gaps(monkeypatch)
    monkeypatch.setattr("appliance.federation.studies.retention._HOUR_S", 4)
    monkeypatch.setattr("appliance.federation.studies.retention._DAY_S", 16)
    plan = {"rounds": Rounds(interval_s=1.0, deadline_s=30.0), "aggregation": Aggregation(most_drop=1.0)}
    async with running(tmp_path, nodes=4, compact_after=6, start=False, **plan) as cluster:
        cluster.configure(cluster.configs, models=Models(keep=2, hourly=2, daily=6))
        cluster.start()
        await cluster.wait_for_round(3)
        await cluster.stop("node3")
        await cluster.wait_for_round(30)
        await cluster.stop("node1")
        cluster.start("node1", "node3")
        await cluster.wait_for_round(36)

        entries = cluster["node0"].lineage()
        assert entries[0].version == 0
        assert describe_gaps(entries)
        best = cluster["node0"].status().best.version
        assert (await cluster["node0"].find_model(str(best)))[0] == cluster.lineage[best].digest
        leader = await cluster.wait_for_leader()
        old = next(each for each in cluster[leader].lineage() if each.here and each.version > 10)
        assert old.version < entries[-1].version - 10
        await submit_request(cluster, leader, RollBack(old.version))
        await cluster.until(lambda: any(model.rolled_back_to == old.version for model in cluster.lineage))
        await cluster.wait_for_round(len(cluster.lineage) + 6)
        await cluster.until(lambda: len({cluster[name]._core.snapshot() for name in cluster.configs}) == 1)
