"""Hung-disk handling: while a small write does not return, the node sends no consensus message, and so counts as down.

Only small writes are timed, because a large model may take minutes on a slow disk that works.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from appliance.common.fault_registry import Fault, FaultRegistry
from appliance.common.ids import Monotonic
from appliance.common.problems.faults import HUNG_DISK
from appliance.federation.runtime.service_interfaces import ConsensusEngine
from appliance.node.status.stall_detection import DISK_HANG_TIMEOUT_S, HangDetector

PROBE_INTERVAL_S = 2.0
_MAX_TICK_GAP_S = 2.0


def probe_disk(file: Path) -> None:
    """Make a small durable write. An error is an answer too, and the write that needs the disk reports it."""
    # Overwriting a byte needs no free space, and no journal commit, which would wait for other files' data.
    with contextlib.suppress(OSError):
        fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.pwrite(fd, b"\n", 0)
            os.fdatasync(fd)
        finally:
            os.close(fd)


class DiskMonitor:
    """Times the consensus log's appends, and a probe: in the middle of a round, the log may have nothing to write.

    The models may have their own volume, so the probe writes there too. Backups omit its hidden file.
    """

    def __init__(
        self,
        state: Path,
        probe: Callable[[Path], None],
        consensus: ConsensusEngine,
        faults: FaultRegistry,
        now: Monotonic,
    ) -> None:
        self._state = state
        self._probe = probe
        self._probed_directory = state
        self._consensus = consensus
        self._faults = faults
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="disk probe")
        self._pending: asyncio.Future[None] | None = None
        self._next_probe = now
        self._probes = 0
        self._probe_detector = HangDetector(DISK_HANG_TIMEOUT_S, now, _MAX_TICK_GAP_S)
        self._log_detector = HangDetector(DISK_HANG_TIMEOUT_S, now, _MAX_TICK_GAP_S)
        self.is_hung = False

    def tick(self, now: Monotonic) -> None:
        is_probe_running = self._pending is not None and not self._pending.done()
        if not is_probe_running and now >= self._next_probe:
            self._probes += 1
            self._next_probe = Monotonic(now + PROBE_INTERVAL_S)
            self._pending = asyncio.get_running_loop().run_in_executor(self._thread, self._probe_directories)

        probe_returns = self._probe_detector.is_progressing(self._probes, now)
        log_returns = self._log_detector.is_progressing(self._consensus.log_progress, now)
        is_hung = not probe_returns or not log_returns
        if is_hung == self.is_hung:
            return

        self.is_hung = is_hung
        self._consensus.set_silent(is_silent=is_hung)
        directory = self._probed_directory if log_returns else self._state
        fault = Fault(HUNG_DISK, directory=directory)
        if is_hung:
            self._faults.report(fault)
        else:
            self._faults.clear(fault.area)

    def _probe_directories(self) -> None:
        for file in (self._state / "lock", self._state / "models" / ".probe"):
            self._probed_directory = file.parent
            self._probe(file)

    def close(self) -> None:
        self._thread.shutdown(wait=False)
