"""Read-only routes: cluster state, metrics and results of analyses, but no model weights."""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST

from appliance.analysis.display.tables import encode_display
from appliance.analysis.result_view import ResultView
from appliance.common.errors import OperatorError, error_headers
from appliance.common.ids import Version
from appliance.node.api.console import console_routes
from appliance.node.api.curves import encode_curves, lacks_site_results, lineage_since
from appliance.node.api.importance import encode_importance
from appliance.node.api.metrics import render_metrics
from appliance.node.api.node_interface import BackendSlot, NodeBackend
from appliance.node.api.public_status import public_status
from appliance.node.api.results import encode_result
from appliance.node.api.study_review import encode_review
from appliance.sdk.compare.builder import build_comparison
from appliance.sdk.methods.builder import describe_methods

_COMPRESS_IN_THREAD_BYTES = 65_536
_MAX_VERSION_DIGITS = 18
_MAX_COMPARED_STUDIES = 8


def _read_version(request: web.Request, name: str) -> Version | None:
    """Return a parameter of the query; None if it is absent."""
    text = request.query.get(name)
    if text is None:
        return None
    if not text.isdecimal() or len(text) > _MAX_VERSION_DIGITS:
        raise web.HTTPBadRequest(text=f"{name} must be a version number\n")
    return int(text)


def read_routes(backend: BackendSlot, state: Path, *, is_public: bool = True) -> list[web.RouteDef]:
    """Return the read-only routes. ``is_public`` is false for the Unix socket; see ``public_status``."""

    async def lineage(request: web.Request) -> web.Response:
        version = _read_version(request, "version")
        with on_operator_error(web.HTTPNotFound):
            entries = backend.node.lineage(study=request.query.get("study"), version=version)
            return json_response(msgspec.json.encode(entries))

    async def curves(request: web.Request) -> web.Response:
        since = _read_version(request, "since") or 0
        study = request.query.get("study")
        recorded = []
        with on_operator_error(web.HTTPNotFound):
            entries = lineage_since(backend.node, study, since)
            if lacks_site_results(entries):  # so an open console does not read the file again in each round
                recorded = await backend.node.site_curves(study)

        body = await asyncio.to_thread(encode_curves, entries, recorded)  # a long lineage must not delay heartbeats
        response = web.Response(
            body=body, content_type="application/json", zlib_executor_size=_COMPRESS_IN_THREAD_BYTES
        )
        response.enable_compression()
        return response

    async def studies(request: web.Request) -> web.Response:
        name = request.query.get("study")
        archived = request.query.get("archived") == "true"
        if name is not None:
            selected = backend.node.studies_named(name, archived=archived)
        else:
            await backend.node.prepare_finished_studies()
            selected = backend.node.studies()
            if archived:
                selected = [*selected, *backend.node.archived_studies()]
        return json_response(msgspec.json.encode(selected))

    async def result(request: web.Request) -> web.Response:
        return await _result_response(backend.node, request.match_info["study"], encode_result)

    async def summary(request: web.Request) -> web.Response:
        study = request.match_info["study"]
        with on_operator_error(web.HTTPNotFound):
            backend.node.lineage(newest=1, study=study)  # rejects an unknown study
        with on_operator_error(web.HTTPConflict):
            return json_response(msgspec.json.encode(backend.node.summary(study)))

    async def review(request: web.Request) -> web.Response:
        with on_operator_error(web.HTTPNotFound):
            body = await encode_review(backend.node, request.match_info["study"])
            return json_response(body)

    async def display(request: web.Request) -> web.Response:
        return await _result_response(backend.node, request.query.get("study", ""), encode_display)

    async def importance(request: web.Request) -> web.Response:
        with on_operator_error(web.HTTPNotFound):
            body = await encode_importance(backend.node, request.query.get("study", ""))
            return json_response(body)

    async def history(_: web.Request) -> web.Response:
        return json_response(msgspec.json.encode(backend.node.history()))

    async def elections(_: web.Request) -> web.Response:
        return json_response(backend.node.elections())

    async def members(_: web.Request) -> web.Response:
        return json_response(msgspec.json.encode(backend.node.members()))

    async def cluster_file(_: web.Request) -> web.Response:
        with on_operator_error(web.HTTPNotFound):
            return json_response(backend.node.cluster_file())

    return [
        web.get("/v1/status", functools.partial(_status_response, backend, is_public=is_public)),
        web.get("/v1/lineage", lineage),
        web.get("/v1/curves", curves),
        web.get("/v1/studies", studies),
        web.get("/v1/studies/{study}/result", result),
        web.get("/v1/studies/{study}/summary", summary),
        web.get("/v1/studies/{study}/review", review),
        web.get("/v1/tables", display),
        web.get("/v1/importance", importance),
        web.get("/v1/methods", functools.partial(_methods_response, backend)),
        web.get("/v1/comparison", functools.partial(_comparison_response, backend)),
        web.get("/v1/history", history),
        web.get("/v1/elections", elections),
        web.get("/v1/members", members),
        web.get("/v1/datasets", functools.partial(_datasets_response, backend)),
        web.get("/v1/cluster", cluster_file),
        *console_routes(backend),
        *monitoring_routes(backend, state),
    ]


