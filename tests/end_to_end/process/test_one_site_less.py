"""A script with its own seed is repeated without one site, whose update the two models would reveal."""

import contextlib
import re

import pytest

from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]

SCRIPT = """\
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
"""


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 4, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start(cluster, name, *options):
    cluster.run("study", "new", name, "source/train.py", "--yes", *options)
    path = cluster.work_dir / f"{name}.toml"
    text = re.sub(r"(?m)^(# )?last = .*$", "last = 1", path.read_text(), count=1)
    path.write_text(re.sub(r"(?m)^(# )?interval_s = .*$", "interval_s = 0.0", text, count=1))
    return cluster.run("study", "start", path)


def test_study_without_one_site_runs_only_after_that_sites_operator_has_approved(cluster):
    script = cluster.work_dir / "source" / "train.py"
    script.parent.mkdir()
    script.write_text(SCRIPT)
    start(cluster, "four", "--all-sites")
    cluster.wait_state("four", "finished")
    cluster.run("study", "delete", "four", "--yes")

    start(cluster, "three", "--site", "node0", "--site", "node1", "--site", "node2")
    until(lambda: cluster.view("three").exposures, "the study waits for node3")
    until(lambda: "study approve three" in cluster.invoke("status").stdout, "the status has the command")
    assert "node3" in cluster.run("study", "list")
    assert cluster.view("three").model is None

    review = cluster.run("study", "show", "three", node="node3")
    assert "subtracting a sum of four" in review
    assert "study approve three" in review
    assert "model update" in cluster.run("study", "approve", "three", node="node3")
    cluster.wait_state("three", "finished")
    assert "by only this site" in cluster.run("evidence", "three")
    assert Node(cluster["node0"].config_path).models("three")[-1]["updates"] == 3

    for options in ([], ["--allow-repeat"]):
        cluster.run("study", "refuse", "three", *options, node="node3")
        terms = cluster["node3"].api.study("three").terms
        assert ("node3" in terms) == bool(options)
