"""``p2pfl-node trainer``, a real process beside a node: whatever a task does costs a round, and is one sentence."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Literal, Self

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.common.settings import StudiesSettings, TaskSettings, Training
from appliance.common.study import Study
from appliance.config import template
from appliance.config.cluster_init import ClusterPlan, create_cluster
from appliance.config.config import load
from appliance.site.work import Assignment, WorkOrder, WorkResult
from appliance.trainer.approvals import Approvals
from appliance.trainer.task_code import code_digest
from tests.process.waiting import until
from tests.unit.site.server import Node

HANGS_AFTER_S = 2
IMPATIENT = (
    f"import appliance.trainer.supervisor as s; s.HANGS_AFTER_S, s.LOOK_EVERY_S = {HANGS_AFTER_S}, 0.2; "
    "from appliance.cli.main import main; main()"
)
SENTENCES: Mapping[str, str] = {
    "raises": "IndexError: pop index out of range",
    "exits": "the task ended its own process (sys.exit, 3)",
    "ends": "the task ended its own process (exit code 7)",
    "crashes": "the task's process ended by SIGSEGV",
    "takes too much memory": "the kernel ended the task's process: it took too much memory; "
    "give the trainer more (MemoryMax)",
    "hangs": f"the task hangs: for {HANGS_AFTER_S} s it has not finished a mini-batch",
    "returns NaN": "training of round 7 diverged (a weight is not finite); "
    "lower training.learning_rate, which is 0.001",
    "counts too many": "the task counts 1000 right answers in 80 samples: "
    "Moody.right must return how many samples of a batch are right",
}


class Trainer:
    """A trainer's process, the node beside it, and the file that tells the task what to do."""

    def __init__(self, folder: Path, accept: Literal["ask", "all"] = "all") -> None:
        self.mood = folder / "mood"
        self.mood.write_text("")
        code = Path(__file__).with_name("tasks")
        [file] = create_cluster(folder / "cluster", ClusterPlan(nodes=1, code=code))
        self.config = load(file)
        self.config = msgspec.structs.replace(self.config, studies=StudiesSettings(accept, code))
        file.write_text(template.render(self.config))
        self.approvals = Approvals(file.parent, accept)
        task = TaskSettings("moody:make", code=code_digest("moody:make", code), options={"mood": str(self.mood)})
        self.study = Study("moody", task=task, training=Training(batch_size=40))
        self.node = Node(self.config.state)
        self._command = [sys.executable, "-c", IMPATIENT, "trainer", "--config", str(file)]
        self._log = folder / "log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log)

    @property
    def said(self) -> str:
        return self._log.read_text()

    def children(self) -> list[int]:
        assert self.process is not None
        return [
            int(child)
            for child in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        ]

    def first_model(self) -> Digest:
        done = self.node.finished(self.node.assign(WorkOrder("first", 0, None, self.study)))
        assert done is not None
        return self.node.models.put(self.node.updates.weights.require(done.digest, "the first model"))

    def lay(self, round_: int, base: Digest) -> Assignment:
        """Ask for a round of the study."""
        return self.node.assign(WorkOrder("train", round_, base, self.study, classes=3))

    def train(self, round_: int, base: Digest) -> WorkResult | None:
        """Have the task train, and then judge what it has made."""
        assignment = self.lay(round_, base)
        done = self.node.finished(assignment)
        until(lambda: assignment.validation_metrics, "the trained model is judged")
        return done

    @contextlib.contextmanager
    def running(self) -> Iterator[Self]:
        """Run it beside its node."""
        with self.node:
            self.start()
            try:
                yield self
            finally:
                assert self.process is not None
                self.process.kill()
                self.process.wait()


@pytest.fixture
def trainer(tmp_path: Path) -> Iterator[Trainer]:
    with Trainer(tmp_path).running() as trainer:
        yield trainer


def test_whatever_a_task_does_costs_one_round_and_is_one_sentence(trainer: Trainer) -> None:
    base = trainer.first_model()
    assert trainer.process is not None
    for number, (mood, sentence) in enumerate(SENTENCES.items(), start=1):
        trainer.mood.write_text(mood)
        with pytest.raises(OperatorError) as failed:
            trainer.train(number, base)
        assert str(failed.value) == sentence
        assert trainer.train(number, base) is not None, f"after a task that {mood}"
        assert trainer.process.poll() is None, "the trainer itself goes on"
    assert trainer.node.standing().absence is None


