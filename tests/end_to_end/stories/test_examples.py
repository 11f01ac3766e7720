"""The programs of examples/ train for real nodes, or operate one."""

import os
import subprocess
import sys

import pytest

from appliance.demo.cluster_checks import wait_until
from appliance.sdk.views.status import Status
from p2pfl_node import Node
from tests.end_to_end.process.cluster import cli
from tests.end_to_end.stories.examples_helpers import EXAMPLES, SITES


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sealed", "sum"])
def test_scikit_learn_example_participates_in_study(script_cluster, exchange: str) -> None:
    study = f"scikit-learn-{exchange}"
    program = [EXAMPLES / "scikit_learn.py"]
    with script_cluster.run(program, program, program):
        script_cluster.start_study(study, {"exchange": exchange, "trusted_sites": True}, last=3, deadline_s=120.0)
        script_cluster.finish(study)

    node = script_cluster["node0"]
    lineage = node.lineage(study)[:4]
    assert all(model.updates >= 2 for model in lineage[1:])
    assert len({model.digest for model in lineage}) == len(lineage)
    assert lineage[2].metrics.has_accuracy


@pytest.mark.release
def test_sealed_example_study_finishes(shared_cluster) -> None:
    node = shared_cluster["node1"]
    command = cli("study", "start", EXAMPLES / "sealed.toml", "--config", node.config_path)
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    assert "privacy.exchange" not in result.stderr, "the file sets the exchange explicitly"
    name = "robust-median"
    finished = {name: "finished"}
    wait_until(lambda: finished.items() <= _states(node.status()).items(), f"{name} is finished", timeout_s=90)
    lineage = node.lineage(name)
    assert [model.updates for model in lineage[1:]] == [SITES] * 5
    assert lineage[-1].accuracy > 0.8


def _states(status: Status | None) -> dict[str, str]:
    return {} if status is None else {study.name: study.state for study in status.studies}


@pytest.mark.release
def test_compare_studies_example_runs(shared_cluster) -> None:
    node = shared_cluster["node1"]
    Node(node.config_path).resume("ann")
    program = [sys.executable, str(EXAMPLES / "compare_studies.py")]
    environment = {**os.environ, "P2PFL_CONFIG": str(node.config_path)}
    result = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=150, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    first, second, *sites, prediction = result.stdout.splitlines()[-3 - SITES :]
    assert [line.partition(":")[0] for line in sites] == list(shared_cluster.nodes)
    assert first.startswith("large-steps: version ")
    assert second.startswith("small-steps: version ")
    assert prediction == "large-steps predicts 7"
    status = wait_until(node.status, "a status")
    expected = {"small-steps": "finished", "large-steps": "finished"}
    assert expected.items() <= _states(status).items()
