"""What a program's processes have used, and the stacks of their threads, through /proc."""

import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from appliance.trainer.programs.site_customization import STACK_SIGNAL

_STACKS_TIMEOUT_S = 0.5


class Usage(NamedTuple):
    """The bytes include neither what a process prints, nor what it receives with ``recv``, as from the node.

    Attributes:
        io_bytes: what has been read from storage or written to it, including NFS, and all that main threads have read.
        all_read_bytes: what any thread has read, even from a pipe or /proc, as monitors and launchers do constantly.
    """

    cpu_s: float = 0.0
    io_bytes: int = 0
    all_read_bytes: int = 0


def measure_usage(pids: Sequence[int]) -> Usage:
    """Return the sum for these processes, and for the children that they have reaped."""
    ticks = 0
    io_bytes = 0
    all_read_bytes = 0
    for pid in pids:
        with contextlib.suppress(OSError):  # the process has exited, or the kernel counts no I/O
            _, _, after_command = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
            times = after_command.split()[11:15]  # utime, stime, cutime and cstime in proc_pid_stat(5)
            ticks += sum(map(int, times))

            process = _read_counters(Path(f"/proc/{pid}/io"))
            main_thread = _read_counters(Path(f"/proc/{pid}/task/{pid}/io"))
            io_bytes += process["read_bytes"] + process["write_bytes"] + main_thread["rchar"]
            all_read_bytes += process["rchar"]
    return Usage(cpu_s=ticks / os.sysconf("SC_CLK_TCK"), io_bytes=io_bytes, all_read_bytes=all_read_bytes)


def _read_counters(path: Path) -> Counter[str]:
    counters: Counter[str] = Counter()
    for line in path.read_text().splitlines():
        name, _, value = line.partition(":")
        counters[name] = int(value)
    return counters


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
