"""``Executor``: results and failures reach their callbacks, and bugs reach the event loop's exception handler."""

import asyncio
import errno
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError, OperatorError, RemoteError, StateError
from appliance.common.problems.faults import TRAINING_DISK_FULL
from appliance.federation.runtime.callbacks import absence_reason
from appliance.federation.runtime.executor import Executor
from appliance.node.participant_aggregator_threads import WorkerThread
from appliance.protocol.study import Study
from appliance.site.work_orders import Assignment, WorkOrder
from appliance.system.files import state_error
from tests.unit.cluster.consensus.loopback import until


def faults(executor):
    return {fault.area: fault.text for fault in executor.faults.active()}


@pytest.fixture
async def executor() -> AsyncIterator[Executor]:
    """An executor with an aggregator thread, closed after the test."""
    worker = WorkerThread("aggregator")
    instance = Executor(worker, system_clock)
    yield instance
    await instance.close()
    assert await worker.close(20.0)


def _capture_loop_exceptions() -> list[dict[str, Any]]:
    """Collect the contexts that reach the event loop's exception handler."""
    bugs: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: bugs.append(context))
    return bugs


def _fail() -> None:
    raise ApplianceError("it does not work")


def _bug(_: object) -> None:
    raise KeyError("a bug")


async def test_results_reach_callback(executor: Executor) -> None:
    results: list[str] = []
    executor.run_in_pool(lambda: "pool", results.append, _bug)
    executor.run_on_aggregator(lambda: "aggregator", results.append, _bug)
    await until(lambda: len(results) == 2)
    assert sorted(results) == ["aggregator", "pool"]


async def test_failed_housekeeping_becomes_fault(executor: Executor) -> None:
    executor.run_housekeeping(_fail)
    await until(lambda: bool(faults(executor)))
    assert faults(executor) == {"state": "it does not work"}


async def test_storage_errors_share_one_fault_except_in_training(executor: Executor) -> None:
    for area in ("aggregation", "mesh", "state"):
        executor.report_fault(area, StateError("disk full"))
    executor.report_fault("training", StateError("can't store the update"))
    executor.report_fault("checkpoint", StateError("can't store the checkpoint"))
    separate = {"training": "can't store the update", "checkpoint": "can't store the checkpoint"}
    assert faults(executor) == {"state": "disk full", **separate}


async def test_rejections_are_logged_once_per_peer_and_reason(
    executor: Executor, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(100):
        executor.on_envelope_error("node1", RemoteError("truncated"))
    executor.on_envelope_error("node2", RemoteError("truncated"))
    assert len(caplog.records) == 2
    assert "node1" in caplog.text
    assert faults(executor) == {}, "a peer's invalid input is not a local fault"
    executor.on_envelope_error("node1", ValueError("a bug of ours"))
    assert faults(executor) == {"mesh": "ValueError: a bug of ours"}


async def test_failure_reaches_error_callback(executor: Executor) -> None:
    failures: list[Exception] = []
    executor.run_in_pool(_fail, _bug, failures.append)
    executor.run_on_aggregator(_fail, _bug, failures.append)
    await until(lambda: len(failures) == 2)
    assert faults(executor) == {}


@pytest.mark.parametrize("method", ["run_in_pool", "run_on_aggregator"])
async def test_bug_in_result_callback_reaches_loop_exception_handler(executor: Executor, method: str) -> None:
    bugs = _capture_loop_exceptions()
    getattr(executor, method)(lambda: None, _bug, _bug)
    await until(lambda: bool(bugs))
    assert isinstance(bugs[0]["exception"], KeyError)
    assert faults(executor) == {}


async def test_bug_in_error_callback_reaches_loop_exception_handler(executor: Executor) -> None:
    bugs = _capture_loop_exceptions()
    executor.run_in_pool(_fail, _bug, _bug)
    await until(lambda: bool(bugs))
    assert isinstance(bugs[0]["exception"], KeyError)


async def test_failed_background_task_reaches_loop_exception_handler(executor: Executor) -> None:
    bugs = _capture_loop_exceptions()

    async def propose() -> None:
        raise StateError("consensus has ended")

    executor.spawn(propose())
    await until(lambda: bool(bugs))
    assert isinstance(bugs[0]["exception"], StateError)


async def test_fault_and_recovery_are_each_logged_once(executor: Executor, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    for _ in range(3):
        executor.report_fault("training", StateError("no data"))
    assert [record.message for record in caplog.records] == ["training: no data"]
    executor.report_fault("training", ValueError("shape"))
    assert faults(executor) == {"training": "ValueError: shape"}
    executor.clear_fault("training")
    executor.clear_fault("training")
    assert caplog.records[-1].message == "training: recovered"
    assert len(caplog.records) == 3
    assert faults(executor) == {}


async def test_only_unexpected_failure_is_logged_with_traceback(
    executor: Executor, caplog: pytest.LogCaptureFixture
) -> None:
    executor.report_fault("training", ValueError("shape"))
    executor.report_fault("state", StateError("disk full"))
    assert [record.exc_info is not None for record in caplog.records] == [True, False]


async def test_close_cancels_background_tasks() -> None:
    worker = WorkerThread("aggregator")
    executor, bugs, ended = Executor(worker, system_clock), _capture_loop_exceptions(), asyncio.Event()
    started = asyncio.Event()

    async def wait() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    executor.spawn(wait())
    await started.wait()
    await executor.close()
    assert ended.is_set()
    assert bugs == []
    assert await worker.close(20.0)


async def test_full_disk_that_the_trainer_reports_gets_the_disk_remedy(executor):
    assignment = Assignment(WorkOrder("train", 1, None, Study("s")))
    assignment.fail(state_error("write", Path("layers"), OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(OperatorError) as raised:
        assignment.wait()
    assert absence_reason(raised.value) == "task"
    executor.report_fault("training", raised.value)
    assert [fault.problem for fault in executor.faults.active()] == [TRAINING_DISK_FULL]
