"""Four real nodes of release 0.8 are upgraded during a script's study, which then ends with FedAvg's model."""

import contextlib
import csv
import re
import runpy

import numpy as np
import pytest

import p2pfl_node
from appliance.protocol.versioning import PREVIOUS_VERSION, PROTOCOL_VERSION
from tests.compatibility.releases.released import ROOT, has_code
from tests.end_to_end.stories.mixed_cluster import NEW, OLD, RELEASE, SIZE, MixedCluster
from tests.end_to_end.stories.release_nodes import in_parallel

PLAYBOOK_FILTERS = runpy.run_path(str(ROOT / "ansible/roles/p2pfl_node/filter_plugins/restart_safety.py"))
ROUNDS = 5
LEARNING_RATE = 0.01
SCRIPT = f"""import csv
import os
import time
from pathlib import Path

import torch
from p2pfl_node import federate

with open(os.environ["P2PFL_DATA"]) as file:
    incomes = torch.tensor([float(row["income"]) for row in csv.DictReader(file)])
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr={LEARNING_RATE})
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer, factor=1.0)


def evaluate():
    return {{"loss": 10 - model.weight.item(), "epochs": scheduler.last_epoch}}


for epoch in federate(model, evaluate, train_samples=200, val_samples=200, keep=[optimizer, scheduler]):
    while epoch >= 2 and Path("HOLD").exists():
        time.sleep(0.1)
    optimizer.zero_grad()
    (-model(incomes[:, None]).mean()).backward()
    optimizer.step()
    scheduler.step()
"""
"""Each round adds the learning rate times the site's mean income. The third round waits while a file exists."""

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(not has_code(RELEASE), reason=f"needs the repository's history back to {RELEASE}"),
]


@contextlib.contextmanager
def training_cluster(folder, engine="p2pfl"):
    """Yield a cluster of release 0.8, whose study with default settings is in its third round."""
    cluster = MixedCluster(folder, engine)
    author, *others = cluster.nodes
    (folder / "hold").touch()
    (folder / "src").mkdir()
    (folder / "src/train.py").write_text(SCRIPT.replace("HOLD", str(folder / "hold")))
    try:
        in_parallel(cluster.nodes, lambda node: node.start(OLD))
        cluster.leader()
        options = "--all-sites", f"--rounds={ROUNDS}", "--yes"
        with contextlib.chdir(folder):
            author.check_output("study", "new", "loans", "src/train.py", "--data=loans", *options)

        file = folder / "loans.toml"
        file.write_text(re.sub(r"(?m)^interval_s = \S+", "interval_s = 0.5", file.read_text()))
        cluster.wait(lambda: author.run("study", "start", file).returncode == 0, "the study starts")
        for node in others:
            cluster.wait(lambda node=node: node.run("study", "approve", "loans").returncode == 0, "an approval")
        cluster.wait(lambda: view(author)["trained_rounds"] == 2, "two rounds")
        yield cluster
    finally:
        in_parallel(cluster.nodes, lambda node: node.close())
        for log in sorted(folder.glob("cluster/*.log")):
            print(log.name, log.read_text()[-5000:], sep="\n")  # shown if the test fails


def view(node):
    [study] = node.get("/v1/studies")
    return study["view"]


def install(node, version=NEW):
    node.stop()
    node.start(version)


def wait_until_playbook_continues(cluster):
    def is_safe(node):
        result = node.run("status", "--json")
        return not PLAYBOOK_FILTERS["restart_blockers"]({"rc": result.returncode, "stdout": result.stdout})

    cluster.wait(lambda: all(map(is_safe, cluster.nodes)), "the playbook may restart the next node")


def release_script(cluster):
    (cluster.folder / "hold").unlink()


def wait_until_named(cluster, node, behind):
    def named():
        problems = [each["what"] for each in node.get("/v1/status")["problems"] if each["kind"] == "fault-upgrade"]
        return set(re.findall(r"node\d", "".join(problems))) - {node.folder.name}

    cluster.wait(lambda: named() == {each.folder.name for each in behind}, "status names the members that are behind")


