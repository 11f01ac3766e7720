"""Runs a benchmark that starts processes in its own namespaces, with its own loopback and process ids.

The benchmark starts itself again in a fresh network namespace and process namespace (``unshare``; without root if the
kernel allows users that). There the loopback interface carries only the measured traffic, and every process except the
benchmark is measured. All of them end when the benchmark ends in any way: the kernel kills a process namespace with its
first process.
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

_COUNTERS = Path("/proc/self/net/dev")
_INSIDE = "P2PFL_BENCH_INSIDE"
_UNSHARE = ("unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
_GONE_WITHIN_S = 10.0


def is_inside() -> bool:
    """Tell whether this process is the first one in such namespaces."""
    return os.environ.get(_INSIDE) == "yes" and os.getpid() == 1


def run_again(module: str) -> int:
    """Run ``python -m module`` with this program's arguments in new namespaces; return its exit code.

    Its temporary files are removed at the end.

    Raises OperatorError if this machine doesn't allow namespaces.
    """
    if subprocess.run([*_UNSHARE, "true"], check=False, capture_output=True).returncode != 0:
        raise OperatorError(f"this benchmark needs namespaces of its own, and `{' '.join(_UNSHARE)} true` fails here")
    again = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, "-m", module, *sys.argv[1:]]
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as folder:
        environment = {**os.environ, _INSIDE: "yes", "TMPDIR": folder}
        # Its standard input closes when this process ends: see end_with_the_outside.
        with subprocess.Popen([*_UNSHARE, *again], env=environment, stdin=subprocess.PIPE) as inside:
            try:
                return inside.wait()
            finally:
                inside.kill()


def exit_when_terminated() -> None:
    """Turn SIGTERM into a normal exit, which closes all contexts and ends the started processes."""

    def leave(number: int, _: FrameType | None) -> None:
        sys.exit(128 + number)

    signal.signal(signal.SIGTERM, leave)


def end_with_the_outside() -> None:
    """End the namespaces as soon as the process that made them has ended, even by kill -9. Call this first inside."""

    def watch() -> None:
        while os.read(0, 1):  # nobody writes, so this returns when the pipe closes
            pass
        os._exit(1)

    threading.Thread(target=watch, name="outside", daemon=True).start()


def loopback_bytes() -> int:
    """Return how many bytes the namespace's loopback has carried, including all headers."""
    columns = next(line for line in _COUNTERS.read_text().splitlines() if line.strip().startswith("lo:")).split()
    return int(columns[9])


def others() -> list[int]:
    """Return the ids of all other processes in the namespace."""
    return [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit() and entry.name != "1"]


def kill_others() -> None:
    """Kill every other process in the namespace, by its id, until none is left. Only call this inside."""
    if not is_inside():
        raise RuntimeError("only inside, where all processes are the benchmark's own")
    end = time.monotonic() + _GONE_WITHIN_S
    while (left := others()) and time.monotonic() < end:
        for process in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        _reap()
        time.sleep(0.02)
    if left:
        raise OperatorError(f"processes {left} can't be killed")


def _reap() -> None:
    """Collect ended processes: the first process of a namespace inherits all orphans."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


@dataclass(frozen=True, slots=True)
class Usage:
    """Memory of several processes together, in MB.

    Attributes:
        pss: proportional set size: a page that n processes share counts as 1/n for each, so this is the real use of
            memory.
        rss: resident set size, shared pages counted by each.
    """

    pss: float
    rss: float


def memory() -> Usage:
    """Return the present memory of all other processes in the namespace."""
    pss = rss = 0
    for process in others():
        with contextlib.suppress(OSError):  # it has ended
            for line in Path(f"/proc/{process}/smaps_rollup").read_text().splitlines():
                if line.startswith("Pss:"):
                    pss += int(line.split()[1])
                elif line.startswith("Rss:"):
                    rss += int(line.split()[1])
    return Usage(pss * 1024 / 1e6, rss * 1024 / 1e6)


def memory_mb(process: int) -> float:
    """Return the memory of a process and all its descendants, in MB; shared pages are divided among them."""
    threads = Path(f"/proc/{process}/task").glob("*/children")  # a child belongs to the thread that started it
    children = [int(child) for thread in threads for child in thread.read_text().split()]
    lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
    own = next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024
    return own + sum(map(memory_mb, children))


class MemoryWatch:
    """Measures the memory of all processes here every second, and keeps the largest value."""

    def __init__(self, every_s: float = 1.0) -> None:
        self._every_s = every_s
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="memory", daemon=True)
        self.peak = Usage(0.0, 0.0)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _watch(self) -> None:
        ended = False
        while not ended:  # and once at the end, because all may be over before the first pause ends
            ended = self._ended.wait(self._every_s)
            now = memory()
            self.peak = Usage(max(self.peak.pss, now.pss), max(self.peak.rss, now.rss))


@contextlib.contextmanager
def nothing_left() -> Iterator[None]:
    """Kill all other processes here when the context ends in any way."""
    try:
        yield
    finally:
        kill_others()


def load() -> float:
    """Return the load average of the whole machine over a minute, including other programs."""
    return os.getloadavg()[0]
