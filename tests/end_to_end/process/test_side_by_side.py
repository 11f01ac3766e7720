"""Studies run side by side on real nodes, with bundled scripts and with the sites' own programs."""

import contextlib
import os
import re
import signal
import threading
import time

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.ported_programs_helpers import launch
from tests.end_to_end.process.script_cluster import SHARED, ScriptCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(900)

SITES = ["node0", "node1", "node2"]
ROWS = 50
HELD_SCRIPT = """\
import os, sys, time
from pathlib import Path
import numpy as np
from p2pfl_node import Site

folder = Path(sys.argv[1])
for work in Site().work(initial={"w": np.zeros(1)}):
    if work.epochs and work.site == "node0":
        work.progress(0.0)
        with (folder / "epochs").open("a") as file:
            print(work.study_round, os.getpid(), file=file)
        while (folder / "hold").exists():
            time.sleep(0.05)
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
"""
KEEPING_SCRIPT = """\
import os, re, sys, time
from pathlib import Path
import torch
from torch import nn
from p2pfl_node import federate

folder = Path(sys.argv[1])
site = re.search(r"node\\d", os.environ["P2PFL_SITE"])[0]
torch.manual_seed(int(sys.argv[2]) + int(site[-1]))
rows = torch.randn(64, 3)
model = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.3), nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.05)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5)

def loss():
    return (model(rows) - rows[:, :1]).square().mean()

for epoch in federate(model, lambda: {"loss": loss()}, train_samples=64, val_samples=64, keep=[optimizer, scheduler],
                      local=["2"]):
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()
    scheduler.step()
    with (folder / f"epochs-{site}").open("a") as file:
        print(epoch, os.getpid(), file=file)
    time.sleep(float(sys.argv[3]))
torch.save(model.state_dict(), folder / f"{site}.part")
(folder / f"{site}.part").rename(folder / f"{site}.pt")
"""


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, len(SITES), accept_code=True)) as cluster:
        for node in cluster.nodes.values():
            table = tmp_path / f"{node.name}.csv"
            table.write_text("age\n" + "".join(f"{age}\n" for age in range(ROWS)))
            node.reconfigure(data={"table": Data("table", table)})
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start_script(cluster, name, script, *arguments, rounds):
    """Start a study, and return the directory into which its scripts write."""
    folder = cluster.work_dir / name
    (folder / "code").mkdir(parents=True, exist_ok=True)
    (folder / "code" / "train.py").write_text(script)
    options = ["--rounds", rounds, "--all-sites"]
    cluster.run("study", "new", name, folder / "code" / "train.py", *options, "--", folder, *arguments)

    path = cluster.work_dir / f"{name}.toml"
    path.write_text(re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", path.read_text()))
    cluster.run("study", "start", path)
    return folder


def read_epochs(path):
    """Return the number and the process ID of each epoch that a script has begun."""
    text = path.read_text() if path.exists() else ""
    return [(int(epoch), int(pid)) for epoch, pid in re.findall(r"(?m)^(\d+) (\d+)\n", text)]


def test_count_start_and_pause_leave_a_scripts_epoch_running(cluster):
    folder = cluster.work_dir / "long"
    folder.mkdir()
    (folder / "hold").touch()
    start_script(cluster, "long", HELD_SCRIPT, rounds=1)
    [epoch] = until(lambda: read_epochs(folder / "epochs"), "the epoch", within_s=120)

    began_at = time.monotonic()
    options = {"numbers": ["age"], "analyses": [{"method": "count"}]}
    task = {"name": "statistics", "kind": "analysis", "data": "table", "options": options}
    Node(cluster["node0"].config_path).start({"name": "count", "task": task, "privacy": {"exchange": "sum"}})
    cluster.wait_state("count", "finished", within_s=60)
    print(f"the count took {time.monotonic() - began_at:.1f} s")
    assert str(ROWS * len(SITES)) in str(Node(cluster["node0"].config_path).result("count"))

    start_script(cluster, "next", HELD_SCRIPT, rounds=1)
    cluster.run("study", "pause", "long")
    until(lambda: all(cluster.view("long", site).state == "paused" for site in SITES), "the pause")
    (folder / "hold").unlink()
    until(lambda: not os.path.exists(f"/proc/{epoch[1]}"), "the script's end", within_s=60)

    cluster.run("study", "resume", "long")
    for name in ("long", "next"):
        cluster.wait_state(name, "finished", within_s=120)
    assert read_epochs(folder / "epochs") == [epoch]
    assert cluster["node0"].lineage("long")[-1].updates == len(SITES)


@pytest.mark.release
def test_own_program_serves_a_new_study_during_its_epoch(tmp_path):
    is_training = threading.Event()
    may_submit = threading.Event()

    def train(site):
        taken = []
        for work in site.work(initial={"w": np.zeros(1)}):
            if work.epochs and work.site == "node0":
                is_training.set()
                may_submit.wait(120)
            taken.append(work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0}))
            if (work.study["name"], work.kind) == ("second", "judge"):
                break
        return taken

    def start(name):
        rounds = {"last": 1, "interval_s": 0.0, "watch": "loss"}
        cluster.client.start({"name": name, "task": {"name": "script"}, "privacy": SHARED, "rounds": rounds})

    with ScriptCluster.started(tmp_path) as cluster:
        futures = launch(cluster, train)
        start("first")
        assert is_training.wait(60)
        start("second")
        may_submit.set()
        assert all(futures["node0"].result(120))
        cluster.finish("second")
        assert cluster["node0"].lineage("first")[-1].updates == len(SITES)


