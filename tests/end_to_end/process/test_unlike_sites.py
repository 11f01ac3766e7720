"""With the drafted study, real nodes fine-tune like plain FedAvg, although only one site has something to teach."""

import contextlib
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from appliance.protocol.settings import Data
from appliance.study_setup.study_file import load_study
from tests.end_to_end.process.bundle_cluster import BundleCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

ROUNDS = 12
DRAFTS = {"script": ("src/train.py",), "task": ("--bundle", "src", "--task", "tuning:make")}


def draw_rows(site, count, seed):
    """Return rows of the classes 0 and 1, or at the last site of class 2, whose features overlap with theirs."""
    random = np.random.default_rng([site, seed])
    y = np.full(count, 2) if site == 3 else np.arange(count) % 2
    x = 2 * np.eye(3)[y] + random.normal(0, 0.3, (count, 3))
    if site == 3:
        x[:, :2] += 1
    return x.astype(np.float32), y


TRAINING = [draw_rows(site, 24 + 2 * site, seed=0) for site in range(4)]
VALIDATION = [draw_rows(site, 40, seed=1) for site in range(4)]


def descend(weights, x, y, steps):
    for _ in range(steps):
        odds = np.exp(x @ weights.T)
        error = odds / odds.sum(1, keepdims=True) - np.eye(3)[y]
        weights = weights - 0.3 * error.T @ x / len(y)
    return weights


def plain_fedavg(epochs):
    """Each site's rows fit into one batch, so their order does not matter."""
    weights = np.diag([2.5, 2.5, -1.0])
    for _ in range(ROUNDS):
        updates = [descend(weights, x, y, epochs) for x, y in TRAINING]
        weights = np.average(updates, axis=0, weights=[len(y) for _, y in TRAINING])
    return weights


def accuracy_at_last_site(weights):
    x, y = VALIDATION[-1]
    return np.mean((x @ weights.T).argmax(1) == y)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("unlike")
    shutil.copytree(Path(__file__).with_name("unlike_sites"), folder / "src")
    with contextlib.closing(BundleCluster(folder, 4, accept_code=True)) as cluster:
        for site, node in enumerate(cluster.nodes.values()):
            data = folder / node.name
            data.mkdir()
            for name, (x, y) in {"training": TRAINING[site], "validation": VALIDATION[site]}.items():
                np.savez(data / name, x=x, y=y)
            node.reconfigure(data={"rows": Data(path=data)})
        cluster.start()
        cluster.wait_leader()
        yield cluster


def export(cluster, study, version):
    file = cluster.work_dir / f"{study}-{version}.safetensors"
    cluster.run("model", "export", version, "--study", study, "--out", file)
    return load_file(file)["weight"]


@pytest.mark.ci_cases("script")
@pytest.mark.parametrize("name", DRAFTS)
def test_drafted_study_equals_fedavg_and_its_best_model_serves_the_differing_site(cluster, name):
    cluster.run("study", "new", name, *DRAFTS[name], "--rounds", ROUNDS)
    cluster.run("study", "start", f"{name}.toml")
    cluster.wait_state(name, "finished")

    study = load_study(cluster.work_dir / f"{name}.toml")
    expected = plain_fedavg(study.training.epochs)
    assert accuracy_at_last_site(expected) > 0.8
    np.testing.assert_allclose(export(cluster, name, "latest"), expected, atol=1e-5)
    assert accuracy_at_last_site(export(cluster, name, "best")) > 0.8
