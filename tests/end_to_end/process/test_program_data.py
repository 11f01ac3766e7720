"""A bundled script's table is exported again while it runs."""

import contextlib

import pytest

from appliance.protocol.settings import Data
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.bundles_helpers import edit, new_script
from tests.end_to_end.process.waiting import until
from tests.unit.trainer.process.tables import export

pytestmark = [pytest.mark.release, pytest.mark.timeout(300)]


def test_site_and_result_are_told(tmp_path):
    table = tmp_path / "rows.csv"
    export(table, 100)

    with contextlib.closing(BundleCluster(tmp_path, 1, accept_code=False)) as cluster:
        node = cluster["node0"]
        node.reconfigure(data={"table": Data("table", table)})
        cluster.start()
        cluster.wait_leader()
        new_script(cluster, "script")
        cluster.run("study", "start", edit(cluster, "script", last=1000, interval_s=1.0))
        until(lambda: len(node.lineage("script")) > 2, "the script trains")
        assert not cluster.view("script").data.sites

        export(table, 99)
        until(lambda: cluster.view("script").data.sites, "the log has the change")
        until(lambda: "restart the trainer" in cluster.run("status"), "the site is told")
        until(lambda: "optimistic" in str(cluster.view("script").notes), "the result doubts the metrics")


def test_site_is_told_of_a_change_in_another_kind_of_directory(tmp_path):
    recordings = tmp_path / "recordings"
    recordings.mkdir()
    (recordings / "1.wav").touch()

    with contextlib.closing(BundleCluster(tmp_path, 1, accept_code=False)) as cluster:
        node = cluster["node0"]
        node.reconfigure(data={"table": Data(path=recordings)})
        cluster.start()
        cluster.wait_leader()
        new_script(cluster, "script")
        cluster.run("study", "start", edit(cluster, "script", last=1000, interval_s=1.0))
        until(lambda: len(node.lineage("script")) > 1, "the script trains")

        (recordings / "1.wav").unlink()
        until(lambda: "1.wav" in cluster.run("status"), "the site is told")
