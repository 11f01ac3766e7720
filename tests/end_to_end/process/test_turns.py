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
import numpy as np
from p2pfl_node import Site

trained = 0
for work in Site().work(initial={"w": np.zeros(1)}):
    trained += work.kind == "train"
    work.submit({"w": work.weights["w"] + trained}, samples=20, metrics={"loss": 1.0})
"""


def digits_study(name, last):
    rounds = {"last": last, "interval_s": 0.0}
    return {"name": name, "task": {"name": "ann", "data": "digits"}, "rounds": rounds, "privacy": SHARED}


@pytest.mark.release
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
        (source / "train.py").write_text(COUNTING_SCRIPT)
        for name, last in (("script", 300), ("script2", 1)):
            cluster.run("study", "new", name, "--bundle", source, "--task", "train.py")
            edit(cluster, name, last=last, patience=1000, interval_s=1.0)
        cluster.run("study", "start", "script.toml")
        until(lambda: cluster.view("script").trained_rounds >= 1, "a round of the script", within_s=120)

        # Creating their initial models must not end the script either.
        node.start(digits_study("later", 1))
        cluster.run("study", "start", "script2.toml")
        assert cluster.view("long", "node1").behind == ["script"]
        assert "study pause script" in cluster.run("study", "list", node="node1")
        assert "--study" in cluster.invoke("model", "rollback", "1").stdout

        rounds = cluster.view("script").trained_rounds + 2
        until(lambda: cluster.view("script").trained_rounds >= rounds, "further rounds of the script", within_s=60)
        cluster.run("study", "stop", "script")
        rounds = cluster.view("script").trained_rounds
        assert np.asarray(node.weights("script", "latest")["w"]) == pytest.approx(sum(range(rounds + 1)))
        for name in ("later", "script2"):
            cluster.wait_state(name, "finished")

        trained = cluster.view("long").trained_rounds
        until(lambda: cluster.view("long").trained_rounds > trained, "the long study continues")


def start_script(cluster, name, last):
    rounds = {"last": last, "interval_s": 0.5, "watch": "loss"}
    cluster.client.start({"name": name, "task": {"name": "script"}, "privacy": SHARED, "rounds": rounds})


def submit(work):
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})


@pytest.mark.release
def test_own_programs_take_turns_only_if_they_name_their_studies(tmp_path):
    def train_one(site, study):
        for work in site.work(study, initial=FIRST, until_finished=True):
            submit(work)

    def train_all(site):
        studies = []
        for work in site.work(initial=FIRST):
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
