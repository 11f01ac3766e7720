"""Each built-in task runs on real nodes in a model of RHEL's FIPS mode.

The trainer, the commands and two nodes are in that mode. The third node is not, so TLS must negotiate across policies.
"""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from appliance.config.config import load
from appliance.study_setup.study_file import render_study
from tests import fips_mode
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.results import small_studies

pytestmark = pytest.mark.timeout(400)

BY_PATIENT = {"task.options.split": {"group": "patient"}}
SUM = {"privacy.exchange": "sum"}
SEALED = {"privacy.exchange": "sealed", "delivery.window_s": 0.0}


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    return fips_mode.create_python(tmp_path_factory.mktemp("python"))


@pytest.fixture(scope="module")
def cluster(python, tmp_path_factory):
    folder = tmp_path_factory.mktemp("fips")
    with small_studies.workspace(tmp_path_factory.mktemp("data")):
        datasets = [load(file).data for file in small_studies.node_files()]

    with contextlib.closing(BundleCluster(folder, 3, accept_code=False)) as cluster:
        for node, data in zip(cluster.nodes.values(), datasets, strict=True):
            node.reconfigure(data=data)
        cluster.trainer_command[0] = str(python)
        cluster.start("node2")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", str(python))
            patch.chdir(folder)
            cluster.start("node0", "node1")
            cluster.wait_leader()
            yield cluster


def train(cluster, name, task, changes):
    study = small_studies.build_study(task, {"name": name, "rounds.last": 1, **changes})
    Path(f"{name}.toml").write_text(render_study(study))
    cluster.run("study", "start", f"{name}.toml", "--wait")
    assert cluster["node0"].lineage(name)[-1].updates == 3


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("import _blake2", "ModuleNotFoundError"),
        ("hashlib.md5()", "ValueError"),
        ("hashlib.new('MD5')", "ValueError"),
        ("hashlib.blake2b(digest_size=8, usedforsecurity=False)", "TypeError"),
        ("assert 'TLS_CHACHA20' in str(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).get_ciphers())", "AssertionError"),
    ],
)
def test_model_rejects_unapproved_algorithms_without_any_variable(python, code, error):
    command = [python, "-c", f"import hashlib, ssl; {code}"]
    result = subprocess.run(command, env={}, capture_output=True, text=True, check=False)
    assert result.stderr.splitlines()[-1].startswith(error)


def test_trees_split_by_group_train_and_predict(cluster):
    train(cluster, "trees", "trees", {"rounds.last": 4, **BY_PATIENT, **SUM})
    cluster.run("check", "trees.toml")

    table = cluster["node0"].config.data["table"].path
    cluster.run("model", "predict", "latest", table, "--study", "trees", "--out", "predictions.xlsx")
    cluster.run("evidence", "trees")
    cluster.run("backup", "node.zip")


@pytest.mark.release
@pytest.mark.parametrize("file_format", ["torch", "onnx"])
def test_tabular_network_split_by_group_trains_and_exports(cluster, file_format):
    name = f"network-{file_format}"
    train(cluster, name, "network", BY_PATIENT | SUM)
    cluster.run("model", "export", "latest", "--study", name, "--format", file_format, "--out", name)


@pytest.mark.release
def test_image_classifier_trains(cluster):
    train(cluster, "images", "images", SUM)


@pytest.mark.release
@pytest.mark.parametrize("name", ["ann", "cnn"])
def test_digit_classifier_trains_with_sealed_updates(cluster, name):
    train(cluster, name, "digits", {"task.name": name, **SEALED})


@pytest.mark.release
def test_statistics_finish_and_write_report_and_figures(cluster):
    columns = ("--label", "y", "--time", "days", "--term", "a")
    cluster.run("study", "new", "survival", "--template", "statistics", "--data", "table", *columns, "--yes")
    cluster.run("study", "start", "survival.toml", "--wait")

    cluster.run("study", "result", "survival", "--out", "paper")
    suffixes = {path.suffix for path in Path("paper").rglob("*")}
    assert suffixes >= {".html", ".pdf", ".svg", ".png"}