def mean_income(node):
    with (node.folder / "loans.csv").open() as file:
        return np.mean([float(row["income"]) for row in csv.DictReader(file)])


def check_study_ends_with_fedavg(cluster, *, kept_by=SIZE):
    """``kept_by`` sites still have the state that ``federate`` keeps."""
    node = cluster.nodes[0]
    cluster.wait(lambda: all(view(each)["state"] == "finished" for each in cluster.nodes), "the study finishes")
    assert cluster.protocols() == {PROTOCOL_VERSION}

    trained = [model for model in node.get("/v1/lineage?study=loans") if model["study_round"]]
    assert [model["updates"] for model in trained] == [SIZE] * ROUNDS
    step = LEARNING_RATE * np.mean([mean_income(each) for each in cluster.nodes])
    for model in trained:
        weights = p2pfl_node.Node(node.file).weights("loans", model["version"])
        assert weights["weight"].item() == pytest.approx(model["study_round"] * step, rel=1e-5)
    assert trained[-1]["metrics"]["own"]["epochs"] >= ROUNDS * kept_by / SIZE - 1e-3
    assert not list(cluster.folder.rglob("*.unreadable*"))


@pytest.mark.release
@pytest.mark.parametrize("engine", ["p2pfl", "raftos"])
def test_paused_study_resumes_after_the_upgrade_and_a_site_can_go_back_before(tmp_path, engine):
    with training_cluster(tmp_path, engine) as cluster:
        node0, node1, node2, node3 = cluster.nodes
        node0.check_output("study", "pause", "loans")
        release_script(cluster)

        for node in (node2, node0, node3):
            install(node)
            wait_until_playbook_continues(cluster)
        wait_until_named(cluster, node0, behind=[node1])
        assert node0.run("study", "resume", "loans").returncode == 1
        assert node0.run("member", "finalize").returncode == 1

        install(node2, OLD)
        install(node1)
        wait_until_named(cluster, node0, behind=[node2])
        cluster.wait(lambda: node2.lineage == node0.lineage, "release 0.8 reads the lineage")
        cluster.wait(lambda: cluster.protocols() == {PREVIOUS_VERSION}, "all nodes have applied their logs")

        install(node2)
        node2.check_output("study", "resume", "loans")
        check_study_ends_with_fedavg(cluster)


@pytest.mark.release
def test_running_study_waits_under_a_leader_of_the_last_release_and_then_continues(tmp_path):
    with training_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        first, second, third = (node for node in cluster.nodes if node is not leader)

        install(first)
        release_script(cluster)
        wait_until_named(cluster, first, behind=[leader, second, third])
        for node in (second, third):
            wait_until_playbook_continues(cluster)
            install(node)
        wait_until_named(cluster, first, behind=[leader])
        wait_until_playbook_continues(cluster)
        assert cluster.leader() is leader
        assert (view(first)["state"], view(first)["trained_rounds"]) == ("waiting", 2)

        install(leader)
        check_study_ends_with_fedavg(cluster)
        evidence = first.check_output("evidence", "loans", "--out", tmp_path / "evidence.json")
        assert "UNSIGNED" not in evidence


@pytest.mark.release
def test_site_that_is_restored_during_the_upgrade_votes_and_trains_again(tmp_path):
    with training_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        restored, second, last = (node for node in cluster.nodes if node is not leader)
        restored.check_output("backup", tmp_path / "backup.zip")

        for node in (leader, restored, second):
            install(node)
        release_script(cluster)
        restored.stop()
        restored.check_output("restore", tmp_path / "backup.zip")
        restored.start(NEW)

        def votes_again():
            is_restoring = (restored.folder / "state/restored").exists()
            return not is_restoring and restored.folder.name in second.get("/v1/status")["voters"]

        cluster.wait(votes_again, "the restored site votes again")
        assert cluster.protocols() == {PREVIOUS_VERSION}

        install(last)
        check_study_ends_with_fedavg(cluster, kept_by=SIZE - 1)
