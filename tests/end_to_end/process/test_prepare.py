"""``study prepare`` gives the studies of a real node their packages, without a restart."""

import contextlib
import json

import numpy as np
import pytest

from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.bundles_helpers import edit
from tests.end_to_end.process.waiting import until
from tests.unit.environments.wheels import write_wheel

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

SCRIPT = """\
import numpy as np
import toy
from p2pfl_node import Site

for work in Site().work(initial={"w": np.zeros(1)}):
    work.submit({"w": np.array([float(toy.VERSION)])}, samples=20, metrics={"loss": 1 / (1 + work.round)})
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("prepare")
    (folder / "markers").mkdir()
    for version in ("1.0", "2.0"):
        marker = f"import pathlib; pathlib.Path({str(folder / 'markers' / 'has-run')!r}).touch()\n"
        write_wheel(folder / "wheels", "toy", version, files={"toy.pth": marker})
    (folder / "source").mkdir()
    (folder / "source" / "train.py").write_text(SCRIPT)
    with contextlib.closing(BundleCluster(folder, 3, accept_code=False)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def propose(cluster, name):
    """Return the digest."""
    edit(cluster, name, last=1)
    cluster.run("study", "propose", f"{name}.toml")
    return cluster["node0"].api.study(name).digest


def prepare(cluster, name, *options, node="node0"):
    output = cluster.run("study", "prepare", name, "--wheels", "wheels", "--json", *options, node=node)
    return json.loads(output[output.index('{"study"') :])


def test_script_that_waits_for_its_package_trains_after_prepare(cluster):
    marker = cluster.work_dir / "markers" / "has-run"
    cluster.run("study", "new", "one", "source/train.py", "--package", "toy==1.0")
    digest = propose(cluster, "one")
    for options in ([], ["--digest", "0" * 64], ["--digest", digest[:10]]):
        assert cluster.invoke("study", "prepare", "one", "--wheels", "wheels", *options).returncode == 1
    assert not marker.exists()

    report = prepare(cluster, "one", "--digest", digest)
    assert report["changed"]
    assert [(package["name"], package["version"]) for package in report["packages"]] == [("toy", "1.0")]
    assert not prepare(cluster, "one", "--digest", digest)["changed"]

    marker.unlink()
    assert "the module toy" not in cluster.run("study", "show", "one")
    assert not marker.exists(), "a review runs no package"

    for node in cluster.nodes:
        cluster.run("study", "approve", "one", "--digest", digest, node=node)
    assert "the module toy" in cluster.run("study", "show", "one", node="node1")
    for node in ("node1", "node2"):
        prepare(cluster, "one", node=node)
    cluster.wait_state("one", "finished")
    assert np.allclose(np.asarray(Node(cluster["node0"].config_path).weights("one", "latest")["w"]), 1)
    cluster.run("simulate", "one.toml", "--config", cluster["node0"].config_path)


def test_refused_study_is_not_prepared_and_loses_its_environment(cluster):
    cluster.run("study", "new", "two", "source/train.py", "--package", "toy==2.0")
    digest = propose(cluster, "two")
    python = prepare(cluster, "two", "--digest", digest)["python"]
    assert not json.loads(cluster.run("study", "prune", "--json"))["changed"]

    cluster.run("study", "refuse", "two")
    [removed] = json.loads(cluster.run("study", "prune", "--json"))["removed"]
    assert python.startswith(removed)
    assert cluster.invoke("study", "prepare", "two", "--wheels", "wheels", "--digest", digest).returncode == 1


@pytest.mark.release
def test_task_trains_and_is_exported_in_its_environment(cluster):
    cluster.run("study", "new", "task", "--template", "pytorch", "--bundle", "task-source")
    with (cluster.work_dir / "task-source" / "task_task.py").open("a") as file:
        file.write("import toy\nassert toy.VERSION == '2.0'\n")
    cluster.run("study", "new", "task", "--from", "task.toml", "--force")
    with (cluster.work_dir / "task.toml").open("a") as file:
        file.write('\n[task.packages]\ntoy = "2.0"\n')
    digest = propose(cluster, "task")

    prepare(cluster, "task", "--digest", digest)
    assert "here it is not installed" not in cluster.run("study", "show", "task")
    for node in cluster.nodes:
        cluster.run("study", "approve", "task", "--digest", digest, node=node)
    until(lambda: cluster.view("task").problems, "the other sites fail", within_s=120, every_s=0.5)
    for node in ("node1", "node2"):
        prepare(cluster, "task", node=node)
    cluster.wait_state("task", "finished")
    cluster.run("model", "export", "latest", "--study", "task", "--out", "model", "--complete")
