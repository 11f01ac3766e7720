"""Two common mistakes in a script, on real nodes that share a trainer, as under ``run --all``."""

import contextlib

import pytest

from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.bundles_helpers import edit

pytestmark = pytest.mark.timeout(300)

SCRIPT = """\
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.ones(4, "float32")}):
    w = work.weights["w"]
    rate = %s
    work.submit({"w": w - rate * w}, samples=150, metrics={"loss": float(w @ w)}, validation_samples=50)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with contextlib.closing(BundleCluster(tmp_path_factory.mktemp("mistakes"), 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start_and_wait(cluster, name, rate):
    source = cluster.work_dir / f"{name}-source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT % rate)
    cluster.run("study", "new", name, "--bundle", source, "--task", "train.py")
    edit(cluster, name)
    return cluster.invoke("study", "start", f"{name}.toml", "--wait")


@pytest.mark.release
def test_study_says_that_training_changed_no_weight(cluster):
    result = start_and_wait(cluster, "unchanged", rate="0.0")
    assert result.returncode == 0, result.stdout
    assert "changed no weight" in result.stdout
    assert "evaluated" not in result.stdout
    assert "changed no weight" in cluster.run("status")


@pytest.mark.release
def test_wait_ends_after_a_late_error_whose_traceback_stays_in_the_logs(cluster):
    result = start_and_wait(cluster, "late", rate="{0: 0.0, 1: 0.1}[work.study_round]")
    [log] = (cluster["node0"].config.state / "trainer" / "programs").glob("late-*/program-output.log")
    assert result.returncode == 1
    assert str(log) in result.stdout.splitlines()[-1]
    assert log.read_text().count("Traceback") >= 2
    assert b"Traceback" not in cluster["node0"].api.get("/v1/status")

    logs = "".join(text for _, text in cluster.logs())
    assert all(f"{node} | KeyError" in logs for node in cluster.nodes)
    cluster.run("study", "stop", "late")
