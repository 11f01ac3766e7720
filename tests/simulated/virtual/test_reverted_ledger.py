"""Whole nodes notice a privacy ledger that is behind the cluster's studies, and leave the other ledgers alone."""

import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from appliance.cli import backup
from appliance.protocol.operator_requests import RollBack
from appliance.protocol.settings import Privacy
from tests.simulated.virtual.faulty_sums_helpers import rounds
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request
from tests.simulated.virtual.reverted_ledger_helpers import charged_sites, ledgers, private_study, revert
from tests.simulated.virtual.study_archive_helpers import archived, consortium, delete
from tests.simulated.virtual.study_sites_helpers import idle_cluster, trained, until_finished


@pytest.mark.release
@pytest.mark.parametrize(
    "settings", [{"exchange": "sealed"}, {"validation_only": ("node3",)}], ids=["sealed", "validation only"]
)
@on_virtual_time
async def test_site_reverted_during_a_study_leaves_it_and_a_rollback_charges_nobody(tmp_path, settings):
    async with idle_cluster(tmp_path, nodes=4) as cluster:
        await until_finished(cluster, "toy")
        study = private_study("a", last=6, **settings)
        await start(cluster, "node0", replace(study, rounds=replace(study.rounds, interval_s=10.0)))
        await cluster.until(lambda: len(trained(cluster, "a")) == 2)
        snapshot = shutil.copytree(ledgers(cluster, "node3"), tmp_path / "snapshot")
        await cluster.until(lambda: len(trained(cluster, "a")) == 4)
        await submit_request(cluster, "node0", RollBack(2))
        assert not charged_sites(cluster)

        revert(cluster, "node3", snapshot)
        await until_finished(cluster, "a")
        assert trained(cluster, "a")[-1].absent == {"node3": "privacy"}
        assert charged_sites(cluster) == ["node3"]


@pytest.mark.release
@on_virtual_time
async def test_archived_study_counts_after_a_lost_disk_and_keeps_the_site_within_its_limit(tmp_path, monkeypatch):
    async with consortium(tmp_path, rounds(1), privacy=Privacy("sum", epsilon=1.0)) as cluster:
        await delete(cluster)
        await cluster.until(lambda: archived(cluster, "node1") and archived(cluster, "node2"))
        revert(cluster, "node1")
        revert(cluster, "node2")

        node = cluster["node2"]
        api = SimpleNamespace(active_status=node.status, studies=lambda archived: node.archived_studies())
        monkeypatch.setattr(backup, "NodeApi", lambda _: api)
        backup._compare_with_cluster(cluster.configs["node2"], ledgers(cluster, "node2"))
        assert charged_sites(cluster) == ["node2"]

        study = private_study("b", last=1)
        datasets = cluster.configs["node1"].data
        datasets[study.task.data] = replace(datasets[study.task.data], epsilon=1.2)
        await start(cluster, "node0", study)
        await until_finished(cluster, "b")
        assert trained(cluster, "b")[1].absent == {"node1": "privacy"}
        assert charged_sites(cluster) == ["node1", "node2"]
