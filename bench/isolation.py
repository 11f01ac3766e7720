"""Isolates a multi-process benchmark in its own network and PID namespaces.

The benchmark re-executes itself under ``unshare``, which needs no root if the kernel allows user namespaces. Inside,
the loopback interface carries only the measured traffic, and every process other than the benchmark itself is measured.
No process outlives the benchmark, however it exits: the kernel kills a PID namespace when its init process exits.
"""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Self

from appliance.common.errors import OperatorError

_NET_COUNTERS = Path("/proc/self/net/dev")
_ISOLATED_ENV = "P2PFL_BENCH_INSIDE"
_UNSHARE = ("unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
_KILL_TIMEOUT_S = 120.0
"""A process ends only once the kernel has freed its unnamed files, which may hold gigabytes."""


def is_isolated() -> bool:
    """Return whether this process is PID 1 of the benchmark's namespaces."""
    return os.environ.get(_ISOLATED_ENV) == "yes" and os.getpid() == 1


def run_isolated(module: str) -> int:
    """Run ``python -m module`` with the current arguments in new namespaces; return its exit code.

    Its temporary files are removed afterwards.

    Raises OperatorError if this machine doesn't allow namespaces.
    """
    if subprocess.run([*_UNSHARE, "true"], check=False, capture_output=True).returncode != 0:
        raise OperatorError(f"this benchmark needs its own namespaces, but `{' '.join(_UNSHARE)} true` fails here")
    command = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, "-m", module, *sys.argv[1:]]
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as directory:
        environment = {**os.environ, _ISOLATED_ENV: "yes", "TMPDIR": directory}
        # The child's stdin closes when this process exits; see exit_with_parent.
        with subprocess.Popen([*_UNSHARE, *command], env=environment, stdin=subprocess.PIPE) as child:
            try:
                return child.wait()
            finally:
                child.kill()


def enter_namespaces(module: str) -> None:
    """Return only inside the namespaces. Outside, run ``module`` in them and exit with its code."""
    exit_on_sigterm()
    if not is_isolated():
        sys.exit(run_isolated(module))
    exit_with_parent()


def exit_on_sigterm() -> None:
    """Turn SIGTERM into SystemExit, so that context managers unwind and stop their child processes."""

    def handler(signum: int, _: FrameType | None) -> None:
        sys.exit(128 + signum)

    signal.signal(signal.SIGTERM, handler)


def exit_with_parent() -> None:
    """Exit as soon as the parent outside the namespaces exits, even on SIGKILL. Call this first in the namespaces."""

    def wait_for_eof() -> None:
        while os.read(0, 1):  # nothing is ever written, so this blocks until the pipe closes
            pass
        os._exit(1)

    threading.Thread(target=wait_for_eof, name="outside", daemon=True).start()


def loopback_bytes() -> int:
    """Return the total bytes sent over the namespace's loopback interface, including all headers."""
    columns = next(line for line in _NET_COUNTERS.read_text().splitlines() if line.strip().startswith("lo:")).split()
    return int(columns[9])


def other_pids() -> list[int]:
    """Return the PIDs of all other processes in the namespace."""
    return [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit() and entry.name != "1"]


def kill_other_processes() -> None:
    """Kill every other process in the namespace, by PID, until none is left. Only allowed in the namespaces."""
    if not is_isolated():
        raise RuntimeError("only allowed in the benchmark's namespaces, where it owns all processes")
    deadline = time.monotonic() + _KILL_TIMEOUT_S
    while (remaining := other_pids()) and time.monotonic() < deadline:
        for pid in remaining:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        _reap()
        time.sleep(0.02)
    if remaining:
        raise OperatorError(f"processes {remaining} can't be killed")


def _reap() -> None:
    """Reap zombie processes: PID 1 inherits all orphans of its namespace."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


@dataclass(frozen=True, slots=True)
class MemoryUsage:
    """The total memory usage of several processes, in MB.

    Attributes:
        pss: proportional set size. A page shared by n processes counts 1/n for each, so the sum is the actual usage.
        rss: resident set size. A shared page counts in full for each process.
    """

    pss: float
    rss: float


def memory_usage() -> MemoryUsage:
    """Return the current memory usage of all other processes in the namespace."""
    pss = rss = 0
    for pid in other_pids():
        with contextlib.suppress(OSError):  # the process has exited
            for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
                if line.startswith("Pss:"):
                    pss += int(line.split()[1])
                elif line.startswith("Rss:"):
                    rss += int(line.split()[1])
    return MemoryUsage(pss * 1024 / 1e6, rss * 1024 / 1e6)


def process_tree_pss_mb(pid: int) -> float:
    """Return the proportional set size of a process and all its descendants, in MB."""
    threads = Path(f"/proc/{pid}/task").glob("*/children")  # a child belongs to the thread that started it
    children = [int(child) for thread in threads for child in thread.read_text().split()]
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    own_mb = next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024
    return own_mb + sum(map(process_tree_pss_mb, children))


class MemoryMonitor:
    """Samples the memory usage of all other processes in the namespace periodically, and records the peak."""

    def __init__(self, interval_s: float = 1.0) -> None:
        self._interval_s = interval_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="memory", daemon=True)
        self.peak = MemoryUsage(0.0, 0.0)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        stopped = False
        while not stopped:  # also samples on exit, because the run may be shorter than one interval
            stopped = self._stopped.wait(self._interval_s)
            usage = memory_usage()
            self.peak = MemoryUsage(max(self.peak.pss, usage.pss), max(self.peak.rss, usage.rss))


@contextlib.contextmanager
def kill_processes_on_exit() -> Iterator[None]:
    """Kill all other processes in the namespace when the context exits, normally or not."""
    try:
        yield
    finally:
        kill_other_processes()


def load_average() -> float:
    """Return the one-minute load average of the whole machine, including unrelated programs."""
    return os.getloadavg()[0]
