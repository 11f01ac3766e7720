"""Later changes of the members neither hide a reverted privacy ledger nor charge an intact one."""

import shutil

import pytest
from msgspec.structs import replace

from appliance.backup.ledgers import recorded_studies
from appliance.protocol.operator_requests import AddMember
from tests.simulated.virtual.cluster import SLOW_HEARTBEATS
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, start, submit_request
from tests.simulated.virtual.reverted_ledger_helpers import charged_sites, ledgers, private_study, revert
from tests.simulated.virtual.study_sites_helpers import idle_cluster, trained, until_finished


async def start_and_remove_site(cluster, **settings):
    await until_finished(cluster, "toy")
    study = private_study("a", **settings)
    await start(cluster, "node0", replace(study, rounds=replace(study.rounds, interval_s=8.0)))
    await cluster.until(lambda: reconciled_rounds(cluster, "node0") == 1)
    await remove_member(cluster, "node4")


async def readmit(cluster):
    if "node4" not in cluster.up:
        cluster.start("node4")
    member = cluster.configs["node4"].cluster.members["node4"]
    await submit_request(cluster, "node0", AddMember("node4", member.host, member.mesh_port, member.consensus_port))
    await cluster.until(lambda: "node4" in cluster["node0"].members().voters)


async def run_next_study(cluster):
    await start(cluster, "node0", private_study("b", last=1))
    await until_finished(cluster, "b", 300)


def reconciled_rounds(cluster, site):
    return recorded_studies(site, cluster[site].studies())[0].rounds


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sealed", "sum"])
@on_virtual_time
async def test_reverted_ledger_is_found_after_another_site_is_readmitted(tmp_path, exchange):
    async with idle_cluster(tmp_path, nodes=5, consensus=SLOW_HEARTBEATS) as cluster:
        await start_and_remove_site(cluster, last=4, exchange=exchange)
        snapshot = shutil.copytree(ledgers(cluster, "node1"), tmp_path / "snapshot")
        cluster.kill("node4")
        await until_finished(cluster, "a", 400)
        await readmit(cluster)

        revert(cluster, "node1", snapshot)
        await run_next_study(cluster)
        assert charged_sites(cluster) == ["node1"]
        assert reconciled_rounds(cluster, "node1") == 4
        assert reconciled_rounds(cluster, "node4") == 1


@pytest.mark.release
@on_virtual_time
async def test_readmitted_site_is_not_charged_for_the_rounds_without_it(tmp_path):
    async with idle_cluster(tmp_path, nodes=5, consensus=SLOW_HEARTBEATS) as cluster:
        await start_and_remove_site(cluster, last=8, exchange="sealed")
        await cluster.until(lambda: len(trained(cluster, "a")) == 4)
        await readmit(cluster)
        await remove_member(cluster, "node3")
        cluster.kill("node3")

        await until_finished(cluster, "a", 400)
        assert not charged_sites(cluster)
        assert trained(cluster, "a")[-1].updates == 4
