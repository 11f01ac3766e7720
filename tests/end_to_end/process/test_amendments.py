"""A script's study is amended on real nodes, whose operators approve each revision."""

import contextlib
import re

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from appliance.common.errors import OperatorError
from appliance.evidence import check
from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(900)

FIRST_SITES = ["node0", "node1", "node2"]
SCRIPT = """\
import argparse, os, re, time
from pathlib import Path
import torch
from torch import nn
from p2pfl_node import federate

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--lr", type=float, default=0.05)
parser.add_argument("--epochs", type=int)
args = parser.parse_args()

site = re.search(r"node\\d", os.environ["P2PFL_SITE"])
site = site[0] if site else "trial0"
torch.manual_seed(int(site[-1]))
rows = torch.randn(64, 3)
model = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.3), nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters(), args.lr)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)

def loss():
    return (model(rows) - rows[:, :1]).square().mean()

keep = [optimizer, scheduler]
for epoch in federate(model, lambda: {"loss": loss()}, train_samples=64, val_samples=64, keep=keep, local=["2"],
                      epochs=args.epochs):
    # BODY
    with (args.folder / f"epochs-{site}").open("a") as file:
        print(epoch, optimizer.param_groups[0]["lr"], file=file)
    while (args.folder / f"hold-{epoch}").exists() and site != "trial0":
        time.sleep(0.05)
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()
    scheduler.step()
"""
FAILING_BODY = 'if site == "node2": raise IndexError("the label of patient 4711 is out of range")'


