"""``p2pfl-node trainer`` as a real process: any task failure costs one round and yields a one-line error."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Training
from appliance.site import Site
from appliance.site.work_orders import WorkOrder
from tests.end_to_end.process.trainer_helpers import HANG_TIMEOUT_S, Trainer
from tests.end_to_end.process.waiting import until

EXPECTED_ERRORS: Mapping[str, str] = {
    "raises": "IndexError: pop index out of range",
    "exits": "the task exited its process (sys.exit, 3)",
    "calls os._exit": "the task exited its process (exit code 7)",
    "crashes": "the task process was killed by SIGSEGV",
    "runs out of memory": "the kernel killed the task process: out of memory; give the trainer more (MemoryMax)",
    "hangs": f"the task hangs: it has not finished a mini-batch for {HANG_TIMEOUT_S} s",
    "returns NaN": "training of round 7 diverged (a weight is not finite); "
    "lower training.learning_rate, which is 0.001",
    "counts too many": "the task reports 1000 correct predictions for 64 samples: "
    "Faulty.count_correct must return the number of correct predictions in a batch",
}


@pytest.fixture
def trainer(tmp_path: Path) -> Iterator[Trainer]:
    with Trainer(tmp_path).running() as trainer:
        yield trainer


@pytest.mark.release
def test_task_failure_costs_one_round_and_yields_one_line_error(trainer: Trainer) -> None:
    base = trainer.initial_model()
    assert trainer.process is not None
    for number, (fault, expected) in enumerate(EXPECTED_ERRORS.items(), start=1):
        trainer.control_file.write_text(fault)
        with pytest.raises(OperatorError) as failed:
            trainer.train(number, base)
        assert str(failed.value) == expected
        assert trainer.train(number, base) is not None, f"after a task that {fault}"
        assert trainer.process.poll() is None, "the trainer must keep running"
    assert trainer.node.trainer_status().absence is None


def test_task_subprocesses_are_killed_with_task(trainer: Trainer) -> None:
    base = trainer.initial_model()
    trainer.control_file.write_text("forks")
    assert trainer.train(1, base) is not None
    [child] = trainer.children()
    group = _process_group(child)
    assert len(group) == 3
    trainer.control_file.write_text("raises")
    with pytest.raises(OperatorError):
        trainer.train(2, base)
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in group), "all processes exit")


def _process_group(leader: int) -> list[int]:
    pids = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            pgrp = int(stat.read_text().rsplit(")", 1)[1].split()[2])
        except OSError:
            continue
        if pgrp == leader:
            pids.append(int(stat.parent.name))
    return pids


def test_sigterm_saves_checkpoint_and_leaves_no_process(trainer: Trainer) -> None:
    base = trainer.initial_model()
    trainer.study = msgspec.structs.replace(trainer.study, training=Training(batch_size=1, epochs=1_000_000))
    assignment = trainer.assign(1, base)
    until(lambda: assignment.fraction_done > 0, "training is under way")
    [child] = trainer.children()
    assert trainer.process is not None
    trainer.process.send_signal(signal.SIGTERM)
    assert trainer.process.wait(20) == 0
    assert not Path(f"/proc/{child}").exists()
    assert list(trainer.config.state.glob("trainer/checkpoint/study-*"))
    fraction = assignment.fraction_done
    trainer.start()
    until(lambda: "from its checkpoint" in trainer.output, "training resumes")
    until(lambda: assignment.fraction_done > fraction, "training makes progress")


@pytest.mark.release
def test_sigterm_to_task_process_is_no_failure_and_its_work_is_resumed(trainer: Trainer) -> None:
    base = trainer.initial_model()
    for number, fault in enumerate(("is killed by SIGTERM", "loses its workers to SIGTERM"), start=1):
        before = trainer.children()
        trainer.control_file.write_text(fault)
        assert trainer.train(number, base) is not None
        assert trainer.children() != before
    assert trainer.node.trainer_status().absence is None


def test_trainer_waits_while_another_program_holds_the_work_and_then_takes_over(tmp_path: Path) -> None:
    with Trainer(tmp_path).running() as trainer:
        with Site(trainer.node.socket) as script:
            assignment = trainer.node.assign(WorkOrder("first", 0, None, trainer.study))
            next(script.work())
            until(lambda: f"process {os.getpid()}" in trainer.output, "the trainer names the holder", within_s=60)
            assert trainer.node.trainer_status().absence is None
            assert not assignment.is_done
        assert trainer.node.wait_for_result(assignment) is not None


def test_task_process_exits_when_trainer_is_killed(trainer: Trainer) -> None:
    trainer.initial_model()
    [child] = trainer.children()
    assert trainer.process is not None
    trainer.process.kill()
    trainer.process.wait()
    until(lambda: not Path(f"/proc/{child}").exists(), "the kernel kills the task process")


def test_trainer_rejects_unapproved_study_from_node(tmp_path: Path) -> None:
    """Invariant 13: a compromised node assigns work that the site's operator never approved."""
    with Trainer(tmp_path, "ask").running() as trainer:
        with pytest.raises(OperatorError, match="has not approved the study faulty;"):
            trainer.initial_model()
        trainer.approvals.add(trainer.study, "somebody")
        base = trainer.initial_model()
        assert trainer.train(1, base) is not None
        trainer.study = msgspec.structs.replace(trainer.study, training=Training(batch_size=41))
        with pytest.raises(OperatorError, match="has not approved"):
            trainer.train(2, base)
        assert "round 2" not in trainer.output


def test_each_study_runs_in_separate_process(trainer: Trainer) -> None:
    """So that no study can read what another left in memory."""
    base = trainer.initial_model()
    [first] = trainer.children()
    assert trainer.train(1, base) is not None
    assert trainer.children() == [first]
    trainer.study = msgspec.structs.replace(trainer.study, name="other")
    assert trainer.train(2, base) is not None
    [second] = trainer.children()
    assert second != first


def test_supervisor_is_single_threaded_so_that_fork_is_safe(trainer: Trainer) -> None:
    trainer.initial_model()
    assert trainer.process is not None
    assert len(os.listdir(f"/proc/{trainer.process.pid}/task")) == 1


@pytest.mark.release
def test_hundred_forked_two_thread_trainings_all_finish() -> None:
    """PyTorch's threads don't survive a fork: so the parent must never have used any."""
    program = """
import os, torch
from appliance.trainer.process import study_session
from appliance.trainer.process import supervisor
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
    # Spin-waiting threads would take minutes on a busy machine.
    environment = {**os.environ, "OMP_WAIT_POLICY": "passive", "OMP_NUM_THREADS": "2"}
    command = [sys.executable, "-c", program]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False, env=environment)
    assert result.stdout == "all\n", result.stderr
