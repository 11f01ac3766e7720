"""Site API server: HTTP on a Unix socket, used by the trainer (docs/site-api.md)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, TypeVar

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec import Meta, Struct

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import layout_of, network_in
from appliance.aggregation.update_validation import parse_update
from appliance.common.clock import Clock
from appliance.common.errors import ApplianceError, RemoteError, StateError
from appliance.common.ids import Digest, StudyName
from appliance.common.model_metadata import Classes, Gain, MetricNames, ModelLayout, SampleCount
from appliance.common.settings import NonNegative
from appliance.http.server import served, unix_listener
from appliance.site.client import SOCKET, Ending, FailureKind
from appliance.site.work import Assignment, Quality, WorkOrder, WorkResult
from appliance.site.work_queue import WorkQueue
from appliance.storage.evaluations import EvaluationStore
from appliance.storage.files import open_folder
from appliance.storage.models import ModelStore, UpdateStore
from appliance.storage.temp_files import IncomingFile

WAIT_S = 10.0
"""Long-poll timeout of a request for work, after which the trainer polls again."""
REASON_CHARACTERS = 1000
BODY_LIMIT = 2**20
"""Size limit for requests without a model. The largest are evaluation statistics with many classes."""
_PIECE = 256 * 1024

T = TypeVar("T")


class _Wanted(Struct, frozen=True, forbid_unknown_fields=True):
    study: StudyName | None = None


class _Progress(Struct, frozen=True, forbid_unknown_fields=True):
    share: Annotated[float, Meta(ge=0, le=1)]
    problem: Annotated[str, Meta(max_length=REASON_CHARACTERS)] = ""


class Answer(Struct, frozen=True):
    """Response to a trainer's progress report."""

    ending: Ending


class _Result(Struct, frozen=True, forbid_unknown_fields=True):
    samples: SampleCount = 0
    task: Annotated[str, Meta(max_length=300)] = ""
    classes: Classes = 0
    metrics: MetricNames = ()
    epsilon: NonNegative = 0.0


class _Failure(Struct, frozen=True, forbid_unknown_fields=True):
    why: FailureKind = "task"


@contextlib.asynccontextmanager
async def site_api(
    models: ModelStore, updates: UpdateStore, judgements: EvaluationStore, *, state: Path, most_bytes: int, clock: Clock
) -> AsyncIterator[WorkQueue]:
    """Serve the API for the duration of the context, and yield its work queue.

    Args:
        state: the node's state directory, which the caller has locked.
        max_bytes: the maximum size of an uploaded model.

    Raises:
        StateError: the socket can't be created.
    """
    path, desk = state / SOCKET, WorkQueue(clock, judgements)
    open_folder(path.parent)
    routes = _Handlers(desk, models, updates, most_bytes).routes
    with unix_listener(path) as listener:
        async with served(listener, routes, _in_words, largest=BODY_LIMIT, may_wait=True):
            try:
                yield desk
            finally:
                desk.close()  # before shutdown: aiohttp can fail if it cancels a response as the client disconnects


