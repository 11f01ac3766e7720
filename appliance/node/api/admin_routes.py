"""Privileged routes: all state changes, and model and evidence downloads. Each call is logged with its user."""

import asyncio
import contextlib
import functools
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Literal, assert_never

import msgspec
from aiohttp import web

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.zero_copy import CHUNK_BYTES, Buffer, read_chunks
from appliance.node.api.node_interface import BackendSlot, NodeBackend
from appliance.node.api.read_routes import json_response, on_operator_error
from appliance.node.api.reviews import read_reviews, write_review
from appliance.protocol.members import member_fingerprint
from appliance.protocol.messages import MAX_CRL_BYTES
from appliance.protocol.operator_requests import (
    AddMember,
    AdmitMember,
    EnableBft,
    Finalize,
    RemoveMember,
    Request,
    RollBack,
    SetApproval,
    SetStudyState,
    StartStudy,
    UpdateMember,
)
from appliance.protocol.study import Study
from appliance.sdk.model_versions import VERSION_ALIASES, VersionAlias, default_study, resolve_alias
from appliance.sdk.views.studies import Review
from appliance.system.socket_auth import peer_user

MAX_DOCUMENT_BYTES = 128 * 1024
"""Maximum body size in bytes for a study or a request. Other bodies, except models and CRLs, are small."""

log = logging.getLogger(__name__)


def admin_routes(backend: BackendSlot, state: Path = Path()) -> list[web.RouteDef]:
    """Return the privileged routes. Serving them requires ``state``, the node's state directory."""

    async def get_served_model(request: web.Request) -> web.Response:
        with on_operator_error(web.HTTPNotFound):
            latest = await backend.node.model(request.query.get("study"))
        if latest is None:
            return web.Response(status=404, text="no global model is committed, or this node has not received it yet\n")
        if request.headers.get("If-None-Match") == f'"{latest[0]}"':
            return web.Response(status=304, headers={"ETag": f'"{latest[0]}"'})
        return await _model_response(request, *latest)

    async def get_model(request: web.Request) -> web.Response:
        which, study, headers = request.match_info["which"], request.query.get("study"), {}
        with on_operator_error(web.HTTPNotFound):
            if which in VERSION_ALIASES:
                study, version = _resolve_alias(backend.node, which, study)
                which, headers = str(version), {"Content-Location": f"/v1/models/{version}?study={study}"}
            response = await _model_response(request, *await backend.node.find_model(which, study))
        response.headers.update(headers)
        return response

    async def evidence(request: web.Request) -> web.Response:
        study = request.query.get("study", "")
        totals = _parse_query_value(request.query.get("totals", "false"), Literal["true", "false"]) == "true"
        async with _audited(request, f"reads the evidence{' and the totals' * totals} of the study {study[:100]}"):
            remaining = backend.node.evidence_chunks(study, totals=totals)
            first = await asyncio.to_thread(next, remaining, b"")  # so that an early error becomes the response

        async def chunks(chunk: bytes) -> AsyncIterator[bytes]:
            while chunk:
                yield chunk
                chunk = await asyncio.to_thread(next, remaining, b"")

        return web.Response(body=chunks(first), content_type="application/json")

    async def upload_model(request: web.Request) -> web.Response:
        chunks, size = request.content.iter_chunked(CHUNK_BYTES), request.content_length or 0
        async with _audited(request, "uploads the initial model or the code for a new study"):
            return web.Response(text=await backend.node.store_initial_model(chunks, size))

    async def start_study(request: web.Request) -> web.Response:
        study = _parse_body(await request.clone(client_max_size=MAX_DOCUMENT_BYTES).read(), Study, "a study")
        initial = _parse_query_value(request.query.get("initial"), Digest | None)
        bundle = _parse_query_value(request.query.get("bundle"), Digest | None)
        async with _audited(request, f"starts the study {study.name} ({study.digest})"):
            await backend.node.start_study(study, initial, bundle)
        return web.Response(status=204)

    async def submit_request(request: web.Request) -> web.Response:
        operator_request = _parse_request(await request.clone(client_max_size=MAX_DOCUMENT_BYTES).read(), backend.node)
        async with _audited(request, describe_request(operator_request)):
            await backend.node.submit_request(operator_request)
        return web.Response(status=204)

    async def resign(request: web.Request) -> web.Response:
        async with _audited(request, "asks the leader to resign"):
            problem = backend.node.resign()
            if problem is not None:
                raise OperatorError(problem)
        return web.Response(status=202)

    async def reload(request: web.Request) -> web.Response:
        async with _audited(request, "reloads the configuration"):
            return json_response(msgspec.json.encode(backend.node.reload()))

    async def revoke(request: web.Request) -> web.Response:
        content = await request.clone(client_max_size=2 * MAX_CRL_BYTES).read()  # PEM is larger than DER
        async with _audited(request, "uploads a CRL"):
            backend.node.revoke(content)
        return web.Response(status=202)

    return [
        web.get("/v1/model", get_served_model),
        web.get("/v1/models/{which}", get_model),
        web.get("/v1/evidence", evidence),
        web.get("/v1/bundles/{digest}", functools.partial(_get_bundle, backend)),
        web.post("/v1/models", upload_model),
        web.post("/v1/studies", start_study),
        web.post("/v1/requests", submit_request),
        web.get("/v1/reviews", functools.partial(_get_reviews, state)),
        web.post("/v1/reviews", functools.partial(_record_review, state, asyncio.Lock())),
        web.delete("/v1/archive/{study}", functools.partial(_remove_archived, backend)),
        web.post("/v1/resign", resign),
        web.post("/v1/reload", reload),
        web.post("/v1/revocations", revoke),
    ]


