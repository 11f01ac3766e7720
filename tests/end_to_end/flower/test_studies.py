"""Unchanged apps on four real nodes with secure aggregation, against Flower's own results."""

import os
import signal
from pathlib import Path

import numpy as np
import pytest

from p2pfl_node import Node
from tests.end_to_end.flower.environments import (
    CASES,
    DIGITS,
    LOGISTIC,
    NEWEST,
    OLDEST,
    flower_result,
    largest_difference,
)
from tests.end_to_end.flower.studies_helpers import CRASH_MARKER, TOLERANCE, start, started
from tests.end_to_end.process.simulated_models import assert_simulation_equals_cluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(600)


def kill_leader_and_app(cluster, name):
    """In the second round, kill a ClientApp, the program that drives one, and the leader."""
    until(lambda: cluster.view(name).trained_rounds, "the first round", within_s=200)
    os.kill(until(lambda: cluster.processes("flower.client"), "a ClientApp")[0], signal.SIGKILL)
    os.kill(cluster.processes("flower.rounds")[0], signal.SIGKILL)
    leader = cluster.wait_leader()
    leader.kill()
    cluster.wait_leader(other_than=leader)
    cluster.start(leader.name)


def difference_from_flower(cluster, name, app, run_config):
    """Wait for a study, and compare its last model with Flower's."""
    output = cluster.run("study", "wait", name)
    assert cluster.view(name).server_app == "agreed", output
    model, expected = (
        Node(cluster["node0"].config_path).weights(name, "latest"),
        flower_result(app, run_config, cluster.work_dir),
    )
    print(name, difference := largest_difference(expected, model))
    return difference


def server_folder(cluster, name) -> Path:
    return next((cluster["node0"].config.state / "trainer" / "programs").glob(f"{name}-*/server-*"))


class TestNumPy:
    @pytest.fixture(scope="class")
    @staticmethod
    def cluster(tmp_path_factory):
        """The oldest environment has only flwr."""
        with started(tmp_path_factory.mktemp("numpy"), (OLDEST, NEWEST, OLDEST, OLDEST)) as cluster:
            yield cluster

    @pytest.mark.release
    def test_momentum_and_state_survive_the_death_of_the_leader_and_of_apps(self, cluster):
        run_config = {"case": "FedAvgM", "rounds": 4}
        start(cluster, "momentum", CASES, run_config)
        kill_leader_and_app(cluster, "momentum")
        os.kill(cluster.processes("flower.follower")[0], signal.SIGKILL)
        assert difference_from_flower(cluster, "momentum", CASES, run_config) < TOLERANCE
        assert (cluster.work_dir / CRASH_MARKER).exists()
        with np.load(server_folder(cluster, "momentum") / "final_model.npz") as own:
            assert largest_difference(dict(own), dict(np.load(cluster.work_dir / "final_model.npz"))) < TOLERANCE
        assert "one round" in cluster.run("check", "momentum.toml", node="node1")

    @pytest.mark.release
    @pytest.mark.parametrize("case", ["FedAvg", "FedProx", "other-weights", "schedule"])
    def test_case_is_reproduced(self, cluster, case):
        name, run_config = case.lower(), {"case": case, "rounds": 2}
        start(cluster, name, CASES, run_config)
        assert difference_from_flower(cluster, name, CASES, run_config) < TOLERANCE

    @pytest.mark.release
    def test_simulation_equals_the_cluster(self, cluster):
        (cluster.work_dir / CRASH_MARKER).touch()  # otherwise one ClientApp crashes once
        start(cluster, "simulated", CASES, {"case": "FedAvgM", "rounds": 2})
        assert "ServerApp" in assert_simulation_equals_cluster(cluster, "simulated")

    @pytest.mark.release
    @pytest.mark.parametrize("case", ["loss-threshold", "model-threshold"])
    def test_rule_that_the_capture_misses_pauses_the_study_until_it_is_resumed(self, cluster, case):
        start(cluster, case, CASES, {"case": case, "rounds": 3})
        result = cluster.invoke("study", "wait", case)
        assert (result.returncode, "another lr" in " ".join(result.stdout.split())) == (1, True), result.stdout
        cluster.wait_state(case, "paused", node="node1")
        cluster.run("study", "resume", case)
        assert "another lr" in cluster.run("study", "wait", case)


class TestFrameworks:
    @pytest.fixture(scope="class")
    @staticmethod
    def cluster(tmp_path_factory):
        with started(tmp_path_factory.mktemp("frameworks"), [NEWEST] * 4) as cluster:
            yield cluster

    @pytest.mark.release
    @pytest.mark.parametrize(
        ("name", "app", "run_config"),
        [("logistic", LOGISTIC, {"sgd.rate": 0.02}), ("digits", DIGITS, {"num-server-rounds": 2})],
    )
    def test_app_equals_flower_although_the_leader_and_an_app_are_killed(self, cluster, name, app, run_config):
        start(cluster, name, app, run_config)
        kill_leader_and_app(cluster, name)
        assert difference_from_flower(cluster, name, app, run_config) < TOLERANCE
        assert cluster.view(name).best.metrics.samples in (400, 569)
