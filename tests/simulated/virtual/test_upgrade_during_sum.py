"""No site drops out of a statistics round during which the cluster upgrades from protocol 3."""

import asyncio

import pytest

from appliance.cluster.raft.core import COMMIT
from appliance.protocol.model_metadata import STATISTICS_ROUND
from appliance.protocol.operator_requests import Finalize
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request
from tests.simulated.virtual.tables import table_plan
from tests.simulated.virtual.test_link_load import PLAN, SITES
from tests.simulated.virtual.test_shard_owners import followers, intercept

LATE_S = 2.0


def delay_upgrade(cluster, name):
    """Make a node apply the upgrade ``LATE_S`` after the leader."""
    raft = cluster[name]._services.consensus._raft
    leader = cluster[cluster.leader]._core
    on_qc = raft._on_qc
    upgraded_at = []

    def lose_commits(sender, qc, now):
        if qc.vote.kind == COMMIT and leader.studies.protocol > 3:
            upgraded_at.append(now)
            if now < upgraded_at[0] + LATE_S:
                return
        on_qc(sender, qc, now)

    raft._on_qc = lose_commits


@pytest.mark.parametrize("choose", [min, max])
@on_virtual_time
async def test_follower_that_applies_the_upgrade_late_stays_in_the_statistics(tmp_path, choose):
    async with running(tmp_path, start=False, protocol=3, **PLAN, **table_plan(tmp_path, 600, rows=30)) as cluster:
        upgraded = asyncio.Event()

        async def hold_until_upgrade(peer, request, blob):
            if request.kind == "masked":
                await upgraded.wait()
            return blob

        cluster.start()
        cluster.network.delay_s = (0.01, 0.011)
        await cluster.until(lambda: len(cluster.up) == SITES)
        for name in cluster.up:
            intercept(cluster, name, hold_until_upgrade)
        await cluster.until(lambda: cluster.leader and cluster[cluster.leader]._core.aggregator.cohort)

        core = cluster[cluster.leader]._core
        assert core.aggregator.plan.kind == STATISTICS_ROUND
        delay_upgrade(cluster, choose(followers(cluster)))
        await submit_request(cluster, cluster.leader, Finalize())
        upgraded.set()
        await cluster.until(lambda: core.studies.masked_sum)
        assert len(core.studies.masked_sum.members) == SITES
