"""A node whose disk hangs counts as down, says why, and takes part again afterwards."""

import math

import pytest

from appliance.protocol.settings import Privacy, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.watchdog_helpers import WATCHDOG_S, systemd  # noqa: F401 - a fixture

LONG_ROUNDS = Rounds(interval_s=4.0, deadline_s=600.0, grace_s=0.0)


@pytest.mark.parametrize(("role", "exchange"), [("leader", "sealed"), ("follower", "sum")])
@on_virtual_time
async def test_rounds_continue_without_the_node_until_its_write_returns(tmp_path, role, exchange):
    async with running(tmp_path, nodes=4, rounds=LONG_ROUNDS, privacy=Privacy(exchange, trusted_sites=True)) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        hung = leader if role == "leader" else min(cluster.up.keys() - {leader})
        other = cluster[min(cluster.up.keys() - {hung})]
        cluster.hung_until[hung] = math.inf

        await cluster.run(20.0)
        status = cluster[hung].status()
        assert (status.ready, status.aggregator) == (False, "inactive")
        assert [problem.kind for problem in status.problems][:1] == ["fault-disk"]
        assert other.status().peers[hung] == "down"
        assert other.status().leader not in (hung, None)

        version = other.status().model.version
        await cluster.until(lambda: other.status().model.version >= version + 2, within_s=20.0)

        cluster.hung_until.clear()
        await cluster.until(lambda: cluster.lineage[-1].updates == 4, within_s=30.0)
        assert not cluster.faults()


@on_virtual_time
async def test_slow_write_causes_no_election(tmp_path):
    async with running(tmp_path, nodes=4, rounds=LONG_ROUNDS) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        term = cluster[leader].status().term
        cluster.hung_until[leader] = cluster.loop.time() + 9.0

        await cluster.run(20.0)
        assert cluster[leader].status().term == term
        assert not cluster.find_logs("small write")


@on_virtual_time
async def test_watchdog_does_not_restart_a_node_for_its_disk(tmp_path, systemd):  # noqa: F811 - the fixture
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.wait_for_round(1)
        cluster.hung_until["node0"] = math.inf
        end = cluster.loop.time() + 6 * WATCHDOG_S
        await cluster.until(lambda: systemd.poll() and cluster.loop.time() > end, 7 * WATCHDOG_S)
        assert systemd.poll().count("WATCHDOG=1") >= 12

        cluster.hung_until.clear()
        await cluster.run_rounds(2)
