"""Runs every pair of the main settings that a study file accepts: in ``check``, in ``simulate`` and on real nodes."""

import itertools
import random
from pathlib import Path

import pytest

from appliance.demo.cluster import LocalCluster
from appliance.protocol.study_validation import find_study_error
from p2pfl_node import Node
from tests.results.small_studies import (
    CONFIG,
    NODES,
    TRAINED,
    build_study,
    node_files,
    run,
    simulate,
    workspace,
    write_study,
)

FACTORS = {
    "task": ["network", "regression", "trees", "images", "plugin", "custom-fit", "script", "statistics"],
    "privacy.epsilon": [None, 8.0],
    "privacy.exchange": ["sealed", "sum", "shared"],
    "delivery.compression": [None, "float16", "int8"],
    "aggregation.strategy": [None, "fedadam", "median"],
    "initial": [None, TRAINED],
}
EXPORTS = {
    "safetensors": FACTORS["task"],
    "committed": FACTORS["task"],
    "torch": ["network", "regression", "trees", "images", "plugin", "custom-fit"],
    "lightgbm": ["trees"],
    "peft": [],
}
"""The tasks that have each format. The others must refuse it."""


def _settings(case):
    settings = {key: value for key, value in case.items() if key != "task" and value is not None}
    if case["privacy.exchange"] == "shared":
        settings |= {"privacy.exchange": "sum", "privacy.site_metrics": "shared"}
    if case["task"] != "statistics":
        settings["rounds.quorum"] = NODES
    return settings


def _is_valid_file(case):
    # Tests are collected before a workspace has the code of a task. Its file has the same rules as a network's.
    task = case["task"] if case["task"] in ("trees", "statistics") else "network"
    return not find_study_error(build_study(task, _settings(case)))


def _is_refused_by_trainer(case):
    """DP-SGD supports neither a custom loop nor BatchNorm."""
    return case["task"] in ("custom-fit", "images") and case["privacy.epsilon"] is not None


def _pairs(case):
    return set(itertools.combinations(case.items(), 2))


def _cover_pairs():
    """Choose cases greedily. Those that run come first, so that a refusal stands for no pair that could run."""
    cases = [dict(zip(FACTORS, values, strict=True)) for values in itertools.product(*FACTORS.values())]
    valid = list(filter(_is_valid_file, cases))
    random.Random(0).shuffle(valid)
    running = [case for case in valid if not _is_refused_by_trainer(case)]

    chosen = []
    covered = set()
    for candidates in (running, valid):
        while True:
            best = max(candidates, key=lambda case: len(_pairs(case) - covered))
            if _pairs(best) <= covered:
                break
            chosen.append(best)
            covered.update(_pairs(best))
    return chosen


def _name(case):
    return "-".join(str(value) for value in case.values() if value is not None)


CASES = _cover_pairs()


@pytest.fixture(scope="module", autouse=True)
def _workspace(tmp_path_factory):
    with workspace(tmp_path_factory.mktemp("pairs")):
        yield


@pytest.fixture(scope="module")
def node(_workspace):
    with LocalCluster.running(node_files()):
        yield Node(node_files()[0])


def _assert_runs_or_is_refused(case, status, output):
    if _is_refused_by_trainer(case):
        assert status == 1, output
        assert "privacy.epsilon" in output.partition("Error: ")[2]
    else:
        assert status == 0, output


def test_cases_cover_all_accepted_pairs():
    """A rule that refuses a released combination would otherwise only remove its case."""
    assert len({pair for case in CASES for pair in _pairs(case)}) == 157


@pytest.mark.ci_cases(
    "statistics-sum", "trees-shared", "network-sum-int8-trained", "custom-fit-8.0-sum-int8-fedadam-trained"
)
@pytest.mark.parametrize("case", CASES, ids=_name)
def test_check_and_simulate_run_or_refuse_a_study(case):
    checked = run("check", write_study(case["task"], _settings(case)), *CONFIG)
    _assert_runs_or_is_refused(case, checked.exit_code, checked.output)

    simulated = simulate(case["task"], _settings(case))
    _assert_runs_or_is_refused(case, simulated.status, simulated.output)


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize("case", CASES, ids=_name)
def test_cluster_finishes_and_exports_a_study(node, case):
    name = f"case{CASES.index(case)}"
    file = write_study(case["task"], _settings(case) | {"name": name})

    started = run("study", "start", file, "--wait", *CONFIG)
    _assert_runs_or_is_refused(case, started.exit_code, started.output)
    if _is_refused_by_trainer(case):
        return
    if case["task"] == "statistics":
        assert node.result(name)
        return

    models = node.models(name)
    assert models[-1]["digest"] != models[0]["digest"]
    for form, tasks in EXPORTS.items():
        out = Path(f"{name}.{form}")
        exported = run("model", "export", "latest", "--study", name, "--format", form, "--out", out, *CONFIG)
        is_supported = case["task"] in tasks
        assert exported.exit_code == (0 if is_supported else 1), exported.output
        assert out.exists() == is_supported
