"""Apps in the style of Flower's quickstarts on four real nodes, against Flower's own weights and metrics.

Only the datasets in ``node.toml`` say where an app finds its interpreter and its data.
"""

import contextlib
import itertools
import json
import math
import shutil
from pathlib import Path

import pytest

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.flower.environments import (
    NEWEST,
    OLDEST,
    flower_result,
    largest_difference,
    run_config_option,
    run_python,
)
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(600)

PYTORCH, HUGGING_FACE, OPACUS, NUMPY = (
    Path(__file__).with_name("apps") / f"quickstart_{name}" for name in ("pytorch", "huggingface", "opacus", "numpy")
)
TOLERANCE = 1e-5


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    run_python(NEWEST, [Path(__file__).with_name("quickstart_data.py"), folder], folder)
    return folder


def cache_variables(cache):
    return {"HF_HOME": str(cache), "HF_HUB_OFFLINE": "1"}


def site_datasets(site, data):
    """Return a site's datasets. It has its own copy of the cache, as if that came from a machine with a network."""
    variables = cache_variables(shutil.copytree(data / "huggingface", data / f"cache-{site}", symlinks=True))
    partition = {"partition-id": site, "num-partitions": 4}
    one_of_three = {"partition-id": max(site - 1, 0)}  # each of these studies lacks node0 or node1
    reviews = {"example/reviews": data / "reviews"}
    return {
        "cached": Data(python=NEWEST, node_config=partition, environment=variables),
        "reviews": Data(python=NEWEST, node_config=partition, environment=variables, links=reviews),
        "table": Data(python=NEWEST, node_config=partition, links={"data": data / f"site-{site}"}),
        "oldest": Data(python=OLDEST, node_config=one_of_three),
        "newest": Data(python=NEWEST, node_config=one_of_three),
    }


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, data):
    with contextlib.closing(BundleCluster(tmp_path_factory.mktemp("quickstarts"), 4, accept_code=True)) as cluster:
        for site, node in enumerate(cluster.nodes.values()):
            node.reconfigure(data=site_datasets(site, data))
        cluster.start()
        cluster.wait_leader()
        yield cluster


def draft(cluster, name, app, *options, node="node0"):
    """Write the study file of an app on the dataset of the same name."""
    cluster.run("study", "new", name, "--flower", app, "--data", name, *options, node=node)


def run_study(cluster, name, app, node="node0"):
    draft(cluster, name, app, node=node)
    cluster.run("study", "start", f"{name}.toml", node=node)
    return wait_for_metrics(cluster, name, node)


def wait_for_metrics(cluster, name, node):
    """Wait for a study, and return the metrics that its ServerApp has written."""
    output = cluster.run("study", "wait", name, node=node)
    assert cluster.view(name, node).server_app == "agreed", output
    (path,) = (cluster[node].config.state / "trainer" / "programs").glob(f"{name}-*/server-*/metrics.json")
    return read_metrics(path.parent)


def read_metrics(folder):
    """Return an app's metrics by step, and within it by round and name."""
    steps = {}
    for step, rounds in json.loads((folder / "metrics.json").read_text()).items():
        steps[step] = {(int(number), name): value for number in rounds for name, value in rounds[number].items()}
    return steps


def assert_same_weights(cluster, name, expected):
    model = Node(cluster["node2"].config_path).weights(name, "latest")
    assert largest_difference(expected, model) < TOLERANCE


def assert_same_metrics(metrics, expected, step):
    assert expected[step]
    assert metrics[step] == pytest.approx(expected[step], abs=TOLERANCE)


def assert_no_invented_training_metrics(metrics, expected):
    """Training metrics stay at the sites, so a figure about all sites is Flower's, NaN or absent."""
    assert expected["train"]
    for key, value in metrics.get("train", {}).items():
        assert math.isnan(value) or value == pytest.approx(expected["train"][key], abs=TOLERANCE), key


