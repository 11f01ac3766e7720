"""What ``test_task_process.py`` shares with other tests."""

import subprocess
import sys
from pathlib import Path

import msgspec

from appliance.common.ids import Digest
from appliance.config import template
from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Machine, Privacy, StudiesSettings, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkKind, WorkOrder, WorkResult
from appliance.trainer.loading.task_code import code_digest
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import Node

TASK = """
import os
import pathlib
import torch
from appliance.trainer.task import Samples, Task

(pathlib.Path(__file__).parent / "imported").write_text("yes")

class Line(Task):
    name, classes = "line", 2

    def network(self):
        return torch.nn.Linear(1, 2)

class Wide(Line):
    def network(self):
        network = super().network()
        network.backbone = torch.nn.Parameter(torch.zeros(5_000_000), requires_grad=False)
        return network

def make(data, options, cache):
    rows = torch.linspace(-1, 1, 40).unsqueeze(1)
    samples = Samples(rows, (rows[:, 0] > 0).long())
    return (Wide if options.get("wide") else Line)(samples, samples)
"""

# At its usual niceness, a trainer gets a third of the CPU time of each process of the tests that run beside it. It can
# then take more than a minute to import PyTorch. Here it has no node to yield to.
AT_NORMAL_PRIORITY = """
import runpy
from appliance.cli import trainer

trainer.NICENESS = 0
runpy.run_module("appliance.cli.main", run_name="__main__")
"""
WITHIN_S = 120.0


class TrainerProcess:
    """A trainer process, and a fake node that sends it the test's work orders."""

    def __init__(self, directory: Path, machine: Machine | None = None) -> None:
        [file] = create_cluster(directory / "cluster", ClusterPlan(nodes=1, machine=machine or Machine()))
        config = msgspec.structs.replace(load(file), studies=StudiesSettings(accept="ask", code=directory))
        file.write_text(template.render(config))
        (directory / "line_of_ours.py").write_text(TASK)
        self.imported = directory / "imported"
        self.imported.touch()  # confined code can create no file in a directory above the trainer's
        self.approvals = Approvals(file.parent, "ask")
        task = TaskSettings("line_of_ours:make", code=code_digest("line_of_ours:make", directory))
        training = Training(epochs=20, batch_size=10, learning_rate=0.1)
        self.study = Study("line", task=task, training=training, privacy=Privacy("sealed"))
        self.node = Node(config.state)
        self.log = directory / "log"
        self.directory = config.state / "trainer"
        self._command = [sys.executable, "-c", AT_NORMAL_PRIORITY, "trainer", "--config", str(file)]
        self._process: subprocess.Popen[bytes] | None = None
        self._round = 0

    def start(self) -> subprocess.Popen[bytes]:
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log)
        return self._process

    def execute(self, kind: WorkKind, base: Digest | None = None, study: Study | None = None) -> WorkResult:
        self._round += 1
        study = study or self.study
        classes = 2 if study.privacy.epsilon is None else 0
        study_round = self._round if kind == "train" else 0
        assignment = self.node.assign(WorkOrder(kind, self._round, base, study, "", classes, study_round=study_round))

        def has_result() -> bool:
            if self._process is not None:  # otherwise the test has started a trainer for several sites
                assert self._process.poll() is None, f"the trainer has exited: {self.log.read_text()}"
            return assignment.is_done

        until(has_result, f"the result of the order {kind}; see {self.log}", within_s=WITHIN_S)
        result = self.node.wait_for_result(assignment)
        assert result is not None
        return result

    def store_model(self, result: WorkResult) -> Digest:
        """Copy a submitted model into the node's model store, and return its digest."""
        return self.node.models.put(self.node.updates.weights.require(result.digest, "the submitted model"))

    @property
    def task_pid(self) -> int:
        """The PID of the current task process."""
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        return int(until(children.read_text, "the trainer has a process for the study"))