def test_what_a_task_leaves_behind_ends_with_it(trainer: Trainer) -> None:
    base = trainer.first_model()
    trainer.mood.write_text("forks")
    assert trainer.train(1, base) is not None
    [child] = trainer.children()
    group = _group(child)
    assert len(group) == 3
    trainer.mood.write_text("raises")
    with pytest.raises(OperatorError):
        trainer.train(2, base)
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in group), "all of them to end")


def _group(leader: int) -> list[int]:
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            pgrp = int(stat.read_text().rsplit(")", 1)[1].split()[2])
        except OSError:
            continue
        if pgrp == leader:
            found.append(int(stat.parent.name))
    return found


def test_sigterm_saves_the_training_and_leaves_no_process(trainer: Trainer) -> None:
    base = trainer.first_model()
    trainer.study = msgspec.structs.replace(trainer.study, training=Training(batch_size=1, epochs=1_000_000))
    assignment = trainer.lay(1, base)
    until(lambda: assignment.fraction_done > 0, "training is under way")
    [child] = trainer.children()
    assert trainer.process is not None
    trainer.process.send_signal(signal.SIGTERM)
    assert trainer.process.wait(20) == 0
    assert not Path(f"/proc/{child}").exists()
    assert (trainer.config.state / "trainer" / "checkpoint" / "checkpoint").exists()
    share = assignment.fraction_done
    trainer.start()
    until(lambda: "goes on from its checkpoint" in trainer.said, "it goes on")
    until(lambda: assignment.fraction_done > share, "it gets further")


def test_the_task_ends_with_a_trainer_that_is_killed(trainer: Trainer) -> None:
    trainer.first_model()
    [child] = trainer.children()
    assert trainer.process is not None
    trainer.process.kill()
    trainer.process.wait()
    until(lambda: not Path(f"/proc/{child}").exists(), "the kernel ends it too")


def test_without_an_approval_no_study_gets_at_the_data_whatever_the_node_says(tmp_path: Path) -> None:
    """Invariant 16: a hacked node asks, and this site's operator was never asked."""
    with Trainer(tmp_path, "ask").running() as trainer:
        with pytest.raises(OperatorError, match="this site has not approved the study moody; look at it"):
            trainer.first_model()
        trainer.approvals.add(trainer.study, "somebody")
        base = trainer.first_model()
        assert trainer.train(1, base) is not None
        trainer.study = msgspec.structs.replace(trainer.study, training=Training(batch_size=41))
        with pytest.raises(OperatorError, match="has not approved"):
            trainer.train(2, base)
        assert "round 2" not in trainer.said


def test_each_study_has_a_process_of_its_own(trainer: Trainer) -> None:
    """So none reads what another has left in memory."""
    base = trainer.first_model()
    [first] = trainer.children()
    assert trainer.train(1, base) is not None
    assert trainer.children() == [first]
    trainer.study = msgspec.structs.replace(trainer.study, name="other")
    assert trainer.train(2, base) is not None
    [second] = trainer.children()
    assert second != first


def test_the_first_process_has_one_thread_so_that_it_may_fork(trainer: Trainer) -> None:
    trainer.first_model()
    assert trainer.process is not None
    assert len(os.listdir(f"/proc/{trainer.process.pid}/task")) == 1


def test_a_hundred_forked_trainings_with_two_threads_each_all_finish() -> None:
    """PyTorch's threads don't survive a fork: so the parent must never have used any."""
    program = """
import os, torch
from appliance.trainer import session
from appliance.trainer import supervisor
for number in range(100):
    child = os.fork()
    if child == 0:
        torch.set_num_threads(2)
        network = torch.nn.Linear(512, 512)
        network(torch.ones(256, 512)).square().mean().backward()
        assert torch.get_num_threads() == 2
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
print("all")
"""
    # Threads that wait by spinning take minutes for this on a busy machine.
    environment = {**os.environ, "OMP_WAIT_POLICY": "passive"}
    command = [sys.executable, "-c", program]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False, env=environment)
    assert ran.stdout == "all\n", ran.stderr
