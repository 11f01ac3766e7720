"""Counts the work of whole nodes on virtual time. The counts depend neither on the machine nor on its load."""

import contextlib
import hashlib
import inspect
import os
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Awaitable, Iterator
from pathlib import Path
from types import FrameType
from unittest import mock

import appliance
from appliance.cluster.pki.certificates import verify_signature
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.connections import VirtualTransport
from tests.simulated.virtual.network import VirtualMesh
from tests.simulated.virtual.node_process import current_process

ROUND_TRIP_S = 0.1

_PRODUCT = str(Path(appliance.__file__).parent)
_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_sha256 = hashlib.sha256


class Meter:
    """Counters by kind of work and by node."""

    def __init__(self) -> None:
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)

    def add(self, kind: str, amount: int = 1) -> None:
        """Charge the running node. What the test itself does is not counted."""
        process = current_process.get()
        if process is not None:
            self._counts[kind][process.name] += amount

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Count hashed bytes, and count fsyncs instead of waiting for them."""
        with (
            mock.patch.object(os, "fsync", self._fsync),
            mock.patch.object(os, "fdatasync", self._fsync),
            mock.patch.object(hashlib, "sha256", lambda content=b"": _CountingHash(self, content)),
        ):
            yield

    def _fsync(self, _descriptor: int) -> None:
        self.add("fsyncs")

    async def measure(self, cluster: Cluster, work: Awaitable[None], units: int = 1) -> dict[str, float]:
        """Return the counts for each unit of the work, such as a round.

        ``round_trips`` is its duration, since only the network and timers take virtual time. ``busiest_kb`` and
        ``leader_calls`` concern one node. The other counts are means over the nodes, with their trainers.
        """
        self._counts.clear()
        cluster.network.sent.clear()
        leader = cluster.leader
        started_at = cluster.loop.time()

        with self._tracing():
            await work
        assert cluster.leader == leader, "an election has distorted the counts"

        sites = len(cluster.configs)
        sent = cluster.network.sent + self._counts["stream_bytes"]
        totals = {
            "round_trips": (cluster.loop.time() - started_at) / ROUND_TRIP_S,
            "sent_kb": sent.total() / sites / 1000,
            "busiest_kb": max(sent.values(), default=0) / 1000,
            "hashed_kb": self._counts["hashed_bytes"].total() / sites / 1000,
        }
        for kind in ("messages", "frames", "signatures", "fsyncs", "calls"):
            totals[kind] = self._counts[kind].total() / sites
        totals["leader_calls"] = self._counts["calls"][leader]
        return {kind: round(total / units, 1) for kind, total in totals.items()}

    @contextlib.contextmanager
    def _tracing(self) -> Iterator[None]:
        # cProfile would not do: it sees other threads only from Python 3.12.
        previous = sys.gettrace()
        previous_in_threads = threading.gettrace()
        sys.settrace(self._on_call)
        threading.settrace(self._on_call)
        try:
            yield
        finally:
            sys.settrace(previous)
            threading.settrace(previous_in_threads)

    def _on_call(self, frame: FrameType, _event: str, _argument: object) -> None:
        code = frame.f_code
        if code.co_filename.startswith(_PRODUCT):
            # Python versions differ in whether a comprehension is a call, and in how often they resume a coroutine.
            if not code.co_flags & _RESUMABLE and not code.co_name.startswith(("<", "__annotate")):
                self.add("calls")
            if code is verify_signature.__code__:
                self.add("signatures")
        elif code is VirtualMesh._push.__code__:
            self.add("messages")
        elif code is VirtualTransport.write.__code__:
            sender = frame.f_locals["self"].owner
            self._counts["frames"][sender] += 1
            self._counts["stream_bytes"][sender] += len(frame.f_locals["data"])


class _CountingHash:
    def __init__(self, meter: Meter, content: bytes) -> None:
        self._meter = meter
        self._hash = _sha256()
        self.update(content)

    def update(self, content: bytes) -> None:
        self._meter.add("hashed_bytes", memoryview(content).nbytes)
        self._hash.update(content)

    def __getattr__(self, name: str) -> object:
        return getattr(self._hash, name)
