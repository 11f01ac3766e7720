"""A bundle's script on real nodes, which hangs or only waits."""

import contextlib
import os

import pytest

from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.script_end_helpers import edit, workspace
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(300)

SCRIPT = """\
import multiprocessing, os, time
import torch
from p2pfl_node import federate

class Rows(torch.utils.data.Dataset):
    def __init__(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 20

    def __getitem__(self, index):
        if self.epoch == 1 and index == 5 and os.path.exists("hang"):
            os.remove("hang")
            multiprocessing.Event().wait()
        return torch.ones(1)

# Since Python 3.14, a worker imports this file again.
if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for epoch in federate(model, lambda: {"loss": 1.0}, train_samples=20, val_samples=20, keep=[optimizer]):
        if epoch == 0 and "node1" in os.getcwd():
            open("hang", "w").close()
        for batch in torch.utils.data.DataLoader(Rows(epoch), num_workers=1):
            model(batch).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.25)
"""
THREE_WAYS = """\
import os, subprocess, threading, time
import numpy as np
from p2pfl_node import Site

def log_forever():
    while True:
        time.sleep(0.2)
        with open("tracker.log", "a") as file:
            print("alive", file=file, flush=True)
            os.fsync(file.fileno())

with open("starts", "a") as file:
    file.write("x")
threading.Thread(target=log_forever, daemon=True).start()
for work in Site().work(initial={"w": np.zeros(2)}):
    if work.epochs and "node0" in os.getcwd():
        work.progress(0.5)
        subprocess.run(["sleep", "8"], check=True)
    elif work.study_round == 3 and not os.path.exists("hung"):
        open("hung", "w").close()
        while "node1" in os.getcwd():
            pass
        threading.Event().wait()
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
"""
HANGS_TWICE = """\
import os, threading
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.zeros(2)}):
    if work.study_round == 2 and "node0" in os.getcwd():
        with open("hangs", "a") as file:
            print(os.getpid(), file=file)
        if len(open("hangs").readlines()) <= 2:
            work.progress(0.5)
            threading.Event().wait()
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
"""


@pytest.mark.release
def test_deadlocked_worker_is_restarted_and_its_site_counts(tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT)
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.run("study", "new", "hung", "--bundle", source, "--task", "train.py")
        edit(cluster, "hung", last=2, deadline_s=12.0)
        cluster.run("study", "start", "hung.toml")

        site = cluster["node1"]
        until(lambda: "hang" in site.status().fault_areas, "status reports the hang", within_s=200)
        until(lambda: "of 20 (about" in site.status().underway, "the steps and the time left", within_s=100)
        cluster.wait_state("hung", "finished")

        assert {model.updates for model in site.lineage()[1:]} == {3}
        assert site.status().faults == []
        assert [bool(cluster.view("hung", node).notices) for node in cluster.nodes] == [False, True, False]
        log = (workspace(cluster, "hung", "node1") / "program-output.log").read_text()
        assert "in __getitem__" in log
        assert "in _try_get_data" in log


@pytest.mark.release
def test_scripts_that_wait_or_spin_or_block_beside_a_tracker_are_restarted_at_most_once(tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    (source / "train.py").write_text(THREE_WAYS)
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.run("study", "new", "ways", "--bundle", source, "--task", "train.py")
        edit(cluster, "ways", last=4, deadline_s=6.0)
        cluster.run("study", "start", "ways.toml")

        until(lambda: cluster["node0"].status().stalled_s, "status shows the wait", within_s=100)
        cluster.wait_state("ways", "finished")

        assert {model.updates for model in cluster["node0"].lineage()[1:]} == {3}
        starts = [len((workspace(cluster, "ways", node) / "starts").read_text()) for node in cluster.nodes]
        assert starts[0] <= 2  # a slow start may have raised its limit above the wait
        assert starts[1:] == [2, 2]


@pytest.mark.release
def test_short_pause_restarts_a_script_that_hangs_again(tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    (source / "train.py").write_text(HANGS_TWICE)
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.run("study", "new", "twice", "--bundle", source, "--task", "train.py")
        edit(cluster, "twice", last=2, deadline_s=6.0)
        cluster.run("study", "start", "twice.toml")

        until(lambda: "hang" in cluster["node0"].status().fault_areas, "the first hang", within_s=100)
        log = workspace(cluster, "twice", "node0") / "program-output.log"
        until(lambda: log.read_text().count("The program hangs") >= 2, "the second hang", within_s=100)
        cluster.run("study", "pause", "twice")
        pid = log.with_name("hangs").read_text().split()[-1]
        until(lambda: not os.path.exists(f"/proc/{pid}"), "the script's end", within_s=8)
        cluster.run("study", "resume", "twice")
        cluster.wait_state("twice", "finished")