async def _get_bundle(backend: BackendSlot, request: web.Request) -> web.Response:
    digest = _parse_query_value(request.match_info["digest"], Digest)
    with on_operator_error(web.HTTPNotFound):
        return web.Response(body=backend.node.bundle(digest).encode(), content_type="application/octet-stream")


async def _get_reviews(state: Path, _: web.Request) -> web.Response:
    with on_operator_error(web.HTTPConflict):
        reviews = await asyncio.to_thread(read_reviews, state)
    return json_response(msgspec.json.encode(reviews))


async def _record_review(state: Path, lock: asyncio.Lock, request: web.Request) -> web.Response:
    study = _parse_query_value(request.query.get("study"), StudyName)
    digest = _parse_query_value(request.query.get("digest"), Digest)
    initial_model = None
    if "initial_model" in request.query:
        initial_model = _parse_query_value(request.query["initial_model"], Digest)

    async with _audited(request, f"reviews the study {study} ({digest})"), lock:
        await asyncio.to_thread(write_review, state, study, Review(digest=digest, initial_model=initial_model))
    return web.Response(status=204)


async def _remove_archived(backend: BackendSlot, request: web.Request) -> web.Response:
    study = request.match_info["study"]
    async with _audited(request, f"removes the archived study {escape_unprintable(study[:100])}"):
        await backend.node.remove_archived(study)
    return web.Response(status=204)


class _RollBackToAlias(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    type: Literal["RollBack"]
    version: VersionAlias


def _parse_request(content: bytes, node: NodeBackend) -> Request:
    """Parse an operator's request. Members exchange only version numbers, so ``best`` and ``latest`` are resolved."""
    try:
        alias = msgspec.json.decode(content, type=_RollBackToAlias).version
    except (msgspec.MsgspecError, UnicodeDecodeError):
        request: Request = _parse_body(content, Request, "a request")
        return request
    with on_operator_error(web.HTTPConflict):
        return RollBack(_resolve_alias(node, alias, None)[1])


def _resolve_alias(node: NodeBackend, alias: str, study: StudyName | None) -> tuple[StudyName, Version]:
    lineage = node.lineage(1, study)  # rejects an unknown study
    name = default_study(lineage) if study is None else study
    views = {details.view.name: details.view for details in (*node.studies(), *node.archived_studies())}
    return name, resolve_alias(alias, views[name])


async def _model_response(request: web.Request, digest: Digest, content: Buffer) -> web.Response:
    async def chunks() -> AsyncIterator[bytes | memoryview]:
        remaining = read_chunks(content)
        while chunk := await asyncio.to_thread(next, remaining, b""):
            yield chunk

    async with _audited(request, f"reads the model {digest}"):
        headers = {"ETag": f'"{digest}"', "Content-Length": str(len(content))}
        return web.Response(body=chunks(), content_type="application/octet-stream", headers=headers)


def describe_request(request: Request) -> str:
    """Describe an operator request for the audit log."""
    match request:
        case StartStudy(study=study):
            description = f"starts the study {study.name}"
        case SetApproval(study=name, digest=digest, approves=approves):
            description = f"{'approves' if approves else 'refuses'} the study {name} ({digest})"
        case SetStudyState(study=name, to=to):
            description = f"asks to {to} the study {name}"
        case RollBack(version):
            description = f"rolls back to version {version}"
        case AddMember(node, host):
            description = f"adds {node} ({host})"
        case RemoveMember(node, wanted):
            description = f"removes {node}" if wanted else f"withdraws the request to remove {node}"
        case AdmitMember(node, record, replaces, wanted):
            action = f"{'replace the anchor of' if replaces else 'add'} {node} ({member_fingerprint(node, record)})"
            description = f"{'asks' if wanted else 'withdraws the request'} to {action}"
        case UpdateMember(record):
            description = f"updates this member's record ({record.address.partition(' ')[0]!r})"
        case EnableBft():
            description = "enables Byzantine fault tolerance"
        case Finalize():
            description = "finalizes the upgrade"
        case _:
            assert_never(request)
    return description


def _parse_query_value(text: str | None, expected_type: Any) -> Any:
    try:
        return msgspec.convert(text, expected_type)
    except msgspec.ValidationError as error:
        raise web.HTTPBadRequest(text=f"{error}\n") from None


def _parse_body(content: bytes, expected_type: Any, expected: str) -> Any:
    try:
        return msgspec.json.decode(content, type=expected_type)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise web.HTTPBadRequest(text=f"not {expected}: {error}\n") from None


@contextlib.asynccontextmanager
async def _audited(request: web.Request, action: str) -> AsyncIterator[None]:
    """Log the caller and the action before it runs. If the node rejects it, log that too and respond with 409."""
    connection = request.get_extra_info("socket")
    try:
        # Run in a thread: the user name lookup can block if a directory service such as LDAP is down.
        user = await asyncio.to_thread(peer_user, connection)
    except (AttributeError, OSError):
        raise web.HTTPBadRequest(text="the client has disconnected\n") from None
    log.info("%s %s", user, action, extra={"is_news": True})
    try:
        yield
    except OperatorError as error:
        log.info("request by %s rejected: %s", user, error, extra={"is_news": True})
        raise web.HTTPConflict(text=f"{error}\n") from None
