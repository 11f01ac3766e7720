"""What ``test_trainer.py`` shares with other tests."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, Self

import msgspec

from appliance.common.ids import Digest
from appliance.config import template
from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import StudiesSettings, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.site.work_orders import Assignment, WorkOrder, WorkResult
from appliance.trainer.loading.task_code import code_digest
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import Node

HANG_TIMEOUT_S = 2
MAIN_WITH_SHORT_TIMEOUTS = (
    f"import appliance.trainer.process.supervisor as s; s.HANG_TIMEOUT_S, s.POLL_INTERVAL_S = {HANG_TIMEOUT_S}, 0.2; "
    "from appliance.cli.main import main; main()"
)


class Trainer:
    """A trainer process, its fake node, and the task's control file."""

    def __init__(self, folder: Path, accept: Literal["ask", "all"] = "all", prelude: str = "") -> None:
        self.control_file = folder / "fault"
        self.control_file.write_text("")
        code = Path(__file__).with_name("tasks")
        [file] = create_cluster(folder / "cluster", ClusterPlan(nodes=1, code=code))
        self.config = load(file)
        self.config = msgspec.structs.replace(self.config, studies=StudiesSettings(accept, code))
        file.write_text(template.render(self.config))
        self.approvals = Approvals(file.parent, accept)
        task = TaskSettings(
            "faulty:make", code=code_digest("faulty:make", code), options={"control_file": str(self.control_file)}
        )
        self.study = Study("faulty", task=task, training=Training(batch_size=40))
        self.node = Node(self.config.state)
        self._command = [sys.executable, "-c", prelude + MAIN_WITH_SHORT_TIMEOUTS, "trainer", "--config", str(file)]
        self._log = folder / "log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        environment = dict(os.environ)
        del environment["OMP_NUM_THREADS"]  # the suite's limit would hide a thread pool in the supervisor
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log, env=environment)

    @property
    def output(self) -> str:
        return self._log.read_text()

    def children(self) -> list[int]:
        assert self.process is not None
        return [
            int(child)
            for child in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        ]

    def initial_model(self) -> Digest:
        done = self.node.wait_for_result(self.node.assign(WorkOrder("first", 0, None, self.study)))
        assert done is not None
        return self.node.models.put(self.node.updates.weights.require(done.digest, "the initial model"))

    def assign(self, round_: int, base: Digest) -> Assignment:
        """Assign a training round."""
        return self.node.assign(WorkOrder("train", round_, base, self.study, classes=3, study_round=round_))

    def train(self, round_: int, base: Digest) -> WorkResult | None:
        """Run a training round, and wait until the trained model is evaluated."""
        assignment = self.assign(round_, base)
        done = self.node.wait_for_result(assignment)
        until(lambda: assignment.validation_metrics, "the trained model is evaluated")
        return done

    @contextlib.contextmanager
    def running(self) -> Iterator[Self]:
        """Run the trainer and its node."""
        with self.node:
            self.start()
            try:
                yield self
            finally:
                assert self.process is not None
                self.process.kill()
                self.process.wait()
