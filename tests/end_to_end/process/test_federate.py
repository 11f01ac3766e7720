"""A bundled script with ``federate`` on real nodes."""

import contextlib
import os
import re
import signal
from pathlib import Path

import pytest

from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(400)

ROUNDS = 6
SCRIPT = """\
import os, pathlib, sys, time
import torch
from p2pfl_node import federate

gates = pathlib.Path(sys.argv[1])
torch.manual_seed(0)
inputs, targets = torch.randn(200, 4), torch.randn(200, 1)
model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.5)

def loss(rows):
    return torch.nn.functional.mse_loss(model(inputs[rows]), targets[rows])

def evaluate():
    return {"loss": loss(slice(150, None))}

for epoch in federate(model, evaluate, train_samples=150, val_samples=50, keep=[optimizer, scheduler], epochs=6):
    print(f"epoch {epoch} rate {scheduler.get_last_lr()[0]}")
    optimizer.zero_grad()
    loss(torch.randperm(150)[:50]).backward()
    optimizer.step()
    scheduler.step()

    gate = gates / f"closed-{epoch}"
    while gate.exists():
        (gates / f"waiting-{epoch}-{os.getpid()}").touch()
        time.sleep(0.1)
"""


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "gates").mkdir()
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start(cluster, name):
    (cluster.work_dir / "src").mkdir(exist_ok=True)
    (cluster.work_dir / "src/train.py").write_text(SCRIPT)
    cluster.run("study", "new", name, "src/train.py", "--rounds", ROUNDS, "--", cluster.work_dir / "gates")
    cluster.run("study", "start", f"{name}.toml")


def wait_at_gate(cluster, epoch):
    """Return the processes of all three sites, once they have trained this epoch without submitting it."""

    def waiting():
        pids = [int(path.name.rpartition("-")[2]) for path in cluster.work_dir.glob(f"gates/waiting-{epoch}-*")]
        return pids if len(pids) == 3 else None

    return until(waiting, f"all sites in epoch {epoch}", within_s=120, every_s=0.2)


def parent_of(pid):
    stat = Path(f"/proc/{pid}/stat").read_text()
    return int(stat.rpartition(")")[2].split()[1])


def outcome(cluster, name):
    """Return each site's learning rates, and the last model."""
    cluster.wait_state(name, "finished")
    rates = {}
    for node in cluster.nodes.values():
        [log] = node.config.state.glob(f"trainer/programs/{name}-*/program-output.log")
        rates[node.name] = sorted(set(re.findall(r"epoch (\d) rate (\S+)", log.read_text())))
    weights = Node(cluster["node0"].config_path).weights(name, "latest")
    return rates, {key: values.tolist() for key, values in weights.items()}


@pytest.mark.release
def test_pause_and_killed_trainer_change_neither_the_rates_nor_the_model(cluster):
    start(cluster, "calm")
    calm = outcome(cluster, "calm")
    rates, _ = calm
    assert rates["node2"] == [(str(epoch), str(0.1 * 0.5**epoch)) for epoch in range(ROUNDS)]

    for epoch in (2, 4):
        (cluster.work_dir / f"gates/closed-{epoch}").touch()
    start(cluster, "rough")

    wait_at_gate(cluster, 2)
    cluster.run("study", "pause", "rough")
    (cluster.work_dir / "gates/closed-2").unlink()
    until(lambda: not cluster.processes("train.py"), "the scripts end after their round", within_s=60, every_s=0.2)
    assert list(cluster["node1"].config.state.glob("trainer/checkpoint/kept-*/rough-*/round-3"))
    cluster.run("study", "resume", "rough")

    scripts = wait_at_gate(cluster, 4)
    os.kill(parent_of(parent_of(scripts[0])), signal.SIGKILL)  # its subreaper's parent is the trainer's process
    until(lambda: scripts[0] not in cluster.processes("train.py"), "the script ends with its trainer")
    (cluster.work_dir / "gates/closed-4").unlink()

    assert outcome(cluster, "rough") == calm
    assert list(cluster["node1"].config.state.glob("trainer/checkpoint/kept-*/rough-*"))  # for an amendment
