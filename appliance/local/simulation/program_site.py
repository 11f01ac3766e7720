"""A site whose work is done by a bundle's program, for ``check`` and ``simulate``. It serves the real site API."""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.federation.runtime.job_dependencies import StudyCode
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.federation.storage.models import ModelStore, UpdateStore
from appliance.node.api.site_server import serve_site_api
from appliance.node.api.work_queue import WorkQueue
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.site.client import SOCKET
from appliance.site.work_orders import Assignment, SiteInfo, WorkKind, WorkOrder, WorkResult
from appliance.trainer.programs.program import Program, SiteSettings

POLL_INTERVAL_S = 0.05


class ProgramSite:
    """Has the methods of ``SimulatedSite`` that a study's rounds need. They raise OperatorError.

    Attributes:
        order: what all work orders of the study have in common, which follows from ``first_model``.
    """

    def __init__(self, study: Study, bundle: Bundle, settings: SiteSettings, name: str, folder: Path) -> None:
        self.order = WorkOrder("first", 0, None, study)
        self._bundle, self._settings, self._name, self._folder = bundle, settings, name, folder
        self._models, self._updates = ModelStore(folder / "models"), UpdateStore(folder / "update")
        self._program: Program | None = None
        self.first_model = b""
        self._starter = ThreadPoolExecutor(1)  # the kernel kills a program when the thread that started it ends

    @contextlib.contextmanager
    def serving(self) -> Iterator["ProgramSite"]:
        """Serve the site API in a thread, and end the program afterwards."""
        started, stop = queue.SimpleQueue[WorkQueue | OperatorError](), threading.Event()

        async def serve() -> None:
            stores = self._models, self._updates, EvaluationStore(self._folder / "evaluations")
            try:
                async with serve_site_api(*stores, state=self._folder, max_bytes=None, clock=system_clock) as work:
                    work.info = SiteInfo(self._name, {self.order.study.name: "open"})
                    work.code = StudyCode(lambda _: self._bundle, list, lambda _: asyncio.sleep(0))
                    started.put(work)
                    await asyncio.to_thread(stop.wait)
            except OperatorError as error:
                started.put(error)

        thread = threading.Thread(target=lambda: asyncio.run(serve()), daemon=True)
        thread.start()
        if isinstance(result := started.get(), OperatorError):
            raise result
        self._queue = result
        try:
            yield self
        finally:
            if (work := self._queue.current) is not None:
                work.cancel("stop")
            if self._program is not None:
                self._program.close()
            self._starter.shutdown()
            stop.set()
            thread.join()

    def run(self, kind: WorkKind, base: bytes | None, round_: int = 0) -> tuple[WorkResult, bytes]:
        """Return the result of one work order, and its weights."""
        digest = None if base is None else self._models.put(base)
        self._models.mark_for_deletion(self._models.digests() - {digest})
        self._models.delete_marked()
        assignment = Assignment(replace(self.order, kind=kind, base=digest, round=round_, study_round=round_))
        waiter = threading.Thread(target=self._enqueue, args=(assignment,), daemon=True)
        waiter.start()
        is_new = self._program is None
        program = self._program or self._starter.submit(self._start).result()
        while not assignment.is_done:
            if (status := program.wait(POLL_INTERVAL_S)) is not None and not assignment.is_done:
                if status or is_new:
                    raise OperatorError(f"the program fails at {self._name}: {program.failure()}")
                program.close()
                program, is_new = self._starter.submit(self._start).result(), True  # it does one unit of work
        if (result := assignment.wait()) is None:
            raise OperatorError("the program was stopped")
        weights = self._updates.weights.require(result.digest, "the program's result")
        self._updates.discard_weights(result.digest)
        return result, weights

    def _enqueue(self, assignment: Assignment) -> None:
        with contextlib.suppress(OperatorError):  # ``run`` raises it
            self._queue.run(assignment)

    def _start(self) -> Program:
        self._program = Program(self.order.study, self._bundle, self._settings, self._folder)
        with (self._folder / "log").open("ab") as log:
            self._program.start_training(self._folder / "workspace", self._folder / SOCKET, log)
        return self._program

    def initial_model(self, base: bytes | None = None) -> tuple[Counts, bytes]:
        result, model = self.run("first", base)
        fields: dict[str, Any] = {key: getattr(result, key) for key in ("task", "classes", "metrics", "is_multi_label")}
        self.order = replace(self.order, **fields)
        self.first_model = model
        return Counts.empty_for(self.order), model

    def describe(self, _: bool) -> tuple[int, bytes]:
        return self.run("describe", self.first_model)[0].samples, b""

    def train(self, base: bytes, round_: int, _: int = 1) -> tuple[bytes, int, bytes, Counts]:
        return self._round_result(*self.run("train", base, round_))

    def judge(self, base: bytes) -> tuple[bytes, int, bytes, Counts]:
        return self._round_result(self.run("judge", base)[0], b"")

    def _round_result(self, result: WorkResult, weights: bytes) -> tuple[bytes, int, bytes, Counts]:
        empty = Counts.empty_for(self.order)
        counts = sum(map(empty.parsed, filter(None, (result.counts, result.kept))), start=empty)
        return weights, result.samples, result.counts, counts
