"""The queue of work orders between a node and its trainer."""

import asyncio
from pathlib import Path

from appliance.common.ids import Monotonic
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.node.api.work_queue import WorkQueue


async def test_close_releases_pending_polls(tmp_path: Path) -> None:
    queue = WorkQueue(lambda: Monotonic(0.0), EvaluationStore(tmp_path / "judgements"))

    async def close() -> None:
        assert queue._pending_polls == 1
        queue.close()

    async with asyncio.timeout(1.0):
        order, _ = await asyncio.gather(queue.next_order(None, 60.0), close())
    assert order is None
