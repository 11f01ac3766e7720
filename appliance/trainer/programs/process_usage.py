"""What a program's processes have used, and the stacks of their threads, through /proc."""

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from appliance.trainer.programs.site_customization import STACK_SIGNAL

_IO_FIELDS = ("rchar:", "read_bytes:", "write_bytes:")
"""They count neither what a process prints, nor its requests to the node."""
_STACKS_TIMEOUT_S = 0.5


class Usage(NamedTuple):
    cpu_s: float = 0.0
    io_bytes: int = 0


def measure_usage(pids: Sequence[int]) -> Usage:
    """Return the sum for these processes, and for the children that they have reaped."""
    ticks = 0
    io_bytes = 0
    for pid in pids:
        with contextlib.suppress(OSError):  # the process has exited, or the kernel counts no I/O
            _, _, after_command = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
            times = after_command.split()[11:15]  # utime, stime, cutime and cstime in proc_pid_stat(5)
            ticks += sum(map(int, times))

            for line in Path(f"/proc/{pid}/io").read_text().splitlines():
                if line.startswith(_IO_FIELDS):
                    io_bytes += int(line.split()[1])
    return Usage(cpu_s=ticks / os.sysconf("SC_CLK_TCK"), io_bytes=io_bytes)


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
