"""Nodes fetch the members' descriptions on demand, and say why one is unknown."""

import asyncio
from unittest.mock import Mock

import pytest

from appliance.common.errors import OperatorError
from appliance.consent.publications import Published
from appliance.protocol.data_descriptions import DataDescription, DescribedColumn
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member

pytestmark = pytest.mark.slow
COLUMN = DescribedColumn(name="age", type="number")
DATASETS = {"visits": DataDescription(published="2026-01-31", rows=120, columns=(COLUMN,))}


def handler(cluster, name):
    return cluster[name]._dispatcher.handlers.descriptions


def publish(cluster, name, datasets):
    read = Mock(return_value=Published(datasets=datasets, withheld={"old": "a reason"}))
    handler(cluster, name).read_published = read
    return read


async def collect(cluster, name="node0"):
    return {site.site: site for site in await cluster[name].datasets()}


@on_virtual_time
async def test_descriptions_are_sent_only_on_demand_and_never_kept(tmp_path):
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_leader()
        read = publish(cluster, "node1", DATASETS)
        await cluster.run(5)
        assert read.call_count == 0

        sites, *_ = await asyncio.gather(*(collect(cluster) for _ in range(20)))
        assert read.call_count <= 2
        assert sites["node1"].datasets == DATASETS
        assert not sites["node1"].withheld
        assert (sites["node2"].state, sites["node2"].datasets) == ("known", {})

        publish(cluster, "node1", {})
        assert not (await collect(cluster))["node1"].datasets


@pytest.mark.release
@on_virtual_time
async def test_failing_silent_and_removed_members_are_told_apart(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(0)
        publish(cluster, "node1", {}).side_effect = OperatorError("unreadable")
        handler(cluster, "node2").on_message = Mock()
        sites = await collect(cluster)
        assert [site.state for site in sites.values()] == ["known", "invalid", "unreachable", "known"]

        publish(cluster, "node0", DATASETS)
        await remove_member(cluster, "node3")
        await cluster.until(lambda: "node3" not in cluster["node0"].members().voters)
        assert "node3" not in await collect(cluster)
        assert not (await collect(cluster, "node3"))["node0"].datasets