class _Handlers:
    def __init__(self, desk: WorkQueue, models: ModelStore, updates: UpdateStore, most: int) -> None:
        self._desk = desk
        self._models = models
        self._updates = updates
        self._most = most
        self._counts: tuple[Assignment, dict[str, bytes]] | None = None
        self.routes = [
            web.get("/v1/work", self._work),
            web.get("/v1/models/{digest}", self._model),
            web.post("/v1/work/{number}/progress", self._progress),
            web.put("/v1/work/{number}/counts", self._take_counts),
            web.put("/v1/work/{number}/kept", self._take_counts),
            web.put("/v1/work/{number}/update", self._update),
            web.post("/v1/work/{number}/judged", self._judged),
            web.post("/v1/work/{number}/failure", self._failure),
            web.post("/v1/failure", self._failure),
            web.get("/v1/spare-time", self._spare_time),
            web.put("/v1/studies/{study}/gain", self._gain),
        ]

    async def _work(self, request: web.Request) -> web.Response:
        order = await self._desk.next(_queried(request, _Wanted).study, WAIT_S)
        if order is None:
            return web.Response(status=204)
        return web.json_response(body=msgspec.json.encode(order))

    async def _model(self, request: web.Request) -> web.StreamResponse:
        digest = _converted(request.match_info["digest"], Digest)
        if not self._models.has(digest):
            raise web.HTTPNotFound(text="this model is not on this node\n")
        return web.FileResponse(self._models.path(digest), chunk_size=_PIECE)

    async def _progress(self, request: web.Request) -> web.Response:
        told = _decoded(await request.read(), _Progress)
        answer = Answer(self._desk.progress(_number(request), told.share, told.problem))
        return web.json_response(body=msgspec.json.encode(answer))

    async def _take_counts(self, request: web.Request) -> web.Response:
        assignment = self._assignment(request)
        content = await request.read()
        _untold(assignment.order).parsed(content)
        self._counts = assignment, {**self._counted(assignment), request.path.rpartition("/")[2]: content}
        return web.Response(status=204)

    def _counted(self, assignment: Assignment) -> dict[str, bytes]:
        """Return the ``counts`` and ``kept`` that the trainer has sent for this work."""
        return self._counts[1] if self._counts and self._counts[0] is assignment else {}

    async def _update(self, request: web.Request) -> web.Response:
        told = {**request.query, "metrics": request.query.getall("metrics", [])}
        assignment, result = self._assignment(request), _converted(told, _Result)
        with contextlib.ExitStack() as stack:
            arriving = stack.enter_context(self._updates.weights.arriving())
            await self._receive(request, arriving)
            file = stack.pop_all()  # the worker thread owns the file from here, even if the client disconnects
        digest = await asyncio.to_thread(self._keep, file, arriving, assignment.order, result)
        if assignment.is_over:
            raise _over()
        counted = self._counted(assignment)
        counts, kept = counted.get("counts") or _untold(assignment.order).encode(), counted.get("kept", b"")
        first = result.task, result.classes, result.metrics
        self._desk.hand_in(assignment, WorkResult(digest, result.samples, counts, *first, result.epsilon, kept))
        return web.Response(status=204)

    async def _receive(self, request: web.Request, arriving: IncomingFile) -> None:
        size = 0
        async for part in request.content.iter_chunked(_PIECE):
            size += len(part)
            if size > self._most:
                raise web.HTTPRequestEntityTooLarge(
                    self._most, size, text=f"the model exceeds {self._most} bytes: raise envelopes.max_message_mib\n"
                )
            arriving.write(part)

    def _keep(self, file: contextlib.ExitStack, arriving: IncomingFile, order: WorkOrder, result: _Result) -> Digest:
        """Validate the weights and store them durably. Raises RemoteError."""
        with file:
            if order.kind != "first" and not result.samples:
                raise RemoteError("samples is missing: give the number of training samples")
            content = arriving.content()
            parse_update(content, self._layout(order, content))
            return arriving.keep()

    def _layout(self, order: WorkOrder, content: memoryview) -> ModelLayout:
        """Return the expected layout of the weights, which is empty for work that does not train."""
        if order.kind in ("describe", "judge"):
            return ()
        return layout_of(content) if order.base is None else network_in(self._models.view(order.base))

    async def _judged(self, request: web.Request) -> web.Response:
        self._desk.judged(_number(request), _decoded(await request.read(), Quality))
        return web.Response(status=204)

    async def _spare_time(self, _: web.Request) -> web.Response:
        spare, present = self._desk.spare, self._desk.present
        # Even if no study is training, the node may be waiting for a study's initial model.
        return web.json_response(
            body=msgspec.json.encode(msgspec.structs.replace(spare, is_idle=spare.is_idle and present is None))
        )

    async def _gain(self, request: web.Request) -> web.Response:
        study, gain = _converted(request.match_info["study"], StudyName), _decoded(await request.read(), Gain)
        self._desk.judgements.gained(study, gain)
        await asyncio.to_thread(self._desk.judgements.keep)
        return web.Response(status=204)

    async def _failure(self, request: web.Request) -> web.Response:
        reason = " ".join((await request.text()).split())[:REASON_CHARACTERS]
        number = _number(request) if "number" in request.match_info else None
        self._desk.failed(number, reason or "no reason was given", _queried(request, _Failure).why)
        return web.Response(status=204)

    def _assignment(self, request: web.Request) -> Assignment:
        assignment = self._desk.find(_number(request))
        if assignment is None:
            raise _over()
        return assignment


def _untold(order: WorkOrder) -> Counts | ColumnSums:
    return ColumnSums.none(order.columns) if order.kind == "describe" else Counts.none(order.classes, order.metrics)


def _over() -> web.HTTPConflict:
    return web.HTTPConflict(text="this work has ended or is unknown to this node; request new work\n")


def _number(request: web.Request) -> int:
    return _converted(request.match_info["number"], int)


def _queried(request: web.Request, kind: type[T]) -> T:
    return _converted(dict(request.query), kind)


def _converted(value: object, kind: type[T]) -> T:
    """Convert strings from a URL to a typed value. Raises RemoteError."""
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError as error:
        raise RemoteError(str(error)) from None


def _decoded(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.MsgspecError as error:
        raise RemoteError(str(error)) from None


@web.middleware
async def _in_words(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Map errors to HTTP status codes with a one-line text body."""
    try:
        return await handler(request)
    except RemoteError as error:
        return web.Response(status=400, text=f"{error.reason}\n")
    except StateError as error:
        return web.Response(status=507, text=f"{error}\n")
    except ApplianceError as error:
        return web.Response(status=409, text=f"{error}\n")