async def _status_response(backend: BackendSlot, request: web.Request, *, is_public: bool) -> web.Response:
    study = request.query.get("study")
    if study is None:
        await backend.node.prepare_finished_studies()
        status = backend.node.status()
    else:
        status = backend.node.active_status(study)
    if is_public:
        status = public_status(status)
    return json_response(msgspec.json.encode(status))


async def _methods_response(backend: BackendSlot, request: web.Request) -> web.Response:
    await backend.node.prepare_finished_studies()
    node = backend.node
    found = node.studies_named(request.query.get("study", ""))
    if not found:
        return web.Response(status=404, text="name a study with ?study=NAME\n")

    studies = [*node.studies(), *node.archived_studies()]
    return json_response(msgspec.json.encode(describe_methods(found[0], studies, node.summary)))


async def _comparison_response(backend: BackendSlot, request: web.Request) -> web.Response:
    names = dict.fromkeys(request.query.getall("study", []))
    if len(names) > _MAX_COMPARED_STUDIES:
        return web.Response(status=400, text=f"name at most {_MAX_COMPARED_STUDIES} studies\n")

    node = backend.node
    studies = []
    for name in names:
        found = node.studies_named(name)
        if not found or not found[0].view.kind.has_model:
            return web.Response(status=404, text="name studies that have a model, each with ?study=NAME\n")
        studies.append(found[0])

    with on_operator_error(web.HTTPConflict):
        return json_response(msgspec.json.encode(build_comparison(studies, node.summary)))


async def _datasets_response(backend: BackendSlot, _: web.Request) -> web.Response:
    with on_operator_error(web.HTTPConflict):
        sites = await backend.node.datasets()
        return json_response(msgspec.json.encode(sites))


async def _result_response(node: NodeBackend, study: str, encode: Callable[[ResultView], bytes]) -> web.Response:
    with on_operator_error(web.HTTPNotFound):
        node.lineage(newest=1, study=study)  # rejects an unknown study

    with on_operator_error(web.HTTPConflict):
        result = await node.result(study)
        body = await asyncio.to_thread(encode, result)
        return json_response(body)


def monitoring_routes(backend: BackendSlot, state: Path) -> list[web.RouteDef]:
    """Return the health check and metrics routes, which need no permission."""

    async def healthz(_: web.Request) -> web.Response:
        status = backend.node.active_status()
        http_status = 200 if status.ready else 503
        return web.Response(status=http_status, text=status.summary + "\n")

    async def metrics(_: web.Request) -> web.Response:
        await backend.node.prepare_finished_studies()
        return web.Response(body=render_metrics(backend.node, state), headers={"Content-Type": CONTENT_TYPE_LATEST})

    return [web.get("/healthz", healthz), web.get("/metrics", metrics)]


@contextlib.contextmanager
def on_operator_error(response: type[web.HTTPNotFound | web.HTTPConflict]) -> Iterator[None]:
    """Answer an OperatorError in the context with this status, and the error's message."""
    try:
        yield
    except OperatorError as error:
        raise response(text=f"{error}\n", headers=error_headers(error)) from None


def json_response(body: bytes) -> web.Response:
    """Return a response for an already encoded JSON body."""
    return web.Response(body=body, content_type="application/json")
