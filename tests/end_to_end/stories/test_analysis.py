"""Analyses on four real nodes equal statsmodels and lifelines on the pooled rows, also if processes are killed."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from appliance.common.ids import compute_digest
from appliance.evidence import check
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from tests.end_to_end.process.cluster import cli, plan
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.analysis_reference import largest_differences, split_into_sites

WITHIN_S = 120.0
HEALTH_TERMS = ["lncoins", "lpi", "disea", "idp"]
HEALTH = {
    "numbers": ["mdvis", "fmde", "lncoins", "lpi", "disea"],
    "categories": {"idp": [0, 1], "hlthp": [0, 1]},
    "analyses": [
        {"method": "linear", "outcome": "fmde", "terms": HEALTH_TERMS},
        {"method": "logistic", "outcome": "hlthp", "terms": HEALTH_TERMS},
        {"method": "poisson", "outcome": "mdvis", "terms": HEALTH_TERMS},
    ],
}
BREAST = {
    "numbers": ["age", "tsize", "pnodes", "progrec", "time"],
    "categories": {"horTh": ["no", "yes"], "tgrade": ["I", "II", "III"], "cens": [0, 1]},
    "analyses": [
        {"method": "survival", "time": "time", "event": "cens", "by": "horTh", "step": 1, "until": 2700},
        {
            "method": "cox",
            "time": "time",
            "event": "cens",
            "terms": ["age", "tsize", "pnodes", "progrec", "tgrade", "horTh"],
        },
    ],
}


def start(cluster, name, data, options, **settings):
    task = TaskSettings("statistics", data, options=options, kind="analysis")
    cluster.wait_leader().api.start_study(Study(name=name, task=task, privacy=Privacy("sum"), **settings), None)


def wait_view(node, name, condition, what):
    def find():
        status = node.status()
        return status and next((each for each in status.studies if each.name == name and condition(each)), None)

    return until(find, f"{name} at {node.name}: {what}", within_s=WITHIN_S)


def wait_result(cluster, name):
    """Return the result, which every node must have."""
    for node in cluster.nodes.values():
        view = wait_view(node, name, lambda view: view.state == "finished", "it ends")
        assert not view.has_failed, view.text
    first, *others = (node.api.result(name) for node in cluster.nodes.values())
    assert all(other == first for other in others)
    assert first.sites == sorted(cluster.nodes)
    assert first.sums <= 12 + 6  # each of three comparisons with earlier studies takes two sums
    return first


def task_processes(cluster):
    threads = Path(f"/proc/{cluster._trainer.pid}/task").glob("*/children")
    return [int(child) for thread in threads for child in thread.read_text().split()]


def kill_leader_and_trainer(cluster, trainer):
    leader = cluster.wait_leader()
    leader.kill()
    with contextlib.suppress(ProcessLookupError):  # a task process exits by itself when its analysis is paused
        os.kill(trainer, signal.SIGKILL)
    cluster.wait_leader(other_than=leader)
    cluster.start(leader.name)


def run_with_kills(cluster, name):
    start(cluster, name, "breast", BREAST, rounds=Rounds(interval_s=0.5))
    wait_view(cluster.wait_leader(), name, lambda view: view.sums >= 1, "the first sum")
    trainer = task_processes(cluster)[0]
    os.kill(trainer, signal.SIGSTOP)  # keeps the next sum open

    def is_open(view):
        return view.state == "training" and sum(site.state == "finished" for site in view.sites.values()) == 3

    try:
        sums = wait_view(cluster.wait_leader(), name, is_open, "three sites have contributed").sums
    finally:
        kill_leader_and_trainer(cluster, trainer)

    leader = cluster.wait_leader()
    wait_view(leader, name, lambda view: view.sums > sums, "the interrupted sum")
    leader.api.submit_request(SetStudyState(name, "pause"))
    kill_leader_and_trainer(cluster, task_processes(cluster)[0])
    leader = cluster.wait_leader()
    assert not leader.api.study(name).view.has_result
    leader.api.submit_request(SetStudyState(name, "resume"))
    return wait_result(cluster, name)


def run(*command, status=0):
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:Starting with pandas version 4")  # from lifelines
def test_analyses_equal_pooled_references_survive_kills_and_can_be_recomputed(make_cluster, tmp_path):
    health = pytest.importorskip("statsmodels.datasets.randhie").load_pandas().data
    breast = pytest.importorskip("lifelines.datasets").load_gbsg2()
    tables = {"health": split_into_sites(health, "disea"), "breast": split_into_sites(breast, "age")}
    cluster = make_cluster(plan(4, exchange="sum"))
    for number, node in enumerate(cluster.nodes.values()):
        for name, table in tables.items():
            table[table.site == number].drop(columns="site").to_csv(node.folder / f"{name}.csv", index=False)
        node.reconfigure(data=node.config.data | {name: Data("table", node.folder / f"{name}.csv") for name in tables})
    cluster.start()
    cluster.wait_version(1)
    node = cluster["node0"]
    (training,) = node.api.studies()
    assert training.study.is_endless

    start(cluster, "health", "health", HEALTH)
    results = {"health": wait_result(cluster, "health")}
    versions = len(node.lineage(training.study.name))
    until(lambda: len(node.lineage(training.study.name)) > versions, "the training continues", within_s=WITHIN_S)
    node.api.submit_request(SetStudyState(training.study.name, "stop"))

    start(cluster, "breast", "breast", BREAST)
    results["breast"] = wait_result(cluster, "breast")
    for name, options in (("health", HEALTH), ("breast", BREAST)):
        differences = largest_differences(results[name].tables, options, tables[name])
        assert len(differences) >= 3
        assert max(differences.values()) < 1e-7, differences

    assert run_with_kills(cluster, "killed").digest == results["breast"].digest

    plain, full = tmp_path / "plain.json", tmp_path / "full.json"
    export = cli("evidence", "killed", "--config", node.config_path, "--out")
    assert not run(*export, plain).stderr
    assert "counts of 1" in run(*export, full, "--totals").stderr
    assert not {"totals", "result"} & json.loads(plain.read_text()).keys()
    signed = compute_digest(json.loads(full.read_text())["result"].encode())
    for each in cluster.nodes.values():
        assert "Traceback" not in each.log()
    cluster.close()

    ca, founders = cluster.folder / "ca/ca.pem", f"--founders={','.join(cluster.nodes)}"
    report = run(sys.executable, check.__file__, plain, ca, founders).stdout
    assert f"{', '.join(cluster.nodes)}: {signed}" in report
    assert "recomputed: " in run(*cli("evidence", "--recompute", full, "--trust", ca, founders)).stdout
    assert "--totals" in run(*cli("evidence", "--recompute", plain, "--trust", ca, founders), status=1).stderr
