"""Studies that carry a task, an analysis or a script, on real nodes whose sites have none of the code."""

import contextlib
import hashlib
import json
import os
import re
import signal

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR
from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.bundles_helpers import OTHERS, SECRET, edit, new_script, workspaces
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(300)

FAILING_LINE = 10


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Its sites have ``accept = "all"``, and node1 has a module in ``studies.code`` that no bundle may import."""
    folder = tmp_path_factory.mktemp("bundles")
    with contextlib.closing(BundleCluster(folder, 3, accept_code=False)) as cluster:
        for number, node in enumerate(cluster.nodes.values()):
            table, code = folder / f"{node.name}.csv", folder / f"{node.name}-code"
            table.write_text("age\n" + "".join(f"{20 + number + row % 7}.5\n" for row in range(30)))
            table.with_suffix(".id").write_text(SECRET)
            code.mkdir()
            (code / "site_helper.py").write_text("")
            node.reconfigure(data={"table": Data("table", table)}, studies=replace(node.config.studies, code=code))
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start_and_approve(cluster, name):
    cluster.run("study", "start", f"{name}.toml")
    for node in OTHERS:
        until(lambda node=node: cluster.invoke("study", "approve", name, node=node).returncode == 0, "the approval")


def failure_at(cluster, name, node):
    def texts():
        return [each.what for each in cluster.view(name).problems if (each.kind, each.node) == ("code-failed", node)]

    return until(texts, "the proposer sees the failure", within_s=60)[0]


def test_script_runs_only_after_a_review_that_accept_all_does_not_replace(cluster):
    listed = new_script(cluster, "script")
    assert "helpers/step.py" in listed
    assert "trained on 20 samples" in cluster.run("check", "script.toml")
    assert "2 1.0000" in cluster.run("simulate", "script.toml", "--sites", "3")
    cluster.run("study", "start", "script.toml")
    until(lambda: cluster.invoke("study", "code", "script", node="node1").returncode == 0, "node1 has the code")
    assert "helpers/step.py train.py" in cluster.run("study", "show", "script", node="node1")
    cluster.run("study", "code", "script", "--out", "review", node="node1")
    review = cluster.work_dir / "review"
    assert sorted(path.name for path in review.rglob("*.*")) == ["step.py", "train.py"]
    bundle = cluster["node1"].api.study("script").study.task.bundle
    assert bundle == f"sha256:{hashlib.sha256((review / 'SHA256SUMS').read_bytes()).hexdigest()}"

    # A study without code is approved automatically, so the sites have had the time to approve this one too.
    cluster.run("study", "new", "table1", "--template", "statistics", "--yes")
    cluster.run("study", "start", "table1.toml", "--wait")
    assert cluster.view("script").lacks == 2
    assert not any(workspaces(cluster, "script", node) for node in OTHERS)

    for node in OTHERS:
        cluster.run("study", "approve", "script", node=node)
    cluster.run("study", "wait", "script")
    np.testing.assert_allclose(np.asarray(Node(cluster["node1"].config_path).weights("script", "latest")["w"]), 2)
    until(lambda: all((workspaces(cluster, "script", node)[0] / "finished").exists() for node in OTHERS), "its end")
    until(lambda: not cluster.processes("train.py"), "the scripts to exit")
    cluster.run("evidence", "script")
    assert bundle in json.loads((cluster.work_dir / "script-evidence.json").read_text())["study"]


def test_other_version_of_a_package_reaches_the_result_even_of_a_private_study(cluster):
    new_script(cluster, "versions", step=0.5, privacy='epsilon = 8.0\n[task.requirements]\npytest = "0.1"\n')
    path = cluster.work_dir / "versions.toml"
    path.write_text(re.sub(r"(?m)^site_metrics.*", "", path.read_text()))
    start_and_approve(cluster, "versions")
    cluster.run("study", "wait", "versions")

    assert f"pytest 0.1, but this site has {pytest.__version__}" in cluster.run("study", "show", "versions")
    assert f"pytest 0.1; it ran with {pytest.__version__} at node0" in cluster.run("study", "result", "versions")


@pytest.mark.release
def test_failure_shows_the_proposer_its_type_and_line_but_only_the_site_its_message(cluster):
    new_script(cluster, "fails", step=2.0, options='fails = "node2"')
    start_and_approve(cluster, "fails")
    assert f"KeyError in train.py, line {FAILING_LINE}" in failure_at(cluster, "fails", "node2")
    assert SECRET in cluster["node2"].api.get("/v1/status").decode()
    for node in ("node0", "node1"):
        seen = b"".join(map(cluster[node].api.get, ("/v1/status", "/v1/studies"))).decode() + cluster[node].log()
        assert SECRET not in seen
        assert "PatientError" not in seen

    # Revoking the approval ends the program that waits for the round.
    def running(node, word):
        cwd = workspaces(cluster, "fails", node)[0].resolve()
        return [pid for pid in cluster.processes(word) if os.path.realpath(f"/proc/{pid}/cwd") == str(cwd)]

    [refused_child] = running("node1", "child-of-script")
    [child] = running("node0", "child-of-script")
    cluster.run("study", "refuse", "fails", node="node1")
    until(lambda: not running("node1", "train.py"), "the program to end")
    assert not os.path.exists(f"/proc/{refused_child}")

    # Its children end also if its subreaper is killed.
    assert os.path.exists(f"/proc/{child}/cwd")
    os.kill(os.getpgid(running("node0", "train.py")[0]), signal.SIGKILL)
    until(lambda: not os.path.exists(f"/proc/{child}"), "the script's child to end")
    cluster.run("study", "stop", "fails")

    new_script(cluster, "private", step=3.0, options='fails = "node2"', privacy="epsilon = 1.0\n")
    start_and_approve(cluster, "private")
    status = until(
        lambda: (each := cluster["node0"].status()).nodes["node2"].data_problems.get("private") and each, "it"
    )
    assert "private" not in status.nodes["node2"].code_failures
    difference = cluster.run("study", "code", "private", "--diff", "fails", node="node1")
    assert "-STEP = 2.0 +STEP = 3.0" in difference
    assert "+epsilon = 1.0" in difference
    assert "train.py: changed" not in difference
    cluster.run("study", "stop", "private")


@pytest.mark.release
def test_task_trains_and_exports_only_where_it_is_approved(cluster):
    cluster.run("study", "new", "task", "--template", "pytorch", "--bundle", "task-source")
    with (cluster.work_dir / "task-source" / "task_task.py").open("a") as file:
        file.write("import os\nopen(os.path.join(os.path.dirname(__file__), f'{os.getpid()}.pid'), 'w').close()\n")
    cluster.run("study", "new", "task", "--from", "task.toml")
    edit(cluster, "task", last=1)
    start_and_approve(cluster, "task")
    cluster.run("study", "wait", "task")
    export = "model", "export", "latest", "--study", "task", "--force", "--out", "model"
    [loaded] = (cluster["node2"].config.state / "trainer" / SCRATCH_DIR).glob("*/*/*/*.pid")
    until(lambda: any((each / loaded.name).exists() for each in workspaces(cluster, "task", "node2")), "its output")
    assert os.path.exists(f"/proc/{loaded.stem}")
    cluster.run("study", "refuse", "task", node="node2")
    until(lambda: not os.path.exists(f"/proc/{loaded.stem}"), "the process with the code to end")
    assert "refused" in cluster.invoke(*export, "--complete", node="node2").stdout
    cluster.run(*export, node="node2")
    cluster.run(*export, "--complete", node="node1")
    cluster.run("check", "task.toml")


def test_task_can_not_import_from_the_code_directory_of_a_site(cluster):
    cluster.run("study", "new", "imports", "--template", "pytorch", "--bundle", "imports-source")
    with (cluster.work_dir / "imports-source" / "imports_task.py").open("a") as file:
        file.write("import site_helper\n")
    assert "has changed" in cluster.run("study", "start", "imports.toml")
    cluster.run("study", "delete", "imports", "--yes")
    cluster.run("study", "new", "imports", "--from", "imports.toml")
    result = cluster.invoke("study", "start", "imports.toml")
    assert (result.returncode, "site_helper" in result.stdout) == (1, True)


@pytest.mark.release
def test_analysis_runs_survives_a_restart_and_is_recomputed_from_the_reviewed_files(cluster):
    cluster.run("study", "new", "mean", "--template", "analysis", "--bundle", "mean-source", "--yes")
    assert "23.33" in cluster.run("simulate", "mean.toml", "--data", "table:node0.csv", "--sites", "1")
    cluster["node2"].kill()
    cluster.run("study", "start", "mean.toml")
    cluster.start("node2")
    for node in OTHERS:
        until(lambda node=node: cluster.invoke("study", "approve", "mean", node=node).returncode == 0, "the approval")
    cluster.run("study", "wait", "mean")
    assert Node(cluster["node0"].config_path).result("mean")["mean"]["mean"] == pytest.approx([24.5 - 1 / 6])
    cluster.run("study", "code", "mean", "--out", "audited", node="node2")
    cluster.run("evidence", "mean", "--totals")
    trust = "--trust", cluster["node0"].config.identity.ca, "--founders", "node0,node1,node2"
    recompute = "evidence", "--recompute", "mean-evidence.json", *trust, "--code", "audited"
    assert "recomputed" in cluster.run(*recompute)
    (cluster.work_dir / "audited" / "mean_analysis.py").write_text("raise SystemExit")
    assert "was edited" in cluster.invoke(*recompute).stdout


@pytest.mark.release
def test_analysis_that_fails_without_rows_keeps_its_message_at_the_site(cluster):
    cluster.run("study", "new", "empty", "--template", "analysis", "--bundle", "empty-source", "--yes")
    source = cluster.work_dir / "empty-source" / "empty_analysis.py"
    failure = f"    if not len(values):\n        raise ValueError({SECRET!r})\n"
    source.write_text(source.read_text().replace("    (total,) = yield", f"{failure}    (total,) = yield"))
    cluster.run("study", "new", "empty", "--from", "empty.toml")
    start_and_approve(cluster, "empty")
    assert "ValueError in empty_analysis.py, line" in failure_at(cluster, "empty", "node1")
    assert SECRET not in cluster["node0"].api.get("/v1/studies").decode()
    cluster.run("study", "stop", "empty")
