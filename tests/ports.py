"""Allocates free loopback ports for tests."""

import os
import random
import socket

FIRST, END = 10_100, 17_000
"""Above 10080, the highest port that browsers block; below the ports of the demo, and far below the ephemeral range."""


class _PortAllocator:
    """Gives each ``pytest -n`` worker its own part of the range, so that workers never collide."""

    def __init__(self) -> None:
        workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
        worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
        size = (END - FIRST) // workers
        self._first, self._end = FIRST + worker * size, FIRST + (worker + 1) * size
        # Start at a random port: another test run may be in progress on this machine.
        self._next = random.SystemRandom().randrange(self._first, self._end)

    def allocate(self, count: int) -> int:
        for _ in range(self._first, self._end):
            if self._next + count > self._end:
                self._next = self._first
            start, self._next = self._next, self._next + count
            if all(map(_is_free, range(start, start + count))):
                return start
        raise AssertionError("no free ports on loopback")


_allocator = _PortAllocator()


def free_ports(count: int = 1) -> int:
    """Return the first of ``count`` consecutive ports that are free for TCP and UDP. They are not reused soon."""
    return _allocator.allocate(count)


def _is_free(port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                return False
    return True
