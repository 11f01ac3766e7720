"""The queue of work orders between a node and its trainer."""

import asyncio
from pathlib import Path

import pytest

from appliance.common.ids import Monotonic
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.node.api.programs import Caller
from appliance.node.api.work_queue import WorkQueue
from appliance.protocol.study import Study
from appliance.site.work_orders import Assignment, WorkOrder


async def test_close_releases_pending_polls(tmp_path: Path) -> None:
    queue = WorkQueue(lambda: Monotonic(0.0), EvaluationStore(tmp_path / "judgements"))

    async def close() -> None:
        assert queue._pending_polls == 1
        queue.close()

    async with asyncio.timeout(1.0):
        order, _ = await asyncio.gather(queue.next_order(None, 60.0), close())
    assert order is None


@pytest.mark.parametrize(
    ("caller", "study", "gets_work"),
    [
        (Caller(pid=1, is_trainer=True), None, False),
        (Caller(pid=2, is_trainer=True, is_auxiliary=True), None, True),
        (Caller(pid=3), "new", True),
        (Caller(pid=4), "other", False),
    ],
)
async def test_auxiliary_work_is_hidden_from_the_trainers_first_process(tmp_path, caller, study, gets_work):
    queue = WorkQueue(lambda: Monotonic(0.0), EvaluationStore(tmp_path / "judgements"))
    assignment = Assignment(WorkOrder(kind="first", round=0, base=None, study=Study("new")))
    assignment.is_auxiliary = True
    queue._enqueue(assignment)

    order = await queue.next_order(study, 0.0, caller)
    assert (order is not None) == gets_work
