"""One approval at each site covers a sweep of a script, and nothing else."""

import contextlib

import pytest
from msgspec.structs import replace

from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.script_end_helpers import edit
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(400)

SCRIPT = """\
import argparse
import numpy as np
from p2pfl_node import Site

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
step = parser.parse_args().lr
for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights["w"] + step}, samples=20, metrics={"loss": 1.0})
"""


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=False)) as cluster:
        for node in cluster.nodes.values():
            node.reconfigure(studies=replace(node.config.studies, accept="ask"))
        cluster.start()
        cluster.wait_leader()
        yield cluster


def propose(cluster, name, *arguments):
    cluster.run("study", "new", name, "--from", "base.toml", "--yes", "--", *arguments)
    return cluster.run("study", "propose", f"{name}.toml")


@pytest.mark.release
def test_sweep_of_three_runs_with_one_approval_at_each_site(cluster):
    script = cluster.work_dir / "source" / "train.py"
    script.parent.mkdir()
    script.write_text(SCRIPT)
    cluster.run("study", "new", "base", script, "--all-sites", "--yes", "--", "--lr", "0.1")
    edit(cluster, "base")
    cluster.run("study", "propose", "base.toml")

    digest = cluster["node0"].api.study("base").digest
    approve = ["study", "approve", "base", "--digest", digest]
    for wrong in (["--variants", "3"], ["--allow=--lr=0.3"], ["--variants", "3", "--allow=--rows=1"]):
        assert cluster.invoke(*approve, *wrong).returncode == 1
    assert cluster.view("base").proposal == "pending"

    cluster.run(*approve, "--variants", "3", "--allow=--lr=0.03,0.01,0.5")
    until(lambda: all(node.api.studies(name="base") for node in cluster.nodes.values()), "all sites have the study")
    until(lambda: cluster.invoke("study", "code", "base", node="node1").returncode == 0, "node1 has the code")
    until(lambda: cluster.invoke("study", "code", "base", node="node2").returncode == 0, "node2 has the code")
    cluster.run(*approve, "--variants", "3", "--allow", "--lr=0.03,0.01", node="node1")
    Node(cluster["node2"].config_path).approve("base", digest, variants=3, allow={"--lr": [0.03, 0.01]})

    propose(cluster, "slow", "--lr", "0.03")
    propose(cluster, "slower", "--lr=0.01")
    assert "0.1, 0.03, 0.01, 0.5" in propose(cluster, "unlisted", "--lr", "0.2")

    client = Node(cluster["node0"].config_path)
    for name, step in {"base": 0.1, "slow": 0.03, "slower": 0.01}.items():
        cluster.wait_state(name, "finished")
        last = client.models(name)[-1]["version"]
        assert client.weights(name, last)["w"] == pytest.approx([step, step], abs=1e-4)
    assert cluster.view("slower").variant_sites == list(cluster.nodes)
    assert cluster.view("unlisted").proposal == "pending"
    assert "--lr=0.03,0.01" in cluster.run("study", "show", "base")
    assert "--lr 0.03 instead of --lr 0.1" in cluster.run("study", "show", "slow")

    propose(cluster, "fast", "--lr", "0.5")  # only node0 allows it
    until(lambda: not cluster.view("fast").proposal, "the variant starts", within_s=120)
    assert "at node1, the approval of base does not cover it" in cluster.run("study", "show", "fast")
    assert cluster.view("fast").undecided == ["node1", "node2"]

    assert '{"--lr": ["0.03", "0.01"]}' in cluster.run("evidence", "base")
