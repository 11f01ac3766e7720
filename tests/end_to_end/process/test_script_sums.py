"""A script sums over real nodes before it trains, under its study's one approval."""

import contextlib
import csv
import json
import os
import re
import runpy
import signal
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from appliance.evidence import check
from appliance.protocol.settings import Data
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(1200)

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples/common_scaler.py"
HOSPITALS = sorted((ROOT / "bench/hospitals").glob("*.csv"))
SCRIPT = """\
import os, sys
import numpy as np
from p2pfl_node import Site, federated_sum

rows = np.loadtxt(os.environ["P2PFL_DATA"], ndmin=1)
width = federated_sum(count=len(rows), total=rows.sum())["count"]
squares = federated_sum(squares=np.zeros(width) + (rows**2).sum())["squares"]  # SUM
with Site() as site:
    for work in site.work(initial={"w": squares.astype("float32")}):
        work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0}, validation_samples=20)
"""


@contextlib.contextmanager
def cluster_with(folder, tables):
    """Yield a cluster whose operators approve each study, with one node for each table."""
    with contextlib.closing(BundleCluster(folder, len(tables), accept_code=False)) as cluster:
        for node, content in zip(cluster.nodes.values(), tables, strict=True):
            table = folder / f"{node.name}.csv"
            table.write_text(content)
            node.reconfigure(data={"table": Data("table", table)}, studies=replace(node.config.studies, accept="ask"))
        cluster.start()
        cluster.wait_leader()
        yield cluster


def approve(cluster, name, sites, *options):
    """Approve the study or the amendment that node0 has, and return the last site's review."""
    details = cluster["node0"].api.study(name)
    study = details.amended or details.study
    for site in sites:
        until(lambda site=site: study.digest[7:19] in cluster.invoke("study", "show", name, node=site).stdout, "it")
        until(lambda site=site: not cluster.invoke("study", "code", name, node=site).returncode, "its code")
        review = cluster.run("study", "show", name, node=site)
        cluster.run("study", "approve", name, "--digest", study.digest, *options, node=site)
    return review


