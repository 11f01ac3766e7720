"""Runs work off the event loop, and passes each result and each failure to a callback."""

import asyncio
import contextlib
import functools
import logging
import queue
import threading
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

from appliance.common.clock import Clock
from appliance.common.errors import ApplianceError, RemoteError, StateError
from appliance.common.ids import NodeName
from appliance.common.log_throttle import Throttle
from appliance.node.interfaces import Worker

# A thread that does jobs one after another and sleeps between them (paper: participant and aggregator).


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Job(Generic[T]):
    work: Callable[[], T]
    done: Callable[[T], object]
    failed: Callable[[Exception], None]


class WorkerThread:
    """A named thread with a queue. Results come back on the event loop; an idle worker uses no CPU."""

    def __init__(self, name: str) -> None:
        """Start the thread."""
        self._jobs: queue.SimpleQueue[_Job[object] | None] = queue.SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._busy_since: float | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def backlog(self) -> int:
        """Jobs that wait."""
        return self._jobs.qsize()

    @property
    def is_alive(self) -> bool:
        """Tell whether the thread runs."""
        return self._thread.is_alive()

    @property
    def busy_s(self) -> float:
        """How long the present job has run, in seconds; 0 when idle."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def submit(self, work: Callable[[], T], done: Callable[[T], object], failed: Callable[[Exception], None]) -> None:
        """Do ``work`` on the thread, then call ``done`` or ``failed`` on the event loop."""
        if not self._closed:
            self._jobs.put(_Job(work, done, failed))  # type: ignore[arg-type]  # the queue forgets each job's own T

    def tell(self, callback: Callable[[T], object], value: T) -> None:
        """Call back on the event loop; for work that has something to say before it is done. From any thread."""
        self._report(callback, value)

    async def close(self, timeout_s: float) -> bool:
        """Drop waiting jobs and end the thread; tell whether it ended in time."""
        self._closed = True
        with contextlib.suppress(queue.Empty):
            while True:
                self._jobs.get_nowait()
        self._jobs.put(None)
        await asyncio.to_thread(self._thread.join, timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        # Python's name for a thread stays in Python before 3.14; with this one, top -H and /proc show it too.
        with contextlib.suppress(OSError):
            Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text(self._thread.name)
        while (job := self._jobs.get()) is not None:
            self._busy_since = time.monotonic()
            try:
                result = job.work()
            except Exception as error:  # a job's failure is its owner's to judge, never the thread's end
                self._report(job.failed, error)
            else:
                self._report(job.done, result)
                del result  # nor may the idle thread hold a model's bytes
            self._busy_since = None
            del job

    def _report(self, callback: Callable[[T], object], value: T) -> None:
        # The loop is gone only when the process is ending: nobody is left to tell.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._deliver, callback, value)

    def _deliver(self, callback: Callable[[T], object], value: T) -> None:
        if not self._closed:
            callback(value)


REFUSALS_EVERY_S = 60.0

log = logging.getLogger(__name__)


class Executor:
    """Sends work to the aggregator's thread or to a spare one, and owns what runs meanwhile.

    Attributes:
        faults: what is wrong on this node itself, by area; shown in ``status`` until it is mended.
    """

    def __init__(self, aggregator: Worker, clock: Clock) -> None:
        """``aggregator``: the thread whose work must stay in order."""
        self._aggregator = aggregator
        self._clock = clock
        self._refusals = Throttle(REFUSALS_EVERY_S)
        self._tasks: set[asyncio.Task[None]] = set()
        self.faults: dict[str, str] = {}

    def on_aggregator(
        self, work: Callable[[], T], done: Callable[[T], object], failed: Callable[[Exception], None] | None = None
    ) -> None:
        """Do work on the aggregator's thread, after what was sent there before."""
        self._aggregator.submit(work, done, failed or functools.partial(self.failed, "aggregation"))

    def aside(
        self, work: Callable[[], T], done: Callable[[T], object], failed: Callable[[Exception], None] | None = None
    ) -> None:
        """Do small work on a spare thread: it must not wait behind training."""
        self.keep(self._aside(work, done, failed or functools.partial(self.failed, "state")))

    async def _aside(
        self, work: Callable[[], T], done: Callable[[T], object], failed: Callable[[Exception], None]
    ) -> None:
        try:
            result = await asyncio.to_thread(work)
        except Exception as error:  # a failure is judged by its owner, and never ends the node
            failed(error)
        else:
            done(result)

    def keep(self, work: Coroutine[object, object, None]) -> None:
        """Run a coroutine to its end; an exception that it raises is a bug, and ends the node."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            loop = asyncio.get_running_loop()
            loop.call_exception_handler({"message": "work beside the threads failed", "exception": error})

    def failed(self, area: str, error: Exception) -> None:
        """Note what is wrong on this node: in the log once, in ``status`` until it is mended.

        A failing disk is one fault, whatever it was used for, and is mended when a model is next stored. Training is an
        exception: its update and its checkpoint are files of their own.
        """
        if isinstance(error, StateError) and area not in {"training", "checkpoint"}:
            area = "state"
        expected = isinstance(error, ApplianceError)
        text = str(error) if expected else f"{type(error).__name__}: {error}"
        if self.faults.get(area) != text:
            self.faults[area] = text
            log.error("%s: %s", area, text, exc_info=None if expected else error)

    def refused(self, what: str, reason: str) -> None:
        """Log what came and why it is refused, each reason once a minute: a peer must not fill the log."""
        if self._refusals.allows((what, reason), self._clock()):
            todo = "if this goes on, compare the versions of the nodes, and read their logs"
            log.warning("%s is refused: %s; %s (said at most once a minute)", what, reason, todo)

    def envelope_failed(self, peer: NodeName, error: Exception) -> None:
        """An envelope could not be opened: its sender's fault, or this node's own."""
        if isinstance(error, RemoteError):
            self.refused(f"an envelope that {peer} delivered", error.reason)
        else:
            self.failed("mesh", error)

    def mended(self, area: str) -> None:
        """What was wrong in this area works again."""
        if self.faults.pop(area, None) is not None:
            log.info("%s: works again", area)

    async def close(self) -> None:
        """End what still runs."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
