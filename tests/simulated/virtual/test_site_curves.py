"""The console's curves by site have every round, although the replicated state keeps only a few."""

import msgspec
import pytest

from appliance.federation.studies import site_metrics
from appliance.node.api import site_curves
from appliance.node.api.curves import encode_curves
from appliance.protocol.operator_requests import RollBack, SetStudyState
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request
from tests.simulated.virtual.studies_helpers import wait_until_finished
from tests.simulated.virtual.study_rounds_helpers import ONE_ROUND
from tests.simulated.virtual.validation_sites_helpers import make_study


def sites_by_version(encoded):
    return {point["version"]: point["sites"] for point in msgspec.json.decode(encoded) if "sites" in point}


def in_lineage(node):
    return sites_by_version(encode_curves(node.lineage(study="s")))


async def plotted(node):
    return sites_by_version(encode_curves(node.lineage(study="s"), await node.site_curves("s")))


async def watch(cluster, shown, version):
    """Collect what the lineage shows, until it has the results of a version."""

    def has_version():
        shown.update(in_lineage(cluster["node0"]))
        return version in shown

    await cluster.until(has_version, within_s=600)


@pytest.mark.parametrize("compact_after", [1000, 8], ids=["log", "snapshots"])
@pytest.mark.ci_cases("snapshots")
@on_virtual_time
async def test_curves_have_all_that_the_lineage_has_shown_until_the_deletion(tmp_path, monkeypatch, compact_after):
    monkeypatch.setattr(site_metrics, "RETAINED_REPORTS", 1)
    shown = {}
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND, compact_after=compact_after) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", make_study("s", last=10))
        await watch(cluster, shown, 4)
        await submit_request(cluster, "node0", RollBack(3, "s"))
        await watch(cluster, shown, 7)
        await cluster.stop("node1")
        cluster.start("node1")
        await watch(cluster, shown, 10)
        await wait_until_finished(cluster, "s")
        shown.update(in_lineage(cluster["node0"]))
        assert any(entry.rolled_back_to == 3 for entry in cluster["node0"].lineage(study="s"))

        await cluster.stop("node2")
        cluster.start("node2")
        await cluster.run(20)
        for node in cluster.up.values():
            assert len(in_lineage(node)) < len(shown)
            assert await plotted(node) == shown

        assert len(list(tmp_path.rglob("site-curves/*"))) == 3
        await submit_request(cluster, "node0", SetStudyState("s", "delete"))
        await cluster.until(lambda: not list(tmp_path.rglob("site-curves/*")))
        assert not cluster.faults()


@on_virtual_time
async def test_long_study_keeps_evenly_spaced_rounds_despite_a_torn_line(tmp_path, monkeypatch):
    monkeypatch.setattr(site_curves, "MAX_FILE_BYTES", 4000)
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", make_study("s", last=20))
        await watch(cluster, {}, 4)
        files = list(tmp_path.rglob("site-curves/*"))
        for path in files:
            path.write_bytes(path.read_bytes() + b'\n{"version": 9, "dig')
        await wait_until_finished(cluster, "s")
        await cluster.run(1)

        versions = [recorded.version for recorded in await cluster["node0"].site_curves("s")]
        assert versions[0] <= 4
        assert versions[-1] == 21
        assert all(version % 2 == 0 for version in versions[:3])
        assert max(path.stat().st_size for path in files) <= 4000
