"""``WorkerThread``: runs jobs in order, one at a time, and sleeps when idle, as the paper's two threads do."""

import asyncio
import contextlib
import gc
import threading
import time
import weakref
from collections.abc import AsyncIterator

import pytest

from appliance.node.participant_aggregator_threads import WorkerThread, running_threads
from tests.unit.cluster.consensus.loopback import until

TIMEOUT_S = 20.0


@pytest.fixture
async def worker() -> AsyncIterator[WorkerThread]:
    """A worker that is closed after the test."""
    instance = WorkerThread("test")
    yield instance
    assert await instance.close(TIMEOUT_S)


def _never(value: object) -> None:
    raise AssertionError(f"called with {value}")


async def test_jobs_run_in_order_on_worker_and_callbacks_on_loop(worker: WorkerThread) -> None:
    threads, results = set[str](), list[int]()

    def work(number: int) -> int:
        threads.add(threading.current_thread().name)
        return number

    def done(number: int) -> None:
        assert threading.current_thread() is threading.main_thread()
        results.append(number)

    for number in range(50):
        worker.submit(lambda number=number: work(number), done, _never)  # type: ignore[misc]
    await until(lambda: len(results) == 50)
    assert results == list(range(50))
    assert threads == {"test"}


async def test_failure_reaches_error_callback_and_next_job_runs(worker: WorkerThread) -> None:
    failures, results = list[Exception](), list[str]()

    def fail() -> str:
        raise ValueError("no data")

    worker.submit(fail, _never, failures.append)
    worker.submit(lambda: "next", results.append, _never)
    await until(lambda: bool(results))
    assert [str(failure) for failure in failures] == ["no data"]
    assert worker.is_alive


async def test_backlog_and_busy_time_reflect_running_job(worker: WorkerThread) -> None:
    started, proceed, results = threading.Event(), threading.Event(), list[bool]()

    def work() -> bool:
        started.set()
        return proceed.wait(TIMEOUT_S)

    assert (worker.backlog, worker.busy_s) == (0, 0.0)
    worker.submit(work, results.append, _never)
    worker.submit(lambda: True, results.append, _never)
    await until(started.is_set)
    assert worker.backlog == 1
    await until(lambda: worker.busy_s > 0)
    proceed.set()
    await until(lambda: len(results) == 2)
    await until(lambda: worker.busy_s == 0)
    assert worker.backlog == 0


async def test_close_drops_queued_jobs_and_suppresses_callbacks() -> None:
    started, proceed = threading.Event(), threading.Event()

    def work() -> None:
        started.set()
        assert proceed.wait(TIMEOUT_S)

    worker = WorkerThread("test")
    worker.submit(work, _never, _never)
    worker.submit(lambda: _never("a dropped job"), _never, _never)
    await until(started.is_set)
    assert not await worker.close(0.01), "the running job has not finished"
    worker.submit(lambda: _never("a job after close"), _never, _never)
    proceed.set()
    assert await worker.close(TIMEOUT_S)
    assert not worker.is_alive
    # The thread's last callback is queued on the loop before this one, and must be suppressed.
    await asyncio.get_running_loop().run_in_executor(None, lambda: None)


@pytest.mark.slow
async def test_idle_worker_uses_no_cpu(worker: WorkerThread) -> None:
    """As in the paper, a follower's aggregator sleeps: its CPU clock must not advance while this thread is busy."""
    results: list[int] = []
    worker.submit(lambda: 1, results.append, _never)
    await until(lambda: bool(results) and worker.busy_s == 0)
    assert worker._thread.ident is not None
    clock = time.pthread_getcpuclockid(worker._thread.ident)
    before, own = time.clock_gettime(clock), time.thread_time()
    while time.thread_time() - own < 0.2:
        pass
    assert time.clock_gettime(clock) - before < 0.005


async def test_idle_worker_releases_job_and_result(worker: WorkerThread) -> None:
    class Model:
        pass

    results: list[weakref.ref[Model]] = []
    worker.submit(Model, lambda instance: results.append(weakref.ref(instance)), _never)
    await until(lambda: bool(results) and worker.busy_s == 0)
    gc.collect()
    await until(lambda: results[0]() is None)


async def test_both_threads_stop_if_the_node_fails_to_start() -> None:
    with contextlib.suppress(OSError):
        async with running_threads(WorkerThread) as threads:
            assert {"participant", "aggregator"} <= {thread.name for thread in threading.enumerate()}
            raise OSError("the port is in use")

    assert not threads.participant.is_alive
    assert not threads.aggregator.is_alive
