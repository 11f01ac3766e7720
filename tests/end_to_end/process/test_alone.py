"""``study new --alone`` on three real nodes: the table has the figures of ``simulate --alone``, despite kills."""

import contextlib
import csv
import json
import re

import pytest

from appliance.protocol.settings import Data
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

SCRIPT = """
import os, sys, time
from pathlib import Path
import torch
from torch import nn
from p2pfl_node import federate, federated_sum

site = int(Path(os.environ["P2PFL_DATA"], "site").read_text())
folder = Path(sys.argv[1])
torch.manual_seed(0)
model = nn.Linear(2, 1)
torch.manual_seed(site)
x = torch.randn(300, 2)
sign = -1 if site == 2 else 1  # this site loses
y = (sign * x[:, 0] + 0.5 * torch.randn(300) > 0).long()
x += site / 10
totals = federated_sum(count=200, total=x[:200].sum(0))
x -= totals["total"] / totals["count"]
optimizer = torch.optim.Adam(model.parameters(), 0.3)

def evaluate():
    return {"logits": model(x[200:])[:, 0], "targets": y[200:]}

for epoch in federate(model, evaluate, train_samples=200, val_samples=100, keep=[optimizer], epochs=6,
                      personal_epochs=2):
    for rows in torch.arange(200).split(50):
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(model(x[rows])[:, 0], y[rows].float()).backward()
        optimizer.step()
    if Path.cwd().name.endswith(".alone"):
        with (folder / f"epochs-{site}").open("a") as file:
            print(epoch, os.getpid(), file=file)
        while (folder / f"hold-{site}-{epoch}").exists():
            time.sleep(0.01)
"""
LOCAL_SCRIPT = """
import os, torch
from p2pfl_node import federate

assert not os.path.basename(os.getcwd()).startswith("base-") or not os.getcwd().endswith(".alone")
model = torch.nn.Linear(1, 1)
torch.nn.init.zeros_(model.weight)
torch.nn.init.zeros_(model.bias)
evaluate = lambda: {"loss": 100 - model(torch.ones(1)).item()}
for _ in federate(model, evaluate, train_samples=50, val_samples=50, local=["bias"]):
    model.weight.data += 1
    model.bias.data += 1
"""
SITES = ("node0", "node1", "node2")


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "train.py").write_text(SCRIPT)
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        for number, name in enumerate(SITES):
            (tmp_path / name).mkdir()
            (tmp_path / name / "site").write_text(str(number))
            (tmp_path / f"epochs-{number}").touch()
            cluster[name].reconfigure(data={"rows": Data(path=tmp_path / name)})
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start(cluster, name, *options, head=""):
    cluster.run("study", "new", name, "code/train.py", "--all-sites", *options, "--", cluster.work_dir)
    path = cluster.work_dir / f"{name}.toml"
    path.write_text(head + re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", path.read_text()))
    cluster.run("study", "start", path)


def epochs(cluster, site):
    return [int(line.split()[0]) for line in (cluster.work_dir / f"epochs-{site}").read_text().splitlines()]


def states(cluster, node, study="gain"):
    gains = cluster[node].api.summary(study).gains
    return gains and [site.state for site in gains.sites]


def test_table_equals_the_simulation_after_a_yield_a_killed_trainer_and_a_node_that_was_down(cluster):
    hold = cluster.work_dir / "hold-2-2"
    hold.touch()
    start(cluster, "gain", "--alone", "--rounds", 4)
    cluster.run("study", "wait", "gain")
    until(lambda: states(cluster, "node0") == ["done", "done", "pending"], "two sites are done", within_s=400)
    until(lambda: epochs(cluster, 2) == [0, 1, 2], "the third is held", within_s=200)
    assert "node2: pending" in cluster.run("study", "result", "gain")

    start(cluster, "other", "--rounds", 1)
    cluster.run("study", "wait", "other")
    until(lambda: epochs(cluster, 2) == [0, 1, 2, 2], "it continues after the other study", within_s=400)

    cluster._trainer.kill()
    cluster._trainer.wait()
    cluster._trainer = None
    hold.unlink()
    cluster["node0"].kill()
    cluster._start_trainer()
    until(lambda: states(cluster, "node1") == ["done"] * 3, "all are done", within_s=400)
    cluster["node0"].start()
    cluster.wait_leader()
    until(lambda: states(cluster, "node0") == ["done"] * 3, "the figures reach the node that was down", within_s=60)
    assert epochs(cluster, 2) == [0, 1, 2, 2, 2, 3, 4, 5]

    print(cluster.invoke("study", "result", "gain").stdout)
    cluster.run("study", "result", "gain", "--out", "report")
    with (cluster.work_dir / "report" / "gains.csv").open(encoding="utf-8-sig") as file:
        rows = {(row["site"], row["model"], row["metric"]): row for row in csv.DictReader(file)}
    assert [rows[site, "global", "auroc"]["vs_alone"] for site in SITES] == ["unclear", "unclear", "worse"]
    assert rows["node2", "personalized", "auroc"]["vs_global"] == "better"

    data = [f"--data={name}" for name in SITES]
    simulate = ["simulate", "code/train.py", *data, "--rounds=4", "--alone", "--json", "--", cluster.work_dir]
    printed = cluster.invoke(*simulate).stdout
    simulated, _ = json.JSONDecoder().raw_decode(printed, printed.index("{"))
    for site in simulated["sites"]:
        for metric in ("accuracy", "auroc", "loss"):
            assert float(rows[site["name"], "alone", metric]["value"]) == site["alone"][metric]
            assert float(rows[site["name"], "global", metric]["value"]) == pytest.approx(site["global"][metric], 0.02)


def test_single_site_begins_with_the_initial_model_and_shows_local_layers_and_a_failure(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "train.py").write_text(LOCAL_SCRIPT)
    with contextlib.closing(BundleCluster(tmp_path, 1, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        start(cluster, "base", "--alone", "--rounds", 1)
        until(lambda: states(cluster, "node0", "base") == ["failed"], "it has given up", within_s=400)

        start(cluster, "gain", "--alone", "--rounds", 12, head='initial = "study:base"\n')
        until(lambda: states(cluster, "node0") == ["done"], "it is done", within_s=400)
        [site] = cluster["node0"].api.summary("gain").gains.sites

    losses = {model: estimates["loss"].value for model, estimates in site.estimates.items()}
    assert losses == {"alone": 100 - 13 - 12, "personalized": 100 - 13 - 12}
