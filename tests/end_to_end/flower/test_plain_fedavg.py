"""Plain FedAvg and FedAvgM are accepted whatever else an app does, and their studies end with Flower's result."""

import json
from pathlib import Path

import numpy as np
import pytest

from p2pfl_node import Node
from tests.end_to_end.flower.capture_helpers import run
from tests.end_to_end.flower.environments import NEWEST, OLDEST, flower_result, run_config_option
from tests.end_to_end.flower.studies_helpers import start, started

HABITS = Path(__file__).with_name("apps") / "habits"
SECRET_CODE = "7340033"
ACCEPTED = {
    "in-place": {"api": "numpy"},
    "in-place-once": {"api": "numpy", "rounds": 1, "habit": "no-evaluation"},
    "in-place-float16": {"api": "numpy", "dtype": "float16", "habit": "overflow"},
    "copying": {"api": "numpy", "strategy": "copying"},
    "copying-float16": {"api": "numpy", "strategy": "copying", "dtype": "float16", "rounds": 30},
    "legacy-momentum": {"api": "numpy", "strategy": "FedAvgM", "habit": "variance"},
    "legacy-names": {"api": "numpy", "habit": "site-names"},
    "message": {},
    "message-once": {"rounds": 1, "habit": "no-evaluation,overflow"},
    "momentum": {"strategy": "FedAvgM", "habit": "overflow"},
    "names-and-variance": {"habit": "site-names,variance"},
    "names-from-1": {"habit": "site-names-from-1"},
    "loop": {"strategy": "loop", "habit": "site-names,overflow"},
}


def new(folder, run_config, *options, python=NEWEST):
    sites = [part for site in "abcd" for part in ("--site", site)]
    app = "--flower", HABITS, "--python", python, *run_config_option({"rounds": 2} | run_config)
    return run(folder, "study", "new", "app", *app, *sites, *options)


def plan_text(folder):
    return (folder / "app.bundle" / "flower-plan.json").read_text()


def accepted_cases():
    for case in ACCEPTED:
        yield pytest.param(case, NEWEST, id=f"{case}-newest")
        if case != "momentum":  # the oldest release's FedAvgM fails on scalar arrays
            yield pytest.param(case, OLDEST, id=f"{case}-oldest")


@pytest.mark.ci_cases("in-place-oldest", "names-and-variance-newest")
@pytest.mark.parametrize(("case", "python"), list(accepted_cases()))
def test_app_is_accepted_with_its_own_aggregation(tmp_path, case, python):
    status, output = new(tmp_path, ACCEPTED[case], python=python)
    assert status == 0, output

    plan = json.loads(plan_text(tmp_path))
    step = (0.7, 0.6) if "momentum" in case else (1, 0)
    assert (plan["server_learning_rate"], plan["momentum"]) == step
    assert plan["weight_key"].replace("_", "-") == ("rows" if case == "loop" else "num-examples")
    assert ("zeroes_integers" in plan) == (case.startswith("in-place") or case == "legacy-names")
    assert ("does not clip" in output) == (case == "loop")


@pytest.mark.release
def test_clipping_is_refused_although_the_app_fails_on_the_updates_that_show_it(tmp_path):
    status, output = new(tmp_path, {"strategy": "Clipping", "habit": "overflow"})
    assert (status, "Clipping computes neither" in output) == (1, True), output


@pytest.mark.release
def test_failure_shows_the_log_and_the_traceback_and_says_that_the_replies_were_synthetic(tmp_path):
    status, output = new(tmp_path, {"habit": "typo"}, python=OLDEST)
    assert status == 1
    for part in ("the last words", "Traceback", "arrays.mean()", "synthetic replies", "habits_server.py, line"):
        assert part in output


@pytest.mark.release
def test_real_integer_is_used_only_if_it_is_accepted_and_needed(tmp_path):
    status, output = new(tmp_path, {"habit": "known-code"})
    assert (status, "--accept" in output, SECRET_CODE in output.rpartition("fails on")[2]) == (1, True, False), output
    status, output = new(tmp_path, {"habit": "known-code"}, "--accept", "code")
    assert status == 0, output

    status, output = new(tmp_path, {"strategy": "Echoing"}, "--accept", "code", "--force")
    assert status == 0, output
    assert SECRET_CODE not in plan_text(tmp_path)


@pytest.mark.release
def test_config_value_that_repeats_a_metric_is_refused_although_another_metric_is_an_index(tmp_path):
    status, output = new(tmp_path, {"strategy": "Echoing", "habit": "site-names"})
    assert (status, "code depends on the results" in output) == (1, True), output


@pytest.mark.release
@pytest.mark.timeout(600)
class TestStudies:
    @pytest.fixture(scope="class")
    @staticmethod
    def cluster(tmp_path_factory):
        with started(tmp_path_factory.mktemp("habits"), (NEWEST, OLDEST, OLDEST, OLDEST)) as cluster:
            yield cluster

    @pytest.mark.parametrize("case", ["in-place", "names-and-variance", "legacy-momentum"])
    def test_study_ends_with_the_result_of_flower(self, cluster, case):
        run_config = {"rounds": 2} | ACCEPTED[case]
        # As study new warns, a ServerApp that looks up a site's name would otherwise fail on NaN.
        options = ("--accept", "site") if "names" in case else ()
        start(cluster, case, HABITS, run_config, *options)
        output = cluster.run("study", "wait", case)
        assert cluster.view(case).server_app == "agreed", output

        model = Node(cluster["node0"].config_path).weights(case, "latest")
        expected = flower_result(HABITS, run_config, cluster.work_dir)
        assert model.keys() == expected.keys()
        for name, values in expected.items():
            np.testing.assert_allclose(model[name], values.astype(np.float64), rtol=1e-5, atol=1e-6)
