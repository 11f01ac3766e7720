"""A task that misbehaves as a control file specifies, to simulate faulty third-party code."""

import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn

from appliance.protocol.settings import Data
from appliance.trainer.task import Samples, Task


def _fork() -> None:
    """Leave a forked child and a subprocess running, like code that never stops its workers."""
    subprocess.Popen(["sleep", "1000"])
    if os.fork() == 0:
        time.sleep(1000)


FAULTS = {
    "raises": lambda: [1].pop(1),
    "exits": lambda: sys.exit(3),
    "calls os._exit": lambda: os._exit(7),
    "crashes": lambda: ctypes.string_at(0),
    "runs out of memory": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "hangs": lambda: time.sleep(1000),
    "forks": _fork,
    "is killed by SIGTERM": lambda: (
        signal.signal(signal.SIGTERM, signal.SIG_DFL),
        signal.raise_signal(signal.SIGTERM),
    ),
    "loses its workers to SIGTERM": lambda: (signal.raise_signal(signal.SIGTERM), [].pop()),
}


class Faulty(Task):
    """Three classes, four features and two mini-batches."""

    name = "faulty"
    classes = 3

    def __init__(self, control_file: Path) -> None:
        self._control_file = control_file
        samples = Samples(torch.eye(4).repeat(20, 1), torch.arange(4).remainder(3).repeat(20))
        super().__init__(samples, samples)

    def network(self) -> nn.Module:
        return nn.Linear(4, 3)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        loss = super().loss(outputs, targets)
        if torch.is_grad_enabled() and self._should_inject("returns NaN"):
            return loss * float("nan")
        for fault, inject in FAULTS.items():
            if self._should_inject(fault):
                inject()
        return loss

    def count_correct(self, outputs: Tensor, targets: Tensor) -> int:
        return 1000 if self._should_inject("counts too many") else super().count_correct(outputs, targets)

    def _should_inject(self, fault: str) -> bool:
        """Return whether this fault is requested, and clear the request if so."""
        is_requested = self._control_file.read_text() == fault
        if is_requested:
            self._control_file.write_text("")
        return is_requested


def make(data: Data, options: dict[str, object], cache: Path) -> Task:
    """Create the task. ``options.control_file`` is the control file."""
    return Faulty(Path(str(options["control_file"])))
