"""The trainer's first process, and a node that hangs."""

import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from appliance.common.clock import system_clock
from appliance.common.study import Study
from appliance.trainer import supervisor
from appliance.trainer.approvals import Approvals
from appliance.trainer.session import Session
from tests.process.waiting import pass_time


def _never(_: Study) -> Session:
    raise AssertionError("no process is started here")


def test_a_node_that_hangs_does_not_hold_up_the_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert supervisor.REPORT_TIMEOUT_S < 30 / 2, "WatchdogSec of p2pfl-trainer.service is 30"
    monkeypatch.setattr(supervisor, "REPORT_TIMEOUT_S", 0.2)
    path = tmp_path / "site.sock"
    with socket.socket(socket.AF_UNIX) as hanging:
        hanging.bind(str(path))
        hanging.listen()  # it takes connections, and never answers
        began = time.monotonic()
        supervisor.SupervisedProcess(Approvals(tmp_path, "ask"), _never, path, tmp_path)._report_exit(0, system_clock())
    assert 0.2 <= time.monotonic() - began < 5


def test_the_first_process_runs_no_tensor_operation_when_it_imports() -> None:
    """What PyTorch has started before a fork is broken after it: a task's process would end by SIGSEGV."""
    code = """
import torch
from torch.utils._python_dispatch import TorchDispatchMode

class Refusing(TorchDispatchMode):
    def __torch_dispatch__(self, operation, *rest):
        raise AssertionError(f"{operation} at import")

with Refusing():
    import appliance.trainer.personalization.local_model, appliance.trainer.session, appliance.trainer.supervisor
    import appliance.trainer.tabular.task, appliance.trainer.tabular.boosting
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_the_trainer_goes_on_after_it_was_stopped_and_continued() -> None:
    code = """
from appliance.trainer import supervisor

class Task:
    def look(self, now, *, is_to_end):
        print("looks", flush=True)

supervisor.LOOK_EVERY_S = 0.1
supervisor.Supervisor([Task()]).run()
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        pass_time(0.3)  # longer than it waits for a signal
        process.send_signal(signal.SIGCONT)
        looked = [process.stdout.readline() for _ in range(5)]
        process.terminate()
    assert looked == ["looks\n"] * 5
