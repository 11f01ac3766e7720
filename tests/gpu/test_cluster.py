"""One study on real nodes, of which one has a GPU."""

import re
import sys

from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.protocol.settings import Machine
from appliance.trainer.loading.task_code import code_digest
from p2pfl_node import Node
from tests.end_to_end.conftest import make_cluster  # noqa: F401 - a fixture
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.waiting import until

TASK = """
import torch
from p2pfl_node import Samples, Task

class Weighted(Task):
    name, classes = "weighted", 2

    def network(self):
        return torch.nn.Linear(2, 2)

    def loss(self, outputs, targets):
        assert outputs.device == self.device
        return self.criterion(outputs, targets)

def make(data, options, cache):
    rows = torch.randn(400, 2, generator=torch.Generator().manual_seed(data.shard))
    labels = (rows[:, 0] > 0).long()
    task = Weighted(Samples(rows[:300], labels[:300]), Samples(rows[300:], labels[300:]), shard=data.shard)
    task.criterion = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 1.2]))
    return task
"""


def test_sites_with_and_without_gpu_train_together_and_name_their_devices(make_cluster, tmp_path):  # noqa: F811 - fixture
    (tmp_path / "weighted.py").write_text(TASK)
    cluster, devices = make_cluster(plan(3, exchange="sum")), {"node0": "gpu", "node1": "cpu", "node2": "gpu"}
    for name, node in cluster.nodes.items():
        machine = Machine(device="cpu" if devices[name] == "cpu" else "auto")
        node.reconfigure(trainer=machine, studies=replace(node.config.studies, first=None, code=tmp_path))
    cluster.trainer_command = [sys.executable, "-m", "tests.gpu.simulated_gpu", "trainer"]
    cluster.start()
    cluster.wait_leader()
    first = cluster["node0"]
    task = {
        "name": "weighted:make",
        "code": code_digest("weighted:make", tmp_path),
        "data": next(iter(first.config.data)),
    }
    training, rounds = {"epochs": 1, "learning_rate": 0.1}, {"last": 2, "interval_s": 0.2}
    Node(first.config_path).start({"name": "mixed", "task": task, "training": training, "rounds": rounds})
    until(lambda: first.api.study("mixed").view.state == "finished", "the end of the study", within_s=90)

    last = first.lineage("mixed")[-1]
    assert (last.updates, last.metrics.samples > 200) == (3, True)
    assert last.metrics.accuracy > 0.9
    assert {name: node.status().device for name, node in cluster.nodes.items()} == devices
    assert re.search(r"device +gpu", CliRunner().invoke(main, ["status", "--config", str(first.config_path)]).output)
    assert sorted(re.findall(r"uses the device (\w+)", cluster.trainer_log.read_text())) == sorted(devices.values())
