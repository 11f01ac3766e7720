"""A generated study on real nodes, with a site whose epoch outlasts both the deadline and the leader's period."""

import contextlib

import pytest
from msgspec.structs import replace

from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.script_end_helpers import edit
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(600)

SCRIPT = """\
import os, threading, time
import torch
from p2pfl_node import federate

site = next(name for name in ("node0", "node1", "node2", "node3") if name in os.getcwd())
epoch_s = {"node0": 1, "node1": 2, "node2": 60, "node3": 1}[site]
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for epoch in federate(model, lambda: {"loss": 1.0}, train_samples=20, val_samples=20, keep=[optimizer]):
    for step in range(20):
        if (site, epoch, step) == ("node1", 1, 15) and not os.path.exists("hung"):
            open("hung", "w").close()
            threading.Event().wait()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(epoch_s / 20)
"""


@pytest.mark.release
def test_every_site_counts_although_one_is_slow_one_hangs_and_the_leader_is_killed(tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT)
    with contextlib.closing(BundleCluster(tmp_path, 4, accept_code=True)) as cluster:
        for node in cluster.nodes.values():
            node.reconfigure(consensus=replace(node.config.consensus, election_timeout_s=1.5, period_s=15.0))
        cluster.start()
        cluster.wait_leader()
        cluster.run("study", "new", "slow", "--bundle", source, "--task", "train.py")
        edit(cluster, "slow", last=2, deadline_s=10.0)
        cluster.run("study", "start", "slow.toml")

        def awaited_sites():
            wait = cluster.view("slow").extended_wait
            return wait and set(wait.sites)

        until(lambda: awaited_sites() == {"node2"}, "the round waits for node2", within_s=200)
        until(lambda: "study end-wait slow" in cluster["node3"].status().underway, "status names the command")

        until(lambda: cluster.view("slow", "node1").notices, "node1 has hung", within_s=200)
        leader = cluster.wait_leader()
        leader.kill()
        cluster.start(leader.name)
        cluster.wait_state("slow", "finished")

        lineage = cluster["node0"].lineage()
        assert [(model.updates, model.absent) for model in lineage[1:]] == [(4, {})] * 3  # with the final evaluation
        assert len({model.term for model in lineage}) >= 3
