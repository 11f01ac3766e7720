"""Sites learn at their approval whether they can run a study, on real nodes that require approvals."""

import contextlib
import random

import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(300)

SITES = ["node0", "node1", "node2", "node3"]
OPTIONS = {"label": "death", "classes": ["0", "1"], "numbers": ["age"], "categories": {"size": ["small", "large"]}}
SUMMARY = {"numbers": ["age"], "categories": OPTIONS["categories"], "analyses": [{"method": "summary"}]}
SCRIPT = """\
import csv, os
import numpy as np
from p2pfl_node import Site

directory, name = os.path.split(os.environ["P2PFL_DATA"])
open(f"{directory}/read/{name}", "w").close()
ages = [row["age"] for row in csv.DictReader(open(os.environ["P2PFL_DATA"]))]
for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights["w"] + 1}, samples=len(ages), metrics={"loss": 1.0})
"""


def write_table(cluster, site, *, age="age", sizes=("small", "large"), oldest=90, last_row=""):
    rng = random.Random(site)
    rows = [f"{rng.uniform(40, oldest):.2f},{rng.choice(sizes)},{rng.randrange(2)}\n" for _ in range(400)]
    export = cluster.work_dir / "export"
    export.write_text(f"{age},size,death\n" + "".join(rows) + last_row)
    return export.rename(cluster.work_dir / f"{site}.csv")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with contextlib.closing(BundleCluster(tmp_path_factory.mktemp("ready"), 4, accept_code=False)) as cluster:
        for node in cluster.nodes.values():
            data = {"table": Data("table", write_table(cluster, node.name))}
            node.reconfigure(data=data, studies=replace(node.config.studies, accept="ask"))
        cluster.start()
        cluster.wait_leader()
        yield cluster


@pytest.fixture(autouse=True)
def _stop_studies(cluster):
    yield
    for details in cluster["node0"].api.studies():
        if details.view.state != "finished":
            Node(cluster["node0"].config_path).stop(details.study.name)


def start(cluster, name, *, task=None, privacy=None, **settings):
    study = {
        "name": name,
        "task": {"name": "tabular", "data": "table", "options": OPTIONS, **(task or {})},
        "privacy": {"exchange": "sum", "sites": SITES, **(privacy or {})},
        **settings,
    }
    if "kind" not in study["task"]:
        study.setdefault("rounds", {"last": 2, "interval_s": 0.0})
    Node(cluster["node0"].config_path).start(study)
    until(lambda: all(name in cluster[site].api.status().readiness for site in SITES), "all sites have the study")


def approve(cluster, name, site="node3"):
    return cluster.run("study", "approve", name, node=site)


def await_kinds(cluster, name, *kinds):
    """Wait until the author sees exactly these kinds of problem at node3."""

    def seen():
        return tuple(problem.kind for problem in cluster.view(name).problems if problem.node == "node3")

    until(lambda: seen() == kinds, f"the author sees {kinds}", within_s=90, every_s=0.3)


@pytest.mark.release
def test_site_without_a_column_is_warned_skipped_and_named(cluster):
    write_table(cluster, "node3", age="years")
    start(cluster, "first")
    assert "missing here nothing" not in cluster.run("study", "show", "first", node="node3")

    assert "has no column age" in approve(cluster, "first")
    await_kinds(cluster, "first", "missing-column")
    assert b"years" not in cluster["node0"].api.get("/v1/status")

    assert "Warning" not in approve(cluster, "first", "node1")
    assert "Warning" not in approve(cluster, "first", "node2")
    for command in (["wait", "first"], ["list"], ["result", "first"]):
        output = cluster.run("study", *command)
        assert "3 of 4 sites" in output
        assert "node3" in output
    assert "lacks a column" in output

    start(cluster, "exam", initial="study:first", rounds={"last": 0})
    for site in SITES[1:]:
        assert ("Warning" in approve(cluster, "exam", site)) is (site == "node3")
    cluster.wait_state("exam", "finished", within_s=60)  # long before its deadline


