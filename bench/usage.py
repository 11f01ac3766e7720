"""The CPU time, memory and disk space that a benchmark's processes use, read from ``/proc``."""

import contextlib
import os
import re
import shutil
import signal
import stat
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

RESERVE_BYTES = 10 * 2**30
"""The disk space that a benchmark must leave free."""
STOP_BYTES = RESERVE_BYTES + 2**30
"""The free space at which a run is stopped. The margin is for what is written between two samples."""
SAMPLE_INTERVAL_S = 0.1


def process_tree(pid: int) -> list[int]:
    """Return a process's ID and the IDs of its descendants."""
    children = []
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has ended
            children += listing.read_text().split()
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


def cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process and its descendants, including those that have ended."""
    ticks = 0
    for member in process_tree(pid):
        with contextlib.suppress(OSError):  # its parent has its time now
            fields = Path(f"/proc/{member}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def read_field(pid: int, file: str, name: str) -> int:
    """Return a number from a process's file in ``/proc``."""
    return int(re.findall(rf"^{name}:\s*(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[0])


def peak_memory_mb(pid: int) -> float:
    """Return the sum of the peak resident set sizes of a process and its running descendants."""
    kibibytes = 0
    for member in process_tree(pid):
        with contextlib.suppress(OSError, IndexError):  # it has ended
            kibibytes += read_field(member, "status", "VmHWM")
    return kibibytes * 1024 / 1e6


def disk_bytes(pid: int, directory: Path | None = None) -> int:
    """Return the space of a process's open files that have no name, plus that of the files under ``directory``."""
    files = [file for file in _regular_files(Path(f"/proc/{pid}"), "fd/*") if file.st_nlink == 0]
    if directory is not None:
        files += _regular_files(directory, "**/*")
    blocks = {(file.st_dev, file.st_ino): file.st_blocks for file in files}
    return 512 * sum(blocks.values())


def _regular_files(directory: Path, pattern: str) -> list[os.stat_result]:
    files = []
    with contextlib.suppress(OSError):  # a directory is gone, so this sample is too low
        for path in directory.glob(pattern):
            with contextlib.suppress(OSError):
                files.append(path.stat())
    return [file for file in files if stat.S_ISREG(file.st_mode)]


class DiskMonitor:
    """Samples the disk use of a cluster, and kills its processes before the disk's reserve is touched.

    Args:
        directory: a directory on the cluster's disk.
        nodes: each node's state directory, by process ID.
        sites: the process IDs of the sites' programs.

    Attributes:
        node_bytes, site_bytes: the peak of any one node, and of any one program.
        total_bytes: the peak of all together.
        failure: the reason why the processes were killed; empty if they were not.
    """

    def __init__(self, directory: Path, nodes: Mapping[int, Path], sites: Sequence[int]) -> None:
        self._directory = directory
        self._nodes = nodes
        self._sites = sites
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)
        self.node_bytes = 0
        self.site_bytes = 0
        self.total_bytes = 0
        self.failure = ""

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while shutil.disk_usage(self._directory).free >= STOP_BYTES:
            nodes = [disk_bytes(pid, state) for pid, state in self._nodes.items()]
            sites = [disk_bytes(pid) for pid in self._sites]
            self.node_bytes = max(self.node_bytes, *nodes)
            self.site_bytes = max(self.site_bytes, *sites)
            self.total_bytes = max(self.total_bytes, sum(nodes) + sum(sites))
            if self._stopped.wait(SAMPLE_INTERVAL_S):
                return

        self.failure = f"stopped, because less than {STOP_BYTES / 1e9:.1f} GB were free in {self._directory}"
        for pid in (*self._nodes, *self._sites):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
