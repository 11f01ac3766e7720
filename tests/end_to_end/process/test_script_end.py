"""A bundle's script on real nodes: the code after its loop, its log, and what its site learns of a failure."""

import contextlib
import re
import shlex

import pytest

from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.script_end_helpers import edit, workspace
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(300)

SCRIPT = """\
import argparse, os, pathlib, time
import numpy as np
from p2pfl_node import Site

parser = argparse.ArgumentParser()
parser.add_argument("--key", default="w")
parser.add_argument("--gate", default=".")
arguments = parser.parse_args()
print("rows are loaded")
for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights[arguments.key] + 1}, samples=20, metrics={"loss": 1.0})

while not os.path.exists(arguments.gate):
    time.sleep(0.1)
pathlib.Path("predictions.csv").touch()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with contextlib.closing(BundleCluster(tmp_path_factory.mktemp("scripts"), 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def new_script(cluster, name, **values):
    source = cluster.work_dir / f"{name}-source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT)
    cluster.run("study", "new", name, "--bundle", source, "--task", "train.py")
    edit(cluster, name, **values)
    return source / "train.py"


def has_note(cluster, name, node, words):
    return any(words in note for note in cluster.view(name, node).notes)


@pytest.mark.release
def test_script_finishes_after_its_loop_while_other_studies_run_unless_it_is_refused(cluster):
    gate = cluster.work_dir / "gate"
    new_script(cluster, "slow", arguments=["--gate", str(gate)])
    cluster.run("study", "start", "slow.toml")
    assert "with the arguments --gate" in cluster.run("study", "show", "slow")
    cluster.wait_state("slow", "finished")

    # The second task makes each task process exit.
    for name in ("task1", "task2"):
        cluster.run("study", "new", name, "--template", "pytorch", "--bundle", f"{name}-source")
        edit(cluster, name)
        cluster.run("study", "start", f"{name}.toml", "--wait")
    assert all(cluster.view("slow", node).is_script_running for node in cluster.nodes)

    cluster.run("study", "refuse", "slow", node="node2")
    until(lambda: has_note(cluster, "slow", "node2", "refused"), "the refusal ends the script", within_s=10)
    gate.touch()
    assert "script" not in cluster.run("study", "wait", "slow")
    assert (workspace(cluster, "slow", "node0") / "predictions.csv").exists()
    assert not (workspace(cluster, "slow", "node2") / "predictions.csv").exists()
    assert "rows are loaded" in (workspace(cluster, "slow", "node1") / "program-output.log").read_text()
    until(lambda: not cluster.processes("train.py"), "the scripts to exit")


@pytest.mark.release
def test_script_is_killed_at_the_deadline_and_wait_says_so(cluster):
    new_script(cluster, "endless", arguments=["--gate", "never"], deadline_s=15.0)
    output = cluster.run("study", "start", "endless.toml", "--wait")
    assert "was killed 15 s after" in output
    until(lambda: not cluster.processes("train.py"), "the scripts to end")


@pytest.mark.release
def test_failure_in_the_first_pass_shows_its_traceback_and_check_says_how_to_apply_the_fix(cluster):
    script = new_script(cluster, "typo", arguments=["--key", "W"])
    for command in (["check"], ["simulate", "--sites", "3"]):
        result = cluster.invoke(*command, "typo.toml")
        assert result.returncode == 1
        for expected in ("rows are loaded", 'File "train.py", line 11', "KeyError: 'W'"):
            assert expected in result.stdout
    assert "KeyError: 'W' (train.py, line 11)" in cluster.invoke("study", "start", "typo.toml").stdout
    assert "Traceback" in (workspace(cluster, "typo", "node0") / "program-output.log").read_text()

    script.write_text(SCRIPT.replace("arguments.key", "arguments.key.lower()"))
    [command] = re.findall(r"(?m)^ +p2pfl-node (study new .*)$", cluster.invoke("check", "typo.toml").stdout)
    cluster.run(*shlex.split(command))
    assert "trained on 20 samples" in cluster.run("check", "typo.toml")


@pytest.mark.release
def test_stopping_the_trainer_ends_the_script_and_its_site_says_so(cluster):
    """It comes last, because it leaves the cluster without a trainer."""
    new_script(cluster, "stopped", arguments=["--gate", "never"])
    cluster.run("study", "start", "stopped.toml")
    until(lambda: cluster.trainer_log.read_text().count("study stopped has finished") == 3, "the end", within_s=120)
    cluster._trainer.terminate()
    assert cluster._trainer.wait(30) == 0
    assert "the trainer was stopped" in cluster.run("study", "wait", "stopped")
    assert "the trainer was stopped" in cluster.run("study", "show", "stopped", node="node1")
