"""Code that fails at one site only, on real nodes: what the author sees, and the release of the traceback."""

import contextlib
import re

import pytest

from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(400)

SCRIPT = """\
import os
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.ones(4, "float32")}):
    w = work.weights["w"]
    if "/node2/" in os.getcwd() and work.study_round:
        raise IndexError("no label for " + "eoD enaJ"[::-1])
    work.submit({"w": 0.9 * w}, samples=150, metrics={"loss": float(w @ w)}, validation_samples=50)
"""
ROW = "Jane Doe"


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start_study(cluster):
    source = cluster.work_dir / "source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT)
    cluster.run("study", "new", "scans", "--bundle", source, "--task", "train.py", "--all-sites", "--rounds", "1")

    file = cluster.work_dir / "scans.toml"
    text = re.sub(r"(?m)^(quorum|trusted_sites) = .*\n", "", file.read_text())
    text = text.replace("[rounds]\n", "[rounds]\nquorum = 2\n")
    file.write_text(text.replace("[privacy]\n", "[privacy]\ntrusted_sites = true\n"))
    cluster.run("study", "start", file)


@pytest.mark.release
def test_author_sees_the_failure_and_reads_the_traceback_only_after_its_release(cluster):
    start_study(cluster)
    assert "IndexError in train.py, line 8, in round 1" in cluster.run("study", "wait", "scans")
    assert cluster.invoke("study", "wait", "scans", "--require-sites").returncode == 1

    view = cluster.view("scans")
    assert view.never_trained == ["node2"]
    for command in ("show", "wait", "result"):
        output = cluster.run("study", command, "scans")
        assert view.failures["node2"].text in output
        assert view.never_trained_warning in output
    cluster.run("study", "result", "scans", "--out", "report")
    assert view.never_trained_warning in (cluster.work_dir / "report/report.html").read_text()

    shown = cluster.run("study", "traceback", "scans", node="node2")
    assert ROW in shown
    assert cluster.invoke("study", "traceback", "scans", "--site", "node2").returncode == 1
    shown_id = re.search(r"--release (\w+)", shown)[1]
    cluster.run("study", "traceback", "scans", "--release", shown_id, "--yes", node="node2")

    until(lambda: cluster.view("scans").failures["node2"].has_traceback, "the traceback has arrived")
    assert ROW in cluster.run("study", "traceback", "scans", "--site", "node2")
    assert ROW in Node(cluster["node0"].config_path).traceback("scans", "node2")
    assert cluster.invoke("study", "traceback", "scans", "--site", "node2", node="node1").returncode == 1
    assert ROW not in cluster["node0"].log()
    assert ROW.encode() not in cluster["node0"].api.get("/v1/studies")
