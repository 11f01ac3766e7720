"""The participant thread and the aggregator thread of Behera et al., and when each is active.

    thread        on the leader   on other nodes   its jobs, in ``appliance.node.handlers``
    participant   active          active           ``participant_jobs``: has the trainer train, and stores the update
    aggregator    active          inactive         ``aggregator_jobs``: holds the leader's key, and combines updates

Every node starts both threads, so that any node can become the leader. An inactive thread sleeps on its empty queue.
The state machines ``participant`` and ``aggregator`` in ``appliance.federation.rounds`` decide which jobs are due.

The aggregator thread combines sealed updates. With secure aggregation, the nodes share that work in their thread pools.
The participant has an auxiliary thread for analyses and initial models, so that they do not wait for its training.
"""

import asyncio
import contextlib
import logging
import queue
import threading
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Generic, Literal, TypeVar

from appliance.federation.runtime.service_interfaces import Worker

T = TypeVar("T")

STOP_TIMEOUT_S = 2.0

PARTICIPANT_STATE: Final = "active"
"""The participant thread is active on every node, including the leader."""

log = logging.getLogger(__name__)


def aggregator_state(*, is_leading: bool) -> Literal["active", "inactive"]:
    """Return the state of the aggregator thread, which is active only while its node leads."""
    if is_leading:
        return "active"
    return "inactive"


@dataclass(frozen=True, slots=True)
class Threads:
    """A node's two threads, and the participant's auxiliary thread."""

    participant: Worker
    aggregator: Worker
    auxiliary: Worker


@contextlib.asynccontextmanager
async def running_threads(start_worker: Callable[[str], Worker]) -> AsyncIterator[Threads]:
    """Start the threads, and stop them on exit. ``start_worker`` is ``WorkerThread``, except on virtual time."""
    async with (
        _running_thread(start_worker, "aggregator") as aggregator,
        _running_thread(start_worker, "participant") as participant,
        _running_thread(start_worker, "auxiliary") as auxiliary,
    ):
        yield Threads(participant=participant, aggregator=aggregator, auxiliary=auxiliary)


@contextlib.asynccontextmanager
async def _running_thread(start_worker: Callable[[str], Worker], name: str) -> AsyncIterator[Worker]:
    worker = start_worker(name)
    try:
        yield worker
    finally:
        has_stopped = await worker.close(STOP_TIMEOUT_S)
        if not has_stopped:
            log.info("the %s thread did not stop within %g s", name, STOP_TIMEOUT_S)


@dataclass(frozen=True, slots=True)
class _Job(Generic[T]):
    run: Callable[[], T]
    on_done: Callable[[T], object]
    on_error: Callable[[Exception], None]


class WorkerThread:
    """A named thread that runs queued jobs in order and reports back on the event loop. Uses no CPU when idle."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[_Job[object] | None] = queue.SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._busy_since: float | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def backlog(self) -> int:
        """The number of queued jobs."""
        return self._jobs.qsize()

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def busy_s(self) -> float:
        """Seconds for which the current job has been running; 0 when idle."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def submit(
        self, job: Callable[[], T], on_done: Callable[[T], object], on_error: Callable[[Exception], None]
    ) -> None:
        """Run ``job`` on the thread, then call ``on_done`` or ``on_error`` on the event loop."""
        if not self._closed:
            queued = _Job(run=job, on_done=on_done, on_error=on_error)
            self._jobs.put(queued)  # type: ignore[arg-type]  # the queue erases each job's T

    async def close(self, timeout_s: float) -> bool:
        """Drop queued jobs and stop the thread; return whether it stopped in time."""
        self._closed = True
        with contextlib.suppress(queue.Empty):
            while True:
                self._jobs.get_nowait()

        self._jobs.put(None)  # ends the thread's loop
        await asyncio.to_thread(self._thread.join, timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        # Before 3.14, Python does not pass a thread's name to the OS. This makes it visible in top -H and /proc.
        with contextlib.suppress(OSError):
            thread_id = threading.get_native_id()
            Path(f"/proc/self/task/{thread_id}/comm").write_text(self._thread.name)

        while job := self._jobs.get():
            self._busy_since = time.monotonic()
            try:
                result = job.run()
            except Exception as error:  # the submitter handles the failure; it must not kill the thread
                self._post_to_loop(job.on_error, error)
            else:
                self._post_to_loop(job.on_done, result)
                del result  # an idle thread must not keep a model in memory
            self._busy_since = None
            del job

    def _post_to_loop(self, callback: Callable[[T], object], value: T) -> None:
        # The loop is closed only when the process is exiting, and then the result is not needed.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._invoke, callback, value)

    def _invoke(self, callback: Callable[[T], object], value: T) -> None:
        if not self._closed:
            callback(value)