@pytest.mark.release
def test_pytorch_app_with_batch_norm_runs_from_a_cache_of_the_hub(cluster, data, tmp_path):
    metrics = run_study(cluster, "cached", PYTORCH)

    weights = flower_result(PYTORCH, {}, tmp_path, variables=cache_variables(data / "huggingface"))
    expected = read_metrics(tmp_path)
    assert_same_weights(cluster, "cached", weights)
    assert_same_metrics(metrics, expected, "evaluate")
    assert_same_metrics(metrics, expected, "central")
    assert_no_invented_training_metrics(metrics, expected)
    assert metrics["central"][2, "eval_acc"] > 0.5


@pytest.mark.release
def test_opacus_app_reports_the_largest_epsilon_of_any_site(cluster, data, tmp_path):
    metrics = run_study(cluster, "table", OPACUS, node="node3")  # the largest site, whose epsilon is the smallest

    (tmp_path / "data").symlink_to(data / "all-sites")
    weights = flower_result(OPACUS, {}, tmp_path)
    expected = read_metrics(tmp_path)
    assert_same_weights(cluster, "table", weights)
    assert_same_metrics(metrics, expected, "evaluate")
    assert_no_invented_training_metrics(metrics, expected)
    assert metrics["evaluate"][2, "examples"] == 300


@pytest.mark.release
def test_hugging_face_app_runs_with_a_cached_model_and_a_linked_dataset(cluster, data, tmp_path):
    metrics = run_study(cluster, "reviews", HUGGING_FACE)

    (tmp_path / "example").symlink_to(data)
    weights = flower_result(HUGGING_FACE, {}, tmp_path, variables=cache_variables(data / "huggingface"))
    assert_same_weights(cluster, "reviews", weights)
    assert_same_metrics(metrics, read_metrics(tmp_path), "evaluate")


@pytest.mark.release
def test_studies_with_different_releases_of_flower_take_turns(cluster, tmp_path):
    """Each study leaves out the site of the other's ServerApp, or it would have to wait."""
    oldest, newest = (
        run_python(python, ["-c", "import flwr; print(flwr.__version__)"], tmp_path).strip()
        for python in (OLDEST, NEWEST)
    )
    assert oldest != newest
    long_config = {"release": oldest, "num-server-rounds": 200, "sites": 3}
    short_config = {"release": newest, "num-server-rounds": 2, "sites": 3}
    shared_sites = ("--site", "node2", "--site", "node3")
    draft(cluster, "oldest", NUMPY, *run_config_option(long_config), "--site", "node0", *shared_sites)
    draft(cluster, "newest", NUMPY, *run_config_option(short_config), "--site", "node1", *shared_sites, node="node1")

    cluster.run("study", "start", "oldest.toml")
    until(lambda: cluster.view("oldest").trained_rounds, "the first round", within_s=100)
    cluster.run("study", "start", "newest.toml", node="node1")
    metrics = wait_for_metrics(cluster, "newest", "node1")
    rounds_before = cluster.view("oldest").trained_rounds
    until(lambda: cluster.view("oldest").trained_rounds > rounds_before, "another turn", within_s=100)
    cluster.run("study", "stop", "oldest")
    cluster.wait_state("oldest", "finished", node="node2")

    models = cluster["node2"].lineage("oldest") + cluster["node2"].lineage("newest")
    trained = sorted((model.round, model.study) for model in models if model.study_round)
    turns = [study for study, _ in itertools.groupby(study for _, study in trained)]
    assert turns[:3] == ["oldest", "newest", "oldest"]

    assert_same_weights(cluster, "newest", flower_result(NUMPY, short_config, tmp_path, sites=3))
    assert_same_metrics(metrics, read_metrics(tmp_path), "evaluate")
    long_config["num-server-rounds"] = cluster.view("oldest", "node2").trained_rounds
    assert_same_weights(cluster, "oldest", flower_result(NUMPY, long_config, tmp_path, sites=3, python=OLDEST))