def start(cluster, name, code, *options):
    script = cluster.work_dir / name / "train.py"
    script.parent.mkdir()
    script.write_text(code)
    cluster.run("study", "new", name, script, *options)
    file = cluster.work_dir / f"{name}.toml"
    file.write_text(re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", file.read_text()))
    cluster.run("study", "start", file)
    return script


def export(cluster, name):
    out = cluster.work_dir / f"{name}.safetensors"
    cluster.run("model", "export", "latest", "--study", name, "--out", out, "--force")
    return load_file(out)


def verify_evidence(cluster, name):
    out = cluster.work_dir / f"{name}.evidence.json"
    cluster.run("evidence", name, "--out", out)
    return check.check(out, cluster["node0"].config.identity.ca, [])


def test_totals_shape_the_model_reach_a_late_site_and_survive_no_change(tmp_path):
    sites = ["--site=node0", "--site=node1", "--site=node2"]
    with cluster_with(tmp_path, ["1\n2\n", "3\n", "4\n5\n", "100\n"]) as cluster:
        script = start(cluster, "first", SCRIPT, "--rounds", 1, *sites)
        assert "exact totals" in approve(cluster, "first", ["node1", "node2"])
        cluster.run("study", "wait", "first")
        assert export(cluster, "first")["w"].tolist() == [56.0] * 5
        cluster.run("study", "approve", "first", node="node1")  # by name, so its review must still hold

        script.write_text(SCRIPT.replace("rows**2", "rows**3"))
        assert "what is summed" in cluster.invoke("study", "amend", "first", script, "--rounds", 2).stdout
        assert cluster.view("first").amendment is None

        script.write_text(SCRIPT.replace("# SUM", "# the same sum"))
        cluster.run("study", "amend", "first", script, "--rounds", 2, "--add-site", "node3")
        approve(cluster, "first", ["node1", "node2", "node3"])
        until(lambda: cluster.view("first").trained_rounds == 2, "the extension", within_s=120)
        cluster.run("study", "wait", "first")
        assert cluster["node0"].lineage("first")[-1].updates == 4
        assert export(cluster, "first")["w"].tolist() == [57.0] * 5
        assert sum("federated_sum over 3 sites" in line for line in verify_evidence(cluster, "first")) == 2

        start(cluster, "second", SCRIPT.replace("np.zeros(width)", "np.zeros(len(rows))"), "--rounds", 1, *sites)
        assert "has changed since first" not in approve(cluster, "second", ["node2"])
        (tmp_path / "node2.csv").write_text("4\n")
        approve(cluster, "second", ["node1"])
        until(lambda: "node2" in cluster.view("second").failures, "node2 keeps its changed rows", within_s=120)
        assert cluster.view("second").sums == 0
        assert "has changed since first" in approve(cluster, "second", ["node2"], "--allow-difference")
        waited = cluster.invoke("study", "wait", "second")
        assert waited.returncode == 1
        assert re.findall(r"float\[\d\]", waited.stdout)[-2:] == ["float[2]", "float[1]"]
        assert any(line.startswith("FAILED") for line in verify_evidence(cluster, "second"))


@pytest.mark.release
def test_one_approval_leads_from_a_common_scaler_to_the_table_despite_kills(tmp_path):
    sites = [f"node{number}" for number in range(4)]
    tables = [path.read_text() for path in HOSPITALS]
    hold = tmp_path / "hold"
    hold.touch()
    wait = f"    while os.path.exists({str(hold)!r}):\n        __import__('time').sleep(0.05)\n"
    code = EXAMPLE.read_text().replace("    squares = ", f"{wait}    squares = ")
    example = runpy.run_path(EXAMPLE)

    with cluster_with(tmp_path, [*tables, tables[1]]) as cluster:
        options = [f"--site={site}" for site in sites]
        start(cluster, "heart", code, "--alone", "--rounds", 3, *options, "--", "--epochs", 3)
        approve(cluster, "heart", sites[1:])
        until(lambda: cluster.view("heart").sums == 1, "the first sum", within_s=240)

        leader = cluster.wait_leader()
        site = next(cluster[name] for name in reversed(sites) if name != leader.name)
        for node in (leader, site):
            node.kill()
        for pid in cluster.processes("train.py"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        cluster.start(leader.name, site.name)
        hold.unlink()
        cluster.run("study", "wait", "heart")

        model = export(cluster, "heart")
        rows = [example["read"](path)[0] for path in HOSPITALS]
        pooled = torch.cat([each[torch.arange(len(each)) % 3 != 0] for each in rows])
        mean, std = example["fit_scaler"](pooled)
        torch.testing.assert_close((model["mean"], model["std"]), (mean.float(), std.float()), rtol=0, atol=0)
        assert not [line for line in verify_evidence(cluster, "heart") if "UNSIGNED" in line]

        def has_table():
            gains = cluster["node0"].api.summary("heart").gains
            return all(each.state in ("done", "withheld") for each in gains.sites)

        until(has_table, "every site has trained alone", within_s=400)
        cluster.run("study", "result", "heart", "--out", "report")
        with (tmp_path / "report/gains.csv").open(encoding="utf-8-sig") as file:
            alone = [row for row in csv.DictReader(file) if row["model"] == "alone" and row["value"]]
        data = [f"--data=table:{site}.csv" for site in sites]
        printed = cluster.invoke("simulate", "heart/train.py", *data, "--alone", "--json", "--", "--epochs", 3).stdout
        simulated, _ = json.JSONDecoder().raw_decode(printed, printed.index("{"))
        expected = {each["name"]: each["alone"] for each in simulated["sites"]}
        assert len({row["site"] for row in alone if row["metric"] == "loss"}) >= 2  # a small class withholds others
        for row in alone:
            assert float(row["value"]) == expected[row["site"]][row["metric"]]

        network = example["Network"](torch.zeros(10), torch.zeros(10))
        network.load_state_dict(model)
        x, y = example["read"](tmp_path / "node4.csv")
        assert (network(x).argmax(1) == y).float().mean() > 0.7

        cluster.run("study", "new", "exam", "--evaluate", "heart", "--site=node0", "--site=node1", "--site=node4")
        cluster.run("study", "start", "exam.toml")
        approve(cluster, "exam", ["node1", "node4"])
        cluster.run("study", "wait", "exam")
        results = cluster.view("exam").site_results
        assert results["node4"].metrics == results["node1"].metrics
