"""A task that does what a file says, in the process that trains: what somebody else's code may do one day."""

import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn

from appliance.common.settings import Data
from appliance.trainer.task import Samples, Task


def _fork() -> None:
    """Leave a copy and a program behind, as code that starts workers and forgets them does."""
    subprocess.Popen(["sleep", "1000"])
    if os.fork() == 0:
        time.sleep(1000)


MOODS = {
    "raises": lambda: [1].pop(1),
    "exits": lambda: sys.exit(3),
    "ends": lambda: os._exit(7),
    "crashes": lambda: ctypes.string_at(0),
    "takes too much memory": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "hangs": lambda: time.sleep(1000),
    "forks": _fork,
}


class Moody(Task):
    """Three classes of four numbers; two mini-batches."""

    name = "moody"
    classes = 3

    def __init__(self, mood: Path) -> None:
        self._mood = mood
        samples = Samples(torch.eye(4).repeat(20, 1), torch.arange(4).remainder(3).repeat(20))
        super().__init__(samples, samples)

    def network(self) -> nn.Module:
        return nn.Linear(4, 3)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        loss = super().loss(outputs, targets)
        if torch.is_grad_enabled() and self._is("returns NaN"):
            return loss * float("nan")
        for mood, act in MOODS.items():
            if self._is(mood):
                act()
        return loss

    def right(self, outputs: Tensor, targets: Tensor) -> int:
        return 1000 if self._is("counts too many") else super().right(outputs, targets)

    def _is(self, mood: str) -> bool:
        """Tell whether this is the mood; it lasts for this once."""
        found = self._mood.read_text() == mood
        if found:
            self._mood.write_text("")
        return found


def make(data: Data, options: dict[str, object], cache: Path) -> Task:
    """Make the task; ``options.mood`` is the file."""
    return Moody(Path(str(options["mood"])))