@pytest.mark.release
def test_problem_of_an_analysis_follows_the_table_without_a_restart(cluster):
    write_table(cluster, "node3", sizes=("T1", "T2"))
    start(cluster, "count", task={"name": "statistics", "kind": "analysis", "options": SUMMARY})

    with pytest.warns(UserWarning, match="size"):
        Node(cluster["node3"].config_path).approve("count")
    await_kinds(cluster, "count", "unlisted-values")

    write_table(cluster, "node3")
    await_kinds(cluster, "count")


@pytest.mark.release
def test_other_code_for_a_selected_value_is_reported_also_at_the_last_approval(cluster):
    options = {"where": {"size": ["small", "large"]}, "analyses": [{"method": "count"}]}
    for site in ("node2", "node3"):
        write_table(cluster, site, sizes=("T1", "large"))
    start(cluster, "coded", task={"name": "statistics", "kind": "analysis", "options": options})

    assert "missing here nothing" not in cluster.run("study", "show", "coded", node="node3")
    assert "t1" in approve(cluster, "coded")
    await_kinds(cluster, "coded", "merged-categories")
    assert "Warning" not in approve(cluster, "coded", "node1")
    assert "t1" in approve(cluster, "coded", "node2")

    cluster.wait_state("coded", "finished", within_s=60)
    assert "at 2 of 4 sites" in " ".join(cluster.run("study", "result", "coded").split())
    write_table(cluster, "node2")


@pytest.mark.release
def test_dataset_needs_a_reload_and_then_its_cohort_and_codes_are_checked(cluster):
    write_table(cluster, "node3", oldest=60)
    for site in ("node0", "node3"):
        data = cluster[site].config.data
        cluster[site].reconfigure(data={**data, "added": data["table"]})
    cluster.run("reload")
    start(cluster, "old", task={"data": "added", "options": {**OPTIONS, "where": {"age": {"from": 65}}}})

    assert "p2pfl-node reload" in approve(cluster, "old")
    await_kinds(cluster, "old", "missing-dataset")
    cluster.run("reload", node="node3")
    await_kinds(cluster, "old", "small-cohort")

    write_table(cluster, "node3", sizes=("T1", "T2"))
    await_kinds(cluster, "old", "merged-categories")
    assert "size: 0 of" in approve(cluster, "old")


@pytest.mark.release
def test_private_dry_run_writes_nothing_and_hides_an_invalid_row(cluster):
    def files():
        state = cluster["node3"].config.state / "trainer"
        return {path: path.read_bytes() for path in state.rglob("*") if path.is_file()}

    write_table(cluster, "node3")
    before = files()
    start(cluster, "private", privacy={"epsilon": 4.0})
    assert "Warning" not in approve(cluster, "private")
    assert files() == before

    write_table(cluster, "node3", last_row="secret,small,1\n")
    api = cluster["node3"].api
    until(lambda: api.status().readiness["private"].state == "unknown", "the next dry run", within_s=90)
    assert "private" not in api.status().nodes["node3"].readiness_problems
    assert b"secret" not in api.get("/v1/status")


@pytest.mark.release
def test_program_is_tried_only_after_the_approval(cluster):
    write_table(cluster, "node3", age="years")
    source = cluster.work_dir / "source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT)
    (cluster.work_dir / "read").mkdir()
    cluster.run("study", "new", "script", "--bundle", source, "--task", "train.py", "--data", "table")
    cluster.run("study", "start", "script.toml")

    assert "missing here unknown" in cluster.run("study", "show", "script", node="node3")
    assert "KeyError" in approve(cluster, "script")
    await_kinds(cluster, "script", "dry-run-failed")
    assert sorted(path.name[:5] for path in cluster.work_dir.glob("read/*")) == ["node0", "node3"]

    write_table(cluster, "node3")
    await_kinds(cluster, "script")
