"""The node's side of the site API, on a real socket and with its own event loop."""

import asyncio
import threading
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from appliance.common.clock import Clock, system_clock
from appliance.federation.rounds.participant_state import TrainerStatus
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import UpdateStore
from appliance.node.api.site_server import serve_site_api
from appliance.node.api.work_queue import WorkQueue
from appliance.site.client import SOCKET
from appliance.site.connection import Ending
from appliance.site.work_orders import Assignment, IdlePolicy, WorkOrder, WorkResult

MAX_BYTES = 4_000_000


class Node:
    """Serves the site API to a trainer. The test plays the node's participant role."""

    def __init__(self, state: Path, clock: Clock = system_clock) -> None:
        self.socket = state / SOCKET
        self.models = ModelStore(state / "models")
        self.updates = UpdateStore(state / "update")
        self.evaluations = EvaluationStore(state / "judgements")
        self._state = state
        self._clock = clock
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._ready: Future[WorkQueue] = Future()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._serve(),))

    def __enter__(self) -> Self:
        self._thread.start()
        self.queue = self._ready.result(10)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(10)
        assert not self._thread.is_alive()
        self._loop.close()

    async def _serve(self) -> None:
        site = serve_site_api(
            self.models, self.updates, self.evaluations, state=self._state, max_bytes=MAX_BYTES, clock=self._clock
        )
        async with site as queue:
            self._ready.set_result(queue)
            await self._stop.wait()

    def assign(self, order: WorkOrder) -> Assignment:
        """Enqueue a work order."""
        assignment = Assignment(order)
        self._loop.call_soon_threadsafe(self.queue._enqueue, assignment)
        return assignment

    def wait_for_result(self, assignment: Assignment, within_s: float = 60.0) -> WorkResult | None:
        """Block until the trainer submits its result, or the timeout expires."""
        return assignment._result.result(within_s)

    def cancel(self, assignment: Assignment, ending: Ending) -> None:
        """Cancel an assignment."""
        self._loop.call_soon_threadsafe(assignment.cancel, ending)

    def set_idle_policy(self, **changes: object) -> None:
        """Set the policy for local-only training; by default the node is idle and allows it."""
        self.queue.idle_policy = msgspec.structs.replace(IdlePolicy(may_train=True, is_idle=True), **changes)

    def trainer_status(self) -> TrainerStatus:
        """Return the trainer's status as the node sees it."""

        async def read_status() -> TrainerStatus:
            return self.queue.status()

        return asyncio.run_coroutine_threadsafe(read_status(), self._loop).result(10)

    def serves(self, study: str) -> bool:
        async def read() -> bool:
            return self.queue.serves(study)

        return asyncio.run_coroutine_threadsafe(read(), self._loop).result(10)
