"""The trainer's supervisor process."""

import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from appliance.common.clock import system_clock
from appliance.consent.approvals import Approvals
from appliance.protocol.study import Study
from appliance.trainer.process import supervisor
from appliance.trainer.process.study_session import Session
from appliance.trainer.process.task_process import ProcessSetup
from tests.end_to_end.process.waiting import pass_time

pytestmark = pytest.mark.slow


def _never(_: Study) -> Session:
    raise AssertionError("no process is started here")


def test_exit_report_to_unresponsive_node_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert supervisor.REPORT_TIMEOUT_S < 30 / 2, "WatchdogSec of p2pfl-trainer.service is 30"
    monkeypatch.setattr(supervisor, "REPORT_TIMEOUT_S", 0.2)
    path = tmp_path / "site.sock"
    with socket.socket(socket.AF_UNIX) as hanging:
        hanging.bind(str(path))
        hanging.listen()  # connections succeed, but never get a response
        started = time.monotonic()
        setup = ProcessSetup(Approvals(tmp_path, "ask"), _never, path, tmp_path)
        supervisor.SupervisedProcess(setup)._report_exit(0, system_clock())
    assert 0.2 <= time.monotonic() - started < 5


@pytest.mark.parametrize("responds", [True, False], ids=["writes a checkpoint", "hangs"])
def test_stopping_task_gets_more_time_only_if_it_sends_heartbeat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, responds: bool
) -> None:
    killed: list[int] = []
    monkeypatch.setattr(supervisor, "kill_group", killed.append)
    task = supervisor.SupervisedProcess(
        ProcessSetup(Approvals(tmp_path, "ask"), _never, tmp_path / "site.sock", tmp_path)
    )
    code = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            task._pid, task._kill_at, task._status.current_work = child.pid, float("inf"), 1
            task.poll(0.0, stopping=True)
            if responds:
                task._status.heartbeat()
            task.poll(supervisor.SHUTDOWN_TIMEOUT_S, stopping=True)
            assert killed == ([] if responds else [child.pid])
            task.poll(supervisor.CHECKPOINT_TIMEOUT_S, stopping=True)
            assert child.pid in killed
        finally:
            child.kill()


def test_service_allows_time_for_checkpoint() -> None:
    unit = (Path(__file__).parents[4] / "systemd" / "p2pfl-trainer.service").read_text()
    assert int(re.search(r"^TimeoutStopSec=(\d+)$", unit, re.MULTILINE)[1]) > supervisor.CHECKPOINT_TIMEOUT_S


@pytest.mark.release
def test_supervisor_imports_run_no_tensor_operations() -> None:
    """PyTorch's runtime state does not survive a fork: the task process would crash with SIGSEGV."""
    code = """
import torch
from torch.utils._python_dispatch import TorchDispatchMode

class Refusing(TorchDispatchMode):
    def __torch_dispatch__(self, operation, *rest):
        raise AssertionError(f"{operation} at import")

with Refusing():
    import appliance.trainer.personalization.local_model, appliance.trainer.process.study_session
    import appliance.trainer.process.supervisor
    import appliance.trainer.tabular.task, appliance.trainer.tabular.boosting
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.release
def test_supervisor_keeps_polling_after_sigstop_and_sigcont() -> None:
    code = """
from appliance.trainer.process import supervisor

class Task:
    def poll(self, now, *, stopping):
        print("polled", flush=True)

supervisor.POLL_INTERVAL_S = 0.1
supervisor.Supervisor([Task()]).run()
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        pass_time(0.3)  # longer than the poll interval
        process.send_signal(signal.SIGCONT)
        lines = [process.stdout.readline() for _ in range(5)]
        process.terminate()
    assert lines == ["polled\n"] * 5
