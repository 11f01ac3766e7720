"""The replies that a following ServerApp gets on real nodes, against those that it gets from Flower."""

import json
import math
from pathlib import Path

import pytest

from p2pfl_node import Node
from tests.end_to_end.flower.environments import (
    NEWEST,
    OLDEST,
    flower_result,
    largest_difference,
    run_config_option,
)
from tests.end_to_end.flower.studies_helpers import TOLERANCE, started

pytestmark = pytest.mark.timeout(600)

APP = Path(__file__).with_name("apps") / "replies"
TRAINING_METRICS = ("epsilon", "steps")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with started(tmp_path_factory.mktemp("replies"), (NEWEST, OLDEST, OLDEST, OLDEST)) as cluster:
        yield cluster


def run_study(cluster, name, run_config, *, node="node0", edits=()):
    """Return the result of ``study wait``, the ServerApp's replies, and Flower's. The models must agree."""
    cluster.run("study", "new", name, "--flower", APP, *run_config_option(run_config))
    path = cluster.work_dir / f"{name}.toml"
    text = path.read_text()
    if "quorum" not in text:
        text = text.replace("[rounds]", "[rounds]\nquorum = 4")
    for old, new in edits:
        assert old in text
        text = text.replace(old, new)
    path.write_text(text)
    cluster.run("study", "start", path, node=node)
    result = cluster.invoke("study", "wait", name, node=node)
    print(result.stdout)
    assert cluster.view(name, node).state == "finished"

    expected_model = flower_result(APP, run_config, cluster.work_dir)
    model = Node(cluster[node].config_path).weights(name, "latest")
    assert largest_difference(expected_model, model) < TOLERANCE

    [log] = (cluster[node].config.state / "trainer" / "programs").glob(f"{name}-*/server-*/replies.json")
    return result, json.loads(log.read_text()), json.loads((cluster.work_dir / "replies.json").read_text())


def assert_replies(actual, expected):
    assert len(actual) == len(expected) == 2
    for replies, expected_replies in zip(actual, expected, strict=True):
        for reply, expected_reply in zip(replies, expected_replies, strict=True):
            assert reply == pytest.approx(expected_reply, abs=1e-6, nan_ok=True)
            assert {key: type(value) for key, value in reply.items()} == {
                key: type(value) for key, value in expected_reply.items()
            }


def withhold(rounds, keys, sites=range(4), value=math.nan):
    for replies in rounds:
        for site in sites:
            replies[site].update(dict.fromkeys(keys or replies[site], value))


@pytest.mark.parametrize(
    ("api", "node"),
    [
        ("message", "node0"),
        pytest.param("message", "node2", marks=pytest.mark.release),
        pytest.param("numpy", "node0", marks=pytest.mark.release),
        pytest.param("numpy", "node2", marks=pytest.mark.release),
    ],
)
def test_each_reply_is_its_sites_own_and_a_failed_evaluation_costs_no_training(cluster, api, node):
    name = f"{api}-{node}"
    result, actual, expected = run_study(cluster, name, {"api": api, "case": "evaluation-fails"}, node=node)
    assert (result.returncode, cluster.view(name, node).server_app) == (0, "agreed")
    assert {"error": 1} in expected["evaluate"][0]
    assert_replies(actual["evaluate"], expected["evaluate"])
    withhold(expected["train"], TRAINING_METRICS)
    assert_replies(actual["train"], expected["train"])

    output = " ".join(result.stdout.split())
    assert "epsilon, steps (training)" in output
    assert "without node2 (evaluation)" in output
    assert "node2, from the evaluation" in output  # the study's own result says so too
    assert "only one class" in cluster["node2"].api.status().faults[0]
    assert not cluster["node1"].api.status().faults


@pytest.mark.release
def test_site_that_misses_the_rounds_gives_error_replies(cluster):
    result, actual, expected = run_study(
        cluster, "missing", {"case": "site-fails"}, edits=[("quorum = 4", "quorum = 3")]
    )
    assert (result.returncode, cluster.view("missing").server_app) == (0, "agreed")
    withhold(expected["train"], TRAINING_METRICS, sites=(0, 1, 3))
    assert_replies(actual["train"], expected["train"])
    assert_replies(actual["evaluate"], expected["evaluate"])


@pytest.mark.release
def test_check_fails_at_the_site_whose_evaluation_fails(cluster):
    cluster.run("study", "new", "checked", "--flower", APP, *run_config_option({"case": "evaluation-fails"}))
    result = cluster.invoke("check", "checked.toml", node="node2")
    assert (result.returncode, "ZeroDivisionError" in result.stdout) == (1, True), result.stdout


@pytest.mark.release
def test_evaluation_with_a_small_count_is_nan(cluster):
    result, actual, expected = run_study(cluster, "batches", {"case": "batches"})
    assert result.returncode == 0
    withhold(expected["evaluate"], keys=None, sites=range(3))  # only the last site has 10 batches
    assert_replies(actual["evaluate"], expected["evaluate"])
    assert "evaluation of node0, node1, node2 was NaN" in " ".join(result.stdout.split())


@pytest.mark.release
def test_sealed_updates_give_no_numbers_but_the_same_model(cluster):
    edits = [('exchange = "sum"', 'exchange = "sealed"'), ('site_metrics = "shared"', "")]
    result, actual, expected = run_study(cluster, "sealed", {"api": "numpy"}, edits=edits)
    assert (result.returncode, cluster.view("sealed").server_app) == (0, "agreed")
    withhold(expected["evaluate"], keys=None)
    withhold(expected["train"], TRAINING_METRICS)
    withhold(expected["train"], ["num-examples"], value=1)
    assert_replies(actual["evaluate"], expected["evaluate"])
    assert_replies(actual["train"], expected["train"])
    assert "1 for each training weight" in " ".join(result.stdout.split())


@pytest.mark.release
def test_server_app_that_fails_on_nan_does_not_pause_the_study(cluster):
    result, _, _ = run_study(cluster, "needs-numbers", {"case": "needs-numbers"})
    output = " ".join(result.stdout.split())
    assert (result.returncode, cluster.view("needs-numbers").server_app) == (1, "failed")
    assert "ValueError" in output
    assert "epsilon, steps (training)" in output
