"""A real node and its separate trainer follow a table that is exported again."""

import contextlib

import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data
from appliance.sdk.node import Node
from tests.end_to_end.process.cluster import Cluster, plan
from tests.end_to_end.process.waiting import until
from tests.unit.trainer.process.tables import TASK, export

pytestmark = [pytest.mark.release, pytest.mark.timeout(300)]


def test_running_study_follows_an_export_a_deletion_and_a_reload(tmp_path):
    table = tmp_path / "rows.csv"
    other = tmp_path / "other.csv"
    export(table, 1000)
    export(other, 250)

    with contextlib.closing(Cluster(tmp_path / "cluster", plan(1))) as cluster:
        node = cluster["node0"]
        studies = replace(node.config.studies, first=None, first_optional=False)
        node.reconfigure(data={"rows": Data("table", table)}, studies=studies)
        cluster.start()
        cluster.wait_leader()
        until(lambda: not node.status().faults, "the trainer is connected")
        rounds = {"last": 1000, "interval_s": 1.0}
        Node(node.config_path).start(
            {"name": "s", "task": TASK, "rounds": rounds, "privacy": {"exchange": "sealed", "trusted_sites": True}}
        )

        def wait_for_rows(rows):
            until(
                lambda: any(rows / 2 < model.samples <= rows for model in node.lineage("s")[2:]),
                f"{rows} rows train",
                within_s=90,
            )

        def wait_for_fault(text):
            until(lambda: text in str(node.status().faults), f"the status names {text}")

        wait_for_rows(1000)
        with table.open("a"):
            export(table, 100)
            wait_for_fault("open for writing")
            export(table, 500)
        wait_for_rows(500)
        assert not any(0 < model.samples <= 100 for model in node.lineage("s"))
        until(lambda: "open for writing" not in str(node.status().faults), "the wait is over")

        table.unlink()
        wait_for_fault(str(table))

        node.reconfigure(data={"rows": Data("table", other)})
        assert node.api.reload().applied == ["data.rows.path: changed"]
        wait_for_rows(250)
