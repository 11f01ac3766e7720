"""Studies take turns on real nodes, with built-in trainers, bundled scripts and the sites' own programs."""

import contextlib
import functools
import itertools
from concurrent.futures import wait

import numpy as np
import pytest

from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.script_cluster import SHARED, ScriptCluster
from tests.end_to_end.process.test_bundles import edit
from tests.end_to_end.process.test_ported_programs import launch
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(300)

FIRST = {"w": np.zeros(1)}
COUNTING_SCRIPT = """\
import os, time
import numpy as np
from p2pfl_node import Site

trained = 0
for work in Site().work(first={"w": np.zeros(1)}):
    trained += work.kind == "train"
    while trained == 4 and not os.path.exists(GATE):
        time.sleep(0.1)
    work.submit({"w": work.weights["w"] + trained}, samples=20, metrics={"loss": 1.0})
"""


def digits_study(name, last):
    rounds = {"last": last, "interval_s": 0.0}
    return {"name": name, "task": {"name": "ann", "data": "digits"}, "rounds": rounds, "privacy": SHARED}


def test_built_in_studies_take_turns_and_wait_for_a_bundled_script(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        node = Node(cluster["node0"].config_path)

        node.start(digits_study("long", 1000))
        until(lambda: cluster.view("long").trained_rounds >= 2, "two rounds", within_s=120)
        node.start(digits_study("short", 1))
        cluster.wait_state("short", "finished")
        cluster.run("model", "rollback", "1", "--study", "long")

        source = tmp_path / "source"
        source.mkdir()
        gate = tmp_path / "gate"
        (source / "train.py").write_text(f"GATE = {str(gate)!r}\n{COUNTING_SCRIPT}")
        cluster.run("study", "new", "script", "--bundle", source, "--task", "train.py")
        cluster.run("study", "start", edit(cluster, "script", last=12, patience=100))
        until(lambda: cluster.view("script").trained_rounds == 3, "three rounds of the script", within_s=120)

        assert cluster.view("long", "node1").behind == ["script"]
        assert "study pause script" in cluster.run("study", "list", node="node1")
        assert "--study" in cluster.invoke("model", "rollback", "1").stdout
        gate.touch()
        cluster.wait_state("script", "finished")
        assert np.asarray(node.weights("script", "latest")["w"]) == pytest.approx(sum(range(13)))

        trained = cluster.view("long").trained_rounds
        until(lambda: cluster.view("long").trained_rounds > trained, "the long study continues")


def start_script(cluster, name, last):
    rounds = {"last": last, "interval_s": 0.5, "watch": "loss"}
    cluster.client.start({"name": name, "task": {"name": "script"}, "privacy": SHARED, "rounds": rounds})


def submit(work):
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})


def test_own_programs_take_turns_only_if_they_name_their_studies(tmp_path):
    def train_one(site, study):
        for work in site.work(study, first=FIRST, until_finished=True):
            submit(work)

    def train_all(site):
        studies = []
        for work in site.work(first=FIRST):
            submit(work)
            if work.kind == "train":
                studies.append(work.study["name"])
            if (work.study["name"], work.kind) == ("second", "judge"):
                break
        return studies

    with ScriptCluster.started(tmp_path) as cluster:
        programs = [launch(cluster, functools.partial(train_one, study=study)) for study in ("long", "short")]
        start_script(cluster, "long", 1000)
        start_script(cluster, "short", 1)
        cluster.finish("short")
        cluster.client.stop("long")
        for futures in programs:
            wait(futures.values(), 60)

        futures = launch(cluster, train_all)
        start_script(cluster, "first", 1000)
        start_script(cluster, "second", 2)
        until(lambda: cluster["node1"].api.study("first").view.trained_rounds >= 20, "20 rounds", within_s=120)
        assert cluster["node1"].api.study("second").view.behind == ["first"]
        cluster.client.stop("first")
        for future in futures.values():
            assert [name for name, _ in itertools.groupby(future.result(60))] == ["first", "second"]