def await_results(cluster, name):
    """Return a study's models, and each site's tensors after the loop."""
    folder = cluster.work_dir / name
    cluster.wait_state(name, "finished", within_s=600)
    until(lambda: all((folder / f"{site}.pt").exists() for site in SITES), "the code after the loop", within_s=120)
    tensors = {site: torch.load(folder / f"{site}.pt", weights_only=True) for site in SITES}

    for site in SITES:
        cluster.run("study", "wait", name, node=site)
        assert not [note for note in cluster.view(name, site).notes if "script" in note]
        cluster.run("model", "export", "--study", name, "--own", "--out", folder / site, node=site)
        torch.testing.assert_close(load_file(folder / site), tensors[site], rtol=0, atol=0)
    return [entry.digest for entry in cluster["node0"].lineage(name)], tensors


def count_starts(folder, site):
    return len({pid for _, pid in read_epochs(folder / f"epochs-{site}")})


@pytest.mark.release
def test_two_scripts_that_alternate_give_their_own_models_despite_kills(cluster):
    rounds = 45
    epoch_s = 2.0
    seeds = {"a": 10, "b": 20}
    alone = {}
    for name, seed in seeds.items():
        folder = start_script(cluster, f"{name}-alone", KEEPING_SCRIPT, seed, 0.0, rounds=rounds)
        alone[name] = await_results(cluster, f"{name}-alone")
        assert [count_starts(folder, site) for site in SITES] == [1, 1, 1]

    first, second = [start_script(cluster, name, KEEPING_SCRIPT, seeds[name], epoch_s, rounds=rounds) for name in seeds]
    epochs = until(lambda: read_epochs(second / "epochs-node1"), "the first switch", within_s=300)
    assert cluster.view("a").state != "finished"
    done = len(read_epochs(first / "epochs-node0"))
    with contextlib.suppress(ProcessLookupError):
        os.kill(epochs[-1][1], signal.SIGKILL)
    cluster["node1"].kill()
    cluster.start("node1")

    until(lambda: len(read_epochs(first / "epochs-node0")) > done, "the second switch", within_s=300)
    leader = cluster.wait_leader()
    leader.kill()
    cluster.start(leader.name)

    for name in seeds:
        digests, tensors = await_results(cluster, name)
        assert digests == alone[name][0]
        torch.testing.assert_close(tensors, alone[name][1], rtol=0, atol=0)
    assert "has yielded" in cluster.trainer_log.read_text()


@pytest.mark.release
def test_script_whose_study_is_stopped_after_it_has_yielded_reaches_its_end(cluster):
    folder = start_script(cluster, "stopped", KEEPING_SCRIPT, 10, 0.2, rounds=1000)
    until(lambda: read_epochs(folder / "epochs-node0"), "an epoch", within_s=120)
    held = cluster.work_dir / "held"
    held.mkdir()
    (held / "hold").touch()
    start_script(cluster, "held", HELD_SCRIPT, rounds=1)
    until(lambda: read_epochs(held / "epochs"), "the switch", within_s=300)

    cluster.run("study", "stop", "stopped")
    await_results(cluster, "stopped")
    assert len(read_epochs(held / "epochs")) == 1
