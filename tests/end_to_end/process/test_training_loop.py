"""The documented training loop on real nodes: its metrics, and the interruptions that it outlasts."""

import contextlib

import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.operator_requests import SetStudyState
from appliance.site.client import SOCKET, Site
from tests.end_to_end.process.script_cluster import SHARED, SITES, ScriptCluster

PROGRAM = """
import os, sys, time
from pathlib import Path
import numpy as np
from p2pfl_node import Site

site = int(sys.argv[1])
for work in Site().work(initial={"w": np.zeros(2)}):
    step = round(float(work.weights["w"][0]))
    quality = 0.9 - 0.1 * abs(step - 2) + 0.013 * site  # the model of the second round is the best
    metrics = {"loss": 1 + step, "accuracy": 0.11 * step, "f1": quality, "mean_dice": np.float32(quality / 2)}
    for _ in range(work.epochs):
        print("training", work.study["name"], work.study_round, flush=True)
        while os.path.exists(f"hold{site}"):
            Path(f"busy{site}").touch()
            time.sleep(0.05)
    work.submit({"w": work.weights["w"] + work.epochs}, samples=100, metrics=metrics, validation_samples=50)
"""
SEALED = {"exchange": "sealed", "trusted_sites": True}

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ScriptCluster.started(tmp_path_factory.mktemp("loop")) as cluster, cluster.run(*[["-c", PROGRAM]] * SITES):
        yield cluster


@contextlib.contextmanager
def training_at_node0(cluster, name, **options):
    """Start a study, and keep node0's program in its first training, without progress reports."""
    hold, busy = cluster.folder / "hold0", cluster.folder / "busy0"
    busy.unlink(missing_ok=True)
    hold.touch()
    try:
        cluster.start_study(name, **options)
        cluster.wait(busy.exists, "the program trains")
        yield
    finally:
        hold.unlink()


@pytest.mark.parametrize(
    ("name", "privacy", "rounds", "validation_rows"),
    [
        ("shared", SHARED, {"watch": "f1"}, 150),
        ("hidden", {"exchange": "sum"}, {"watch": "mean dice", "better": "higher"}, 144),
        ("sealed", SEALED, {"watch": "f1"}, 150),
    ],
)
def test_metrics_give_curves_best_model_and_early_stopping(cluster, name, privacy, rounds, validation_rows):
    cluster.start_study(name, privacy, last=20, patience=2, **rounds)
    best = cluster.finish(name)
    assert cluster.client.weights(name)["w"].tolist() == [2, 2]
    assert best["trained_rounds"] <= 5
    assert (best["loss"], best["accuracy"], best["f1"]) == pytest.approx((3, 0.22, 0.913), abs=1e-6)
    assert (best["own.mean dice"], best["held_out"]) == pytest.approx((0.913 / 2, validation_rows), abs=1e-6)
    curve = [row["accuracy"] for row in cluster.client.models(name) if row["loss"] is not None]
    assert curve[:4] == pytest.approx([0, 0.11, 0.22, 0.33], abs=1e-6)


def test_study_that_watches_an_unreported_metric_is_rejected(cluster):
    with pytest.raises(OperatorError, match=r"no auroc.*mean dice"):
        cluster.start_study("unwatched", watch="auroc")


def test_result_finished_during_a_pause_is_submitted_after_it(cluster):
    with training_at_node0(cluster, "paused"):
        cluster.client.pause("paused")
        with Site(cluster["node0"].config.state / SOCKET) as site:
            cluster.wait(lambda: site.spare_time()["is_idle"], "the work has ended")
    cluster.wait(lambda: "study paused, round 1" in cluster.output(0), "the program logs the result")
    cluster.client.resume("paused")
    cluster.finish("paused")
    assert cluster.client.weights("paused", "latest")["w"].tolist() == [2, 2]
    assert cluster.output(0).count("training paused 1") == 1


@pytest.mark.release
def test_study_starts_while_the_program_trains(cluster):
    with training_at_node0(cluster, "running"):
        cluster.start_study("queued", watch="f1")
    cluster.finish("running")
    assert cluster.finish("queued")["f1"] == pytest.approx(0.913)
    assert cluster.client.weights("queued", 0)["w"].tolist() == [0, 0]
    assert cluster.output(0).count("training running 1") == 1


@pytest.mark.release
def test_loop_continues_after_a_missed_deadline(cluster):
    # A sealed round starts over at its deadline, so the other two updates must arrive in time on a busy machine.
    with training_at_node0(cluster, "late", privacy=SEALED, quorum=2, deadline_s=8.0, last=1):
        cluster.wait(lambda: len(cluster.client.models("late")) > 1, "the round closes without node0")
    cluster.wait(lambda: "study late, round 1" in cluster.output(0), "the program logs the result")
    cluster.finish("late")
    assert cluster.client.models("late")[1]["updates"] == 2


def test_loop_continues_after_its_study_is_deleted(cluster):
    with training_at_node0(cluster, "deleted"):
        for action in ("stop", "delete"):
            cluster["node0"].api.submit_request(SetStudyState("deleted", action))
    cluster.start_study("next")
    cluster.finish("next")


@pytest.mark.release
def test_loop_continues_after_the_node_restarts(cluster):
    node = cluster["node0"]
    with training_at_node0(cluster, "restarted"):
        node.kill()
    cluster.wait(lambda: "study restarted, round 1" in cluster.output(0), "the program logs the result")
    node.start()
    cluster.wait(node.status, "the node is back")
    cluster.finish("restarted")
    assert cluster.client.weights("restarted", "latest")["w"].tolist() == [2, 2]
    assert cluster.output(0).count("training restarted 1") == 1