@contextlib.contextmanager
def asking_cluster(folder, nodes):
    with contextlib.closing(BundleCluster(folder, nodes, accept_code=False)) as cluster:
        for node in cluster.nodes.values():
            table = folder / f"{node.name}.csv"
            table.write_text("age\n1\n")
            node.reconfigure(data={"table": Data("table", table)}, studies=replace(node.config.studies, accept="ask"))
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start(cluster, name, script, sites, *, rounds, hold=None):
    """Start a study with every site's approval, and return its script. ``hold`` is an epoch that does not end."""
    folder = cluster.work_dir / name
    (folder / "code").mkdir(parents=True)
    if hold is not None:
        (folder / f"hold-{hold}").touch()
    path = folder / "code" / "train.py"
    path.write_text(script)

    options = ["--rounds", rounds, *(f"--site={site}" for site in sites)]
    cluster.run("study", "new", name, path, *options, "--", folder, "--epochs", rounds)
    study_file = cluster.work_dir / f"{name}.toml"
    study_file.write_text(re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", study_file.read_text()))
    cluster.run("study", "start", study_file)
    for site in sites[1:]:
        review_and_approve(cluster, name, site)
    return path


def has_received(node, study):
    with contextlib.suppress(OperatorError):
        details = node.api.study(study.name)
        return study in (details.study, details.amended) and node.api.bundle(study.task.bundle)
    return False


def review_and_approve(cluster, name, site, *, prepares=False):
    """Follow the commands that a site's review prints, and return the review."""
    expected = cluster["node0"].api.study(name)
    subject = expected.amended or expected.study
    until(lambda: has_received(cluster[site], subject), "the study and its code")
    review = cluster.run("study", "show", name, node=site)
    digest = re.search(r"--digest (\w+)", review)[1]
    assert subject.digest.startswith(f"sha256:{digest}")
    if prepares:
        cluster.run("study", "prepare", name, "--digest", digest, node=site)
    approval = cluster.run("study", "approve", name, "--digest", digest, node=site)
    assert "lacks" not in approval
    return review


def rates(script, site):
    """Return the learning rate with which a site has begun each epoch last."""
    path = script.parent.parent / f"epochs-{site}"
    lines = re.findall(r"(?m)^(\d+) (\S+)\n", path.read_text() if path.exists() else "")
    return {int(epoch): float(rate) for epoch, rate in lines}


def cosine(rate, epoch, epochs):
    return pytest.approx(rate * (1 + torch.tensor(epoch / epochs * torch.pi).cos().item()) / 2, rel=1e-5)


def results(cluster, name):
    """Return a finished study's models, and each site's own model with its local layer."""
    cluster.wait_state(name, "finished", within_s=300)
    own = {}
    for site in FIRST_SITES:
        cluster.run("study", "wait", name, node=site)
        out = cluster.work_dir / name / f"{site}.safetensors"
        cluster.run("model", "export", "--study", name, "--own", "--out", out, node=site)
        own[site] = load_file(out)
    return [entry.digest for entry in cluster["node0"].lineage(name)], own


def verify_evidence(cluster, name):
    out = cluster.work_dir / f"{name}.evidence.json"
    cluster.run("evidence", name, "--out", out)
    report = check.check(out, cluster["node0"].config.identity.ca, [])
    assert not [line for line in report if "UNSIGNED" in line]


@pytest.mark.release
def test_amendment_of_a_comment_gives_the_uninterrupted_model_despite_a_killed_leader(tmp_path):
    with asking_cluster(tmp_path, nodes=3) as cluster:
        start(cluster, "whole", SCRIPT, FIRST_SITES, rounds=6)
        expected_models, expected_own = results(cluster, "whole")

        script = start(cluster, "amended", SCRIPT, FIRST_SITES, rounds=6, hold=2)
        until(lambda: 2 in rates(script, "node0"), "the third epoch", within_s=120)
        script.write_text(SCRIPT.replace("# BODY", "# one step"))
        Node(cluster["node0"].config_path).amend("amended", script)
        assert "+ # one step" in review_and_approve(cluster, "amended", "node1")

        leader = cluster.wait_leader()
        leader.kill()
        cluster.start(leader.name)
        cluster.wait_leader()
        review_and_approve(cluster, "amended", "node2")
        (script.parent.parent / "hold-2").unlink()

        models, own = results(cluster, "amended")
        assert models == expected_models
        torch.testing.assert_close(own, expected_own, rtol=0, atol=0)
        first, second = cluster["node0"].api.study("amended").revisions
        assert 2 <= first.last_round < second.last_round == 6
        verify_evidence(cluster, "amended")


@pytest.mark.release
def test_failed_script_is_corrected_from_a_released_traceback_and_a_late_site_joins(tmp_path):
    sites = [*FIRST_SITES, "node3"]
    with asking_cluster(tmp_path, nodes=5) as cluster:
        script = start(cluster, "scans", SCRIPT.replace("# BODY", FAILING_BODY), sites, rounds=2)
        cluster.wait_state("scans", "finished")
        waited = cluster.invoke("study", "wait", "scans").stdout
        assert "node2" in waited
        assert "IndexError" in waited
        assert "4711" not in waited + cluster.invoke("study", "traceback", "scans", "--site", "node2").stdout

        text = cluster.run("study", "traceback", "scans", node="node2")
        release = re.search(r"--release (\w+)", text)[1]
        cluster.run("study", "traceback", "scans", "--release", release, "--yes", node="node2")
        until(lambda: cluster.view("scans").failures["node2"].has_traceback, "the release")
        assert "4711" in cluster.run("study", "traceback", "scans", "--site", "node2")

        script.write_text(SCRIPT.replace("Linear(3, 4)", "Linear(3, 4, bias=False)"))
        assert cluster.invoke("study", "amend", "scans", script, "--rounds", 5).returncode != 0
        assert cluster.view("scans").amendment is None

        script.write_text(SCRIPT)
        arguments = [script.parent.parent, "--epochs", 5, "--lr", 0.01]
        cluster.run("study", "amend", "scans", script, "--add-site", "node4", "--rounds", 5, "--", *arguments)
        until(lambda: cluster.view("scans", "node1").amendment, "the amendment")
        approved = cluster["node1"].config_path.parent / "approved"
        approvals = set(approved.iterdir())
        assert cluster.invoke("study", "amend", "scans", "--rounds", 6, node="node1").returncode != 0
        assert set(approved.iterdir()) == approvals

        for site in sites[1:]:
            review_and_approve(cluster, "scans", site)
        assert cluster.view("scans").revision == 1
        assert max(rates(script, "node0")) == 1
        review_and_approve(cluster, "scans", "node4", prepares=True)

        until(lambda: cluster.view("scans").trained_rounds == 5, "the extension", within_s=240)
        cluster.run("study", "wait", "scans")
        assert [entry.updates for entry in cluster["node0"].lineage("scans")[2:]] == [3, 3, 5, 5, 5]
        for site in cluster.nodes:
            assert [rates(script, site)[epoch] for epoch in (2, 3, 4)] == [cosine(0.01, each, 5) for each in (2, 3, 4)]
        verify_evidence(cluster, "scans")
