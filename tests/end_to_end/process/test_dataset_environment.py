"""Two datasets of a real node have their own interpreters, variables and links."""

import contextlib
import zipfile

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.bundles_helpers import edit, workspaces
from tests.end_to_end.process.dataset_environment_helpers import create_python
from tests.end_to_end.process.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]

SECRET = "token-4711"
SCRIPT = """\
import os
import numpy as np
import only_in_first
from p2pfl_node import Site

values = [only_in_first.VALUE, float(os.environ["STEP"]), float(open("data/value").read())]
for work in Site().work(initial={"w": np.zeros(3)}):
    work.submit({"w": np.array(values)}, samples=20, metrics={"loss": 1 / (1 + work.round)})
"""
TASK_CHECKS = """
import os, only_in_second
assert "STEP" not in os.environ
assert open("in/value").read() == "3"
assert f"TOKEN={os.environ['TOKEN']}" in open("/proc/self/environ").read()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("environment")
    (folder / "rows").mkdir()
    (folder / "rows" / "value").write_text("3")
    first = Data(
        python=create_python(folder / "first", "only_in_first"),
        environment={"STEP": "2", "TOKEN": SECRET},
        links={"data": folder / "rows"},
    )
    second = Data(
        python=create_python(folder / "second", "only_in_second"),
        environment={"TOKEN": SECRET},
        links={"in/value": folder / "rows" / "value"},
    )
    with contextlib.closing(BundleCluster(folder, 1, accept_code=False)) as cluster:
        cluster["node0"].reconfigure(data={"first": first, "second": second})
        cluster.start()
        cluster.wait_leader()
        yield cluster


def reload(cluster, name, **changes):
    node = cluster["node0"]
    node.reconfigure(data={**node.config.data, name: replace(node.config.data[name], **changes)})
    return cluster.run("reload")


def test_task_runs_in_the_environment_of_its_dataset(cluster):
    node = cluster["node0"]
    cluster.run("study", "new", "task", "--template", "pytorch", "--bundle", "task-source", "--data", "second")
    with (cluster.work_dir / "task-source" / "task_task.py").open("a") as file:
        file.write(TASK_CHECKS)
    cluster.run("study", "new", "task", "--from", "task.toml")
    edit(cluster, "task", last=2)

    report = cluster.run("check", "task.toml")
    assert "TOKEN" in report
    cluster.run("study", "start", "task.toml", "--wait")
    cluster.run("model", "export", "latest", "--study", "task", "--out", "model", "--complete")
    review = cluster.run("study", "show", "task")
    assert "only_in_second" not in review
    assert SECRET not in report + review + node.log()

    python = node.config.data["second"].python
    reload(cluster, "second", python=create_python(cluster.work_dir / "bare", "only_in_second", has_libraries=False))
    (cluster.work_dir / "bare.toml").write_text(
        (cluster.work_dir / "task.toml").read_text().replace('"task"', '"bare"')
    )
    assert "msgspec" in cluster.invoke("check", "bare.toml").stdout
    assert "data.second.python" in cluster.invoke("study", "start", "bare.toml").stdout
    reload(cluster, "second", python=python)


def test_script_runs_in_another_environment_and_follows_a_reload(cluster):
    node = cluster["node0"]
    source = cluster.work_dir / "script-source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT)
    cluster.run("study", "new", "script", "--bundle", source, "--task", "train.py", "--data", "first")
    edit(cluster, "script", last=1000, interval_s=1.0)
    cluster.run("check", "script.toml")
    cluster.run("simulate", "script.toml", "--config", node.config_path, "--rounds", "1")
    cluster.run("study", "start", "script.toml")

    def has_weights(expected):
        return np.allclose(np.asarray(Node(node.config_path).weights("script", "latest")["w"]), expected)

    until(lambda: has_weights([1, 2, 3]), "the script trains", within_s=60, every_s=0.5)
    assert SECRET not in reload(cluster, "first", environment={"STEP": "5", "TOKEN": SECRET})
    until(lambda: has_weights([1, 5, 3]), "the new variable applies", within_s=60, every_s=0.5)
    assert not cluster.view("script").data.sites

    other = cluster.work_dir / "other-rows"
    other.mkdir()
    (other / "value").write_text("7")
    reload(cluster, "first", links={"data": other})
    until(lambda: has_weights([1, 5, 7]), "the new link applies", within_s=60, every_s=0.5)
    until(lambda: cluster.view("script").data.sites, "the log has the change")
    cluster.run("study", "stop", "script")

    assert (workspaces(cluster, "script", "node0")[0] / "data").is_symlink()
    cluster.run("backup", "backup.zip")
    with zipfile.ZipFile(cluster.work_dir / "backup.zip") as archive:
        assert not [name for name in archive.namelist() if name.endswith("/value")]
    assert SECRET not in node.log()
