"""Outbound-only sites participate and lead; connections survive firewall idle timeouts and resets."""

from pathlib import Path

import pytest

from appliance.common.ids import NodeName
from appliance.protocol.settings import Consensus, Rounds
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time

SPACED = Rounds(interval_s=5.0, deadline_s=60.0)


def routes(cluster: Cluster, name: NodeName) -> dict[NodeName, str]:
    """Return a node's routes to its peers."""
    return cluster[name].status().network.ways


def term(cluster: Cluster) -> int:
    return max(node.status().term for node in cluster.up.values())


@on_virtual_time
async def test_outbound_only_site_participates_and_leads(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.network.outbound_only = frozenset({"node2"})
        cluster.start()
        await cluster.wait_for_round(2)
        await cluster.until(lambda: routes(cluster, "node0") == {"node1": "direct", "node2": "it dials us"})
        assert routes(cluster, "node2") == {"node0": "direct", "node1": "direct"}
        while await cluster.wait_for_leader() != "node2":
            leader, before = await cluster.wait_for_leader(), term(cluster)
            cluster[leader].resign()
            await cluster.until(lambda before=before: cluster.leader and term(cluster) > before)  # type: ignore[misc]
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 3


@pytest.mark.release
@on_virtual_time
async def test_outbound_only_sites_switch_relay_when_it_crashes_mid_round(tmp_path: Path) -> None:
    """The invariant checks ensure that no site trains twice."""
    async with running(tmp_path, start=False) as cluster:
        cluster.network.outbound_only = outbound_only = frozenset({"node2", "node3", "node4"})
        cluster.start()
        await cluster.until(lambda: len(cluster.up) == 5 and "through" in routes(cluster, "node2").get("node3", ""))
        await cluster.until(lambda: cluster.lineage and cluster.lineage[-1].updates == 5)
        for relay in ("node0", "node1"):
            await cluster.until(lambda: any(node._core.participant.round_announcement for node in cluster.up.values()))
            cluster.kill(relay)
            other = "node1" if relay == "node0" else "node0"
            await cluster.run_rounds(2)
            assert cluster.lineage[-1].updates == 4
            for name in outbound_only:
                assert {routes(cluster, name)[peer] for peer in outbound_only - {name}} == {f"through {other}"}
            cluster.start(relay)
            await cluster.until(lambda: cluster.lineage[-1].updates == 5)


@pytest.mark.release
@on_virtual_time
async def test_node_reports_timeouts_if_all_sites_are_outbound_only(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.network.outbound_only = frozenset(cluster.configs)
        cluster.start()
        await cluster.run(20)
        assert cluster.leader is None
        assert set(routes(cluster, "node0").values()) == {"connection timed out"}
        cluster.network.outbound_only = frozenset({"node1", "node2"})
        await cluster.until(lambda: cluster.lineage and cluster.lineage[-1].updates == 3)


@pytest.mark.release
@pytest.mark.parametrize("nodes", [3, 5, 7])
@on_virtual_time
async def test_crashed_leader_is_replaced_immediately_in_one_election(tmp_path: Path, nodes: int) -> None:
    async with running(tmp_path, nodes=nodes, rounds=SPACED, consensus=Consensus()) as cluster:
        await cluster.wait_for_round(1)
        for _ in range(5):
            await cluster.until(lambda: len(cluster.up) == nodes)
            await cluster.run(3)
            dead, before, at = await cluster.wait_for_leader(), term(cluster), cluster.loop.time()
            cluster.kill(dead)
            await cluster.until(lambda dead=dead: cluster.leader not in {None, dead}, within_s=1)  # type: ignore[misc]
            assert cluster.loop.time() - at <= 0.3
            assert term(cluster) == before + 1
            cluster.start(dead)


@pytest.mark.release
@on_virtual_time
async def test_reset_of_all_connections_causes_no_election(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=SPACED, consensus=Consensus()) as cluster:
        await cluster.wait_for_round(1)
        before = term(cluster)
        for _ in range(5):
            await cluster.run(6)
            cluster.network.reset_connections()
        await cluster.run_rounds(2)
        assert term(cluster) == before
        assert cluster.lineage[-1].updates == 5


@pytest.mark.release
@on_virtual_time
async def test_connections_never_hit_firewall_idle_timeout(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=SPACED, consensus=Consensus()) as cluster:
        cluster.network.idle_timeout_s = 3.0
        await cluster.wait_for_round(1)
        before = term(cluster)
        await cluster.run(20)
        assert not cluster.network.timed_out
        assert term(cluster) == before
