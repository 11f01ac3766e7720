"""Makes a program's processes print the stacks of their threads."""

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from appliance.trainer.programs.site_customization import STACK_SIGNAL

_STACKS_TIMEOUT_S = 0.5


def dump_stacks(pids: Sequence[int], write_heading: Callable[[str], None]) -> None:
    """Make each Python process print the stacks of its threads. The signal would kill any other process."""
    pythons = [pid for pid in pids if _handles_stack_signal(pid)]
    for pid in pythons:
        write_heading(f"The program hangs. The threads of its process {pid}:")
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, STACK_SIGNAL)
        time.sleep(_STACKS_TIMEOUT_S / len(pythons))  # they share one pipe


def _handles_stack_signal(pid: int) -> bool:
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_bytes().splitlines():
            if line.startswith(b"SigCgt:"):
                caught = int(line.split()[1], 16)
                return bool(caught & 1 << (STACK_SIGNAL - 1))
    return False
