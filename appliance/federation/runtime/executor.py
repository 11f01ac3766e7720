"""Runs work off the event loop, and passes each result and each failure to a callback."""

import asyncio
import functools
import logging
from collections.abc import Callable, Coroutine
from typing import TypeVar

from appliance.common.clock import Clock
from appliance.common.errors import ApplianceError, RemoteError
from appliance.common.fault_registry import Fault, FaultRegistry
from appliance.common.ids import NodeName
from appliance.common.log_throttle import Throttle
from appliance.federation.runtime.service_interfaces import Worker

T = TypeVar("T")

REJECTION_LOG_INTERVAL_S = 60.0

log = logging.getLogger(__name__)


class Executor:
    """Runs jobs on the aggregator thread or in the thread pool, owns background tasks, and tracks local faults.

    Attributes:
        faults: this node's faults. ``status`` shows each until it is cleared.
    """

    def __init__(self, aggregator: Worker, clock: Clock) -> None:
        """``aggregator``: the thread for jobs that must run in order."""
        self._aggregator = aggregator
        self._clock = clock
        self._rejection_throttle = Throttle(REJECTION_LOG_INTERVAL_S)
        self._tasks: set[asyncio.Task[None]] = set()
        self._job_starts: list[float] = []
        self.faults = FaultRegistry()

    @property
    def busy_s(self) -> float:
        """Seconds for which the oldest job in the pool or on the aggregator thread has been running; 0 when idle."""
        aggregator_busy_s = self._aggregator.busy_s
        pool_busy_s = 0.0
        if self._job_starts:
            pool_busy_s = self._clock() - self._job_starts[0]
        return max(aggregator_busy_s, pool_busy_s)

    @property
    def has_pool_jobs(self) -> bool:
        return bool(self._job_starts)

    async def to_thread(self, job: Callable[[], T]) -> T:
        """Run a job in the thread pool, and count it towards ``busy_s``."""
        started_at = self._clock()
        self._job_starts.append(started_at)
        try:
            return await asyncio.to_thread(job)
        finally:
            self._job_starts.remove(started_at)

    @property
    def aggregator_backlog(self) -> int:
        """The number of jobs that are queued for the aggregator thread."""
        return self._aggregator.backlog

    def run_on_aggregator(
        self, job: Callable[[], T], on_done: Callable[[T], object], on_error: Callable[[Exception], None]
    ) -> None:
        """Run a job on the aggregator thread, after all jobs submitted earlier.

        If anything waits for the job, ``on_error`` must see to it that the job is repeated or that the leader resigns.
        """
        self._aggregator.submit(job, on_done, on_error)

    def run_in_pool(
        self, job: Callable[[], T], on_done: Callable[[T], object], on_error: Callable[[Exception], None]
    ) -> None:
        """Run a short job in the thread pool, so that it does not queue behind training.

        See ``run_on_aggregator`` for ``on_error``.
        """
        self.spawn(self._run_in_pool(job, on_done, on_error))

    def run_housekeeping(self, job: Callable[[], object]) -> None:
        """Run a job in the thread pool for which nothing waits, such as a flush. A failure only becomes a fault."""
        self.run_in_pool(job, lambda _: None, functools.partial(self.report_fault, "state"))

    async def _run_in_pool(
        self, job: Callable[[], T], on_done: Callable[[T], object], on_error: Callable[[Exception], None]
    ) -> None:
        try:
            result = await self.to_thread(job)
        except Exception as error:  # the submitter handles the failure; it must not stop the node
            on_error(error)
        else:
            on_done(result)

    def spawn(self, coroutine: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Run a coroutine as a background task. An exception from it is a bug, and stops the node."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return

        error = task.exception()
        if error is not None:
            loop = asyncio.get_running_loop()
            loop.call_exception_handler({"message": "a background task failed", "exception": error})

    def report_fault(self, area: str, error: Exception, study: str | None = None) -> None:
        """Record an error as the fault of an area, such as ``training``, and of the study whose work has failed."""
        fault = Fault.from_error(area, error, study)
        unexpected = None if isinstance(error, ApplianceError) else error
        self.faults.report(fault, unexpected)

    def log_rejection(self, subject: str, reason: str) -> None:
        """Log rejected input. Each message appears at most once a minute, so that a peer can't flood the log."""
        if self._rejection_throttle.allows((subject, reason), self._clock()):
            remedy = "if this persists, compare the nodes' versions and check their logs"
            log.warning("rejected %s: %s; %s (logged at most once a minute)", subject, reason, remedy)

    def on_envelope_error(self, peer: NodeName, error: Exception) -> None:
        """Report an envelope that could not be opened, as invalid input or as a local fault."""
        if isinstance(error, RemoteError):
            self.log_rejection(f"an envelope delivered by {peer}", error.reason)
        else:
            self.report_fault("mesh", error)

    def clear_fault(self, area: str) -> None:
        """Clear the fault of an area, and log the recovery if there was one."""
        self.faults.clear(area)

    async def close(self) -> None:
        """Cancel the background tasks and wait for them."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
