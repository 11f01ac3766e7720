"""An event loop on virtual time: the clock jumps to the next scheduled event."""

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, TypeVar

HUNG_POLL_S = 0.25
disk_is_hung: ContextVar[Callable[[], bool]] = ContextVar("disk_is_hung", default=bool)
"""Tells whether the current node's disk hangs."""

T = TypeVar("T")

START_TIME = 1000.0
"""The clock's initial value, in seconds."""


class _JumpingSelector(selectors.SelectSelector):
    def __init__(self, loop: "VirtualLoop") -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "deadlock: all tasks wait and no timer is scheduled"
        self._loop.now += timeout
        return []  # there is no real I/O, and polling the OS is slow


class VirtualLoop(asyncio.SelectorEventLoop):
    """Advances time only when idle. Executor jobs run synchronously, unless their node's disk hangs."""

    def __init__(self) -> None:
        self.now = START_TIME
        super().__init__(_JumpingSelector(self))

    def time(self) -> float:
        return self.now

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        done: asyncio.Future[T] = self.create_future()
        self._run_job(done, functools.partial(func, *args))
        return done

    def _run_job(self, done: asyncio.Future[T], job: Callable[[], T]) -> None:
        if done.cancelled():
            return
        if disk_is_hung.get()():
            self.call_later(HUNG_POLL_S, self._run_job, done, job)
            return

        try:
            done.set_result(job())
        except Exception as error:
            done.set_exception(error)


def run_on_virtual_time(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion on a new ``VirtualLoop``."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(work)


def on_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test function on a ``VirtualLoop``."""

    @functools.wraps(test)
    def run(**fixtures: object) -> None:
        run_on_virtual_time(test(**fixtures))

    return run
