"""A dataset's privacy budget also binds a site's own program."""

import contextlib
import json
import re

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.cli.model.export import export
from appliance.protocol.guarantee import AS_REPORTED
from p2pfl_node import Node, OperatorError
from tests.end_to_end.process.script_cluster import ScriptCluster

PROGRAM = """
import numpy as np
from p2pfl_node import Site
for work in Site().work(initial={"w": np.zeros(2)}):
    print("work for", work.order["study"]["name"], flush=True)
    work.submit({"w": work.weights["w"] + 1}, samples=100, metrics={"loss": 1.0}, epsilon=0.5)
"""


def study(name, quorum=2, **privacy):
    return {
        "name": name,
        "task": {"name": "script", "data": "digits"},
        "rounds": {"last": 1, "interval_s": 0.0, "quorum": quorum, "watch": "loss"},
        "privacy": {"exchange": "sealed", "trusted_sites": True, **privacy},
    }


def test_script_gets_work_only_for_studies_within_the_datasets_budget(tmp_path):
    cluster = ScriptCluster(tmp_path / "cluster")
    limited = cluster["node2"]
    limited.reconfigure(data={"digits": replace(limited.config.data["digits"], epsilon=1.0)})
    with contextlib.closing(cluster), cluster.run(*[["-c", PROGRAM]] * 3):
        for node in cluster.nodes.values():
            node.start()
        cluster.wait_leader()
        for privacy in ({}, {"epsilon": 2.0}, {"epsilon": 1.0, "delta": 0.1}):
            with pytest.raises(OperatorError, match=r"\[data\.digits\]"):
                Node(limited.config_path).start(study("own", **privacy))
        for each in (study("exact"), study("private", 3, epsilon=1.0)):
            cluster.client.start(each)
            cluster.finish(each["name"])
        assert "work for exact" in cluster.output(0)
        assert "work for exact" not in cluster.output(2)
        assert "work for private" in cluster.output(2)

        # The program has added no noise, so the model's recipients must learn whose word its epsilon is.
        options = ["--study", "private", "--config", str(cluster["node0"].config_path), "--out", str(tmp_path / "m")]
        CliRunner().invoke(export, ["latest", *options], catch_exceptions=False)
        guarantee = json.loads((tmp_path / "m.json").read_text())["lineage"]["guarantee"]
        assert (guarantee["epsilon"], guarantee["reason"]) == (0.5, AS_REPORTED)


REPORTING_PROGRAM = """
import numpy as np
from p2pfl_node import Site
EPSILONS = {"excessive": (50, 50), "reset": (2.95, 2.04)}
for work in Site().work(initial={"w": np.zeros(2)}):
    epsilon = EPSILONS[work.study["name"]][work.study_round - 1] if work.study_round else 0
    work.submit({"w": work.weights["w"] + 1}, samples=100, metrics={"loss": 0.5}, epsilon=epsilon)
"""


def test_site_with_a_budget_withholds_excessive_and_falling_epsilons(tmp_path):
    cluster = ScriptCluster(tmp_path / "cluster")
    limited = cluster["node2"]
    limited.reconfigure(data={"digits": replace(limited.config.data["digits"], epsilon=3.0)})
    with contextlib.closing(cluster), cluster.run(*[["-c", REPORTING_PROGRAM]] * 3):
        for node in cluster.nodes.values():
            node.start()
        cluster.wait_leader()

        for name, updates in (("excessive", [2, 2]), ("reset", [3, 2])):
            settings = study(name, epsilon=3.0)
            settings["rounds"]["last"] = 2
            cluster.client.start(settings)
            assert cluster.finish(name)["guarantee"] == "unknown"
            assert [row["updates"] for row in cluster.client.models(name) if row["study_round"]] == updates

        assert "[data.digits]" in limited.log()
        config = ["--config", str(limited.config_path)]
        model_list = ["model", "list", "--study", name]
        for command in (["status"], ["study", "show", name], ["study", "result", name], model_list):
            output = CliRunner().invoke(main, [*command, *config], catch_exceptions=False).output
            assert name in output or "0.5" in output
            assert not re.search("±|DP noise|spent", output)
