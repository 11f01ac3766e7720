"""Tells a slow load of a study's data from one that hangs. A load has no mini-batches to count."""

import threading
import time
from pathlib import Path

_MIN_CPU_S = 0.05
_MIN_READ_BYTES = 2**20


class LoadProgress:
    """The loading thread creates it, and one other thread calls ``has_advanced``.

    A built-in task advances while it uses the CPU. Other code may loop forever, so it advances only while it reads.
    """

    def __init__(self, *, is_built_in: bool) -> None:
        self._is_built_in = is_built_in
        self._io_file = Path(f"/proc/self/task/{threading.get_native_id()}/io")
        self._last_work = 0.0

    def has_advanced(self) -> bool:
        """Return whether the load has advanced since the last call that returned True."""
        if self._is_built_in:
            other_threads_s = time.process_time() - time.thread_time()
            work = other_threads_s / _MIN_CPU_S
        else:
            work = self._read_bytes() / _MIN_READ_BYTES

        if work < self._last_work + 1:
            return False
        self._last_work = work
        return True

    def _read_bytes(self) -> int:
        """Return ``rchar``, the first field of proc_pid_io(5); 0 if the kernel does not count it."""
        try:
            return int(self._io_file.read_text().split()[1])
        except OSError:
            return 0
