"""Privileged routes: all state changes, and model and evidence downloads. Each call is logged with its user."""

import asyncio
import contextlib
import functools
import logging
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any, Literal, assert_never

import msgspec
from aiohttp import web

from appliance.common.errors import OperatorError, error_headers
from appliance.common.ids import Digest, NodeName, StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.zero_copy import CHUNK_BYTES, Buffer, read_chunks
from appliance.node.api.node_interface import BackendSlot, NodeBackend
from appliance.node.api.read_routes import json_response, on_operator_error
from appliance.node.api.reviews import read_reviews, write_review
from appliance.protocol.failure_reports import ReleasedTraceback
from appliance.protocol.members import member_fingerprint
from appliance.protocol.messages import MAX_CRL_BYTES
from appliance.protocol.operator_requests import (
    AddMember,
    AdmitMember,
    AmendStudy,
    BeginTraining,
    EnableBft,
    Finalize,
    RemoveMember,
    Request,
    RollBack,
    SetAmendment,
    SetApproval,
    SetStudyState,
    StartStudy,
    UpdateMember,
)
from appliance.protocol.study import Study
from appliance.sdk.decisions import format_variants
from appliance.sdk.model_versions import VERSION_ALIASES, VersionAlias, default_study, resolve_alias
from appliance.sdk.views.studies import Review
from appliance.study_setup.default_options import with_default_options
from appliance.system.socket_auth import is_root_or_own_user, peer_user

MAX_DOCUMENT_BYTES = 128 * 1024
"""Maximum body size in bytes for a study or a request. Other bodies, except models and CRLs, are small."""
_MAX_LOGGED_NAME_LENGTH = 100
_DISCONNECT_POLL_S = 1.0

log = logging.getLogger(__name__)


def admin_routes(backend: BackendSlot, state: Path = Path()) -> list[web.RouteDef]:
    """Return the privileged routes. Serving them requires ``state``, the node's state directory."""
    return [
        web.get("/v1/model", functools.partial(_get_served_model, backend)),
        web.get("/v1/models/{which}", functools.partial(_get_model, backend)),
        web.get("/v1/evidence", functools.partial(_get_evidence, backend)),
        web.get("/v1/bundles/{digest}", functools.partial(_get_bundle, backend)),
        web.post("/v1/models", functools.partial(_upload_model, backend)),
        web.post("/v1/studies", functools.partial(_start_study, backend)),
        web.post("/v1/studies/{study}/end-wait", functools.partial(_end_wait, backend)),
        web.get("/v1/studies/{study}/traceback", functools.partial(_get_traceback, backend)),
        web.post("/v1/studies/{study}/traceback", functools.partial(_release_traceback, backend)),
        web.post("/v1/amendments", functools.partial(_amend_study, backend)),
        web.post("/v1/proposals", functools.partial(_propose_study, backend)),
        web.delete("/v1/proposals/{study}", functools.partial(_remove_proposal, backend)),
        web.post("/v1/requests", functools.partial(_submit_request, backend)),
        web.get("/v1/reviews", functools.partial(_get_reviews, state)),
        web.post("/v1/reviews", functools.partial(_record_review, state, asyncio.Lock())),
        web.delete("/v1/archive/{study}", functools.partial(_remove_archived, backend)),
        web.post("/v1/resign", functools.partial(_resign, backend)),
        web.post("/v1/reload", functools.partial(_reload, backend)),
        web.post("/v1/revocations", functools.partial(_revoke, backend)),
    ]


async def _get_served_model(backend: BackendSlot, request: web.Request) -> web.Response:
    with on_operator_error(web.HTTPNotFound):
        model = await backend.node.model(request.query.get("study"))
    if model is None:
        return web.Response(status=404, text="no global model is committed, or this node has not received it yet\n")

    digest, content = model
    etag = f'"{digest}"'
    if request.headers.get("If-None-Match") == etag:
        return web.Response(status=304, headers={"ETag": etag})
    return await _model_response(request, digest, content)


async def _get_model(backend: BackendSlot, request: web.Request) -> web.Response:
    reference = request.match_info["which"]  # a version, a digest, or an alias such as "best"
    study = request.query.get("study")

    headers = {}
    with on_operator_error(web.HTTPNotFound):
        if reference in VERSION_ALIASES:
            study, version = _resolve_alias(backend.node, reference, study)
            reference = str(version)
            headers["Content-Location"] = f"/v1/models/{version}?study={study}"
        digest, content = await backend.node.find_model(reference, study)
        response = await _model_response(request, digest, content)

    response.headers.update(headers)
    return response


async def _get_evidence(backend: BackendSlot, request: web.Request) -> web.Response:
    study = request.query.get("study", "")
    totals_flag = _parse_query_value(request.query.get("totals", "false"), Literal["true", "false"])
    with_totals = totals_flag == "true"

    subject = "the evidence and the totals" if with_totals else "the evidence"
    logged_name = study[:_MAX_LOGGED_NAME_LENGTH]
    async with _audited(request, f"reads {subject} of the study {logged_name}"):
        remaining = backend.node.evidence_chunks(study, totals=with_totals)
        first = await asyncio.to_thread(next, remaining, b"")  # so that an early error becomes the response

    async def chunks(chunk: bytes) -> AsyncIterator[bytes]:
        while chunk:
            yield chunk
            chunk = await asyncio.to_thread(next, remaining, b"")

    return web.Response(body=chunks(first), content_type="application/json")


async def _upload_model(backend: BackendSlot, request: web.Request) -> web.Response:
    chunks = request.content.iter_chunked(CHUNK_BYTES)
    size = request.content_length or 0
    async with _audited(request, "uploads the initial model or the code for a new study"):
        digest = await backend.node.store_initial_model(chunks, size)
        return web.Response(text=digest)


async def _parse_study(request: web.Request) -> tuple[Study, Digest | None, Digest | None]:
    """Return a new study, and the digests of its uploaded initial model and code."""
    content = await request.clone(client_max_size=MAX_DOCUMENT_BYTES).read()
    study: Study = _parse_body(content, Study, "a study")
    initial: Digest | None = _parse_query_value(request.query.get("initial"), Digest | None)
    bundle: Digest | None = _parse_query_value(request.query.get("bundle"), Digest | None)
    return with_default_options(study), initial, bundle


async def _start_study(backend: BackendSlot, request: web.Request) -> web.Response:
    study, initial, bundle = await _parse_study(request)
    async with _audited(request, f"starts the study {study.name} ({study.digest})"):
        await _run_while_connected(backend.node.start_study(study, initial, bundle), backend.node, study, request)
    return web.Response(status=204)


async def _amend_study(backend: BackendSlot, request: web.Request) -> web.Response:
    study, _, bundle = await _parse_study(request)
    async with _audited(request, f"amends the study {study.name} ({study.digest})"):
        await _run_while_connected(backend.node.amend_study(study, bundle), backend.node, study, request)
    return web.Response(status=204)


async def _run_while_connected(
    work: Coroutine[Any, Any, None], node: NodeBackend, study: Study, request: web.Request
) -> None:
    """Run work for which the trainer may have to prepare a study. Raises the work's error."""
    task = asyncio.create_task(work)
    try:
        while not task.done():
            if request.transport is None:  # the operator has given up, and a preparation blocks the site's training
                node.cancel_preparation(study)
            await asyncio.wait([task], timeout=_DISCONNECT_POLL_S)
        task.result()
    finally:
        task.cancel()


async def _propose_study(backend: BackendSlot, request: web.Request) -> web.Response:
    study, initial, bundle = await _parse_study(request)
    async with _audited(request, f"proposes the study {study.name} ({study.digest})") as user:
        await backend.node.propose_study(study, initial, bundle, user)
    return web.Response(status=204)


async def _remove_proposal(backend: BackendSlot, request: web.Request) -> web.Response:
    study = request.match_info["study"]
    logged_name = escape_unprintable(study[:_MAX_LOGGED_NAME_LENGTH])
    async with _audited(request, f"removes the proposal {logged_name}"):
        backend.node.remove_proposal(study)
    return web.Response(status=204)


async def _submit_request(backend: BackendSlot, request: web.Request) -> web.Response:
    content = await request.clone(client_max_size=MAX_DOCUMENT_BYTES).read()
    operator_request = _parse_request(content, backend.node)
    async with _audited(request, describe_request(operator_request)):
        await backend.node.submit_request(operator_request)
    return web.Response(status=204)


async def _end_wait(backend: BackendSlot, request: web.Request) -> web.Response:
    study = request.match_info["study"]
    logged_name = escape_unprintable(study[:_MAX_LOGGED_NAME_LENGTH])
    async with _audited(request, f"ends the wait of the study {logged_name} for its slow sites"):
        backend.node.end_wait(study)
    return web.Response(status=202)


async def _get_traceback(backend: BackendSlot, request: web.Request) -> web.Response:
    study: StudyName = _parse_query_value(request.match_info["study"], StudyName)
    site: NodeName = _parse_query_value(request.query.get("site"), NodeName)
    async with _audited(request, f"reads the traceback of the study {study} from {site}"):
        traceback = backend.node.traceback(study, site)
        return json_response(msgspec.json.encode(traceback))


async def _release_traceback(backend: BackendSlot, request: web.Request) -> web.Response:
    study: StudyName = _parse_query_value(request.match_info["study"], StudyName)
    started_at: float = _parse_body(request.query.get("started_at", "").encode(), float, "the time of a start")
    content = await request.clone(client_max_size=MAX_DOCUMENT_BYTES).read()
    traceback: ReleasedTraceback = _parse_body(content, ReleasedTraceback, "a traceback")

    recipients = " and ".join(traceback.recipients)
    async with _audited(request, f"releases a traceback of the study {study} to {recipients}"):
        if not is_root_or_own_user(request.get_extra_info("socket")):
            raise OperatorError("only root may release a traceback", remedy="use sudo p2pfl-node study traceback")
        await backend.node.release_traceback(study, started_at, traceback)
    return web.Response(status=204)


async def _resign(backend: BackendSlot, request: web.Request) -> web.Response:
    async with _audited(request, "asks the leader to resign"):
        problem = backend.node.resign()
        if problem is not None:
            raise OperatorError(problem)
    return web.Response(status=202)


async def _reload(backend: BackendSlot, request: web.Request) -> web.Response:
    async with _audited(request, "reloads the configuration"):
        reloaded = backend.node.reload()
        return json_response(msgspec.json.encode(reloaded))


async def _revoke(backend: BackendSlot, request: web.Request) -> web.Response:
    content = await request.clone(client_max_size=2 * MAX_CRL_BYTES).read()  # PEM is larger than DER
    async with _audited(request, "uploads a CRL"):
        backend.node.revoke(content)
    return web.Response(status=202)


async def _get_bundle(backend: BackendSlot, request: web.Request) -> web.Response:
    digest: Digest = _parse_query_value(request.match_info["digest"], Digest)
    with on_operator_error(web.HTTPNotFound):
        bundle = backend.node.bundle(digest)
        return web.Response(body=bundle.encode(), content_type="application/octet-stream")


async def _get_reviews(state: Path, _: web.Request) -> web.Response:
    with on_operator_error(web.HTTPConflict):
        reviews = await asyncio.to_thread(read_reviews, state)
    return json_response(msgspec.json.encode(reviews))


async def _record_review(state: Path, lock: asyncio.Lock, request: web.Request) -> web.Response:
    study: StudyName = _parse_query_value(request.query.get("study"), StudyName)
    digest: Digest = _parse_query_value(request.query.get("digest"), Digest)
    initial_model: Digest | None = None
    if "initial_model" in request.query:
        initial_model = _parse_query_value(request.query["initial_model"], Digest)

    review = Review(digest=digest, initial_model=initial_model)
    if "has_exposure" in request.query:
        review = msgspec.structs.replace(review, has_exposure=True)

    async with _audited(request, f"reviews the study {study} ({digest})"), lock:
        await asyncio.to_thread(write_review, state, study, review)
    return web.Response(status=204)


async def _remove_archived(backend: BackendSlot, request: web.Request) -> web.Response:
    study = request.match_info["study"]
    logged_name = escape_unprintable(study[:_MAX_LOGGED_NAME_LENGTH])
    async with _audited(request, f"removes the archived study {logged_name}"):
        await backend.node.remove_archived(study)
    return web.Response(status=204)


class _RollBackToAlias(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    type: Literal["RollBack"]
    version: VersionAlias
    study: StudyName | None = None


def _parse_request(content: bytes, node: NodeBackend) -> Request:
    """Parse an operator's request. Members exchange only version numbers, so ``best`` and ``latest`` are resolved."""
    try:
        rollback = msgspec.json.decode(content, type=_RollBackToAlias)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        request: Request = _parse_body(content, Request, "a request")
        return request

    with on_operator_error(web.HTTPConflict):
        _, version = _resolve_alias(node, rollback.version, rollback.study)
        return RollBack(version, study=rollback.study or msgspec.UNSET)


def _resolve_alias(node: NodeBackend, alias: str, study: StudyName | None) -> tuple[StudyName, Version]:
    """Return the study's name and the version that an alias stands for. A ``study`` of None means the default study."""
    lineage = node.lineage(newest=1, study=study)  # rejects an unknown study
    name = default_study(lineage) if study is None else study

    details = node.studies_named(name, archived=True)[-1]
    return name, resolve_alias(alias, details.view)


async def _model_response(request: web.Request, digest: Digest, content: Buffer) -> web.Response:
    async def chunks() -> AsyncIterator[bytes | memoryview]:
        remaining = read_chunks(content)
        while chunk := await asyncio.to_thread(next, remaining, b""):
            yield chunk

    async with _audited(request, f"reads the model {digest}"):
        headers = {"ETag": f'"{digest}"', "Content-Length": str(len(content))}
        return web.Response(body=chunks(), content_type="application/octet-stream", headers=headers)


def _describe_decision(decision: SetApproval) -> str:
    verb = "approves" if decision.approves else "refuses"
    description = f"{verb} the study {decision.study} ({decision.digest})"
    if decision.variants is not msgspec.UNSET:
        description += f", with {format_variants(decision.variants, decision.allowed_arguments or None)}"
    if decision.allows_repeat:
        description += ", and allows a sum that differs by only this site"
    return description


def describe_request(request: Request) -> str:  # noqa: PLR0912 - one case for each type
    """Describe an operator request for the audit log."""
    match request:
        case StartStudy(study=study):
            description = f"starts the study {study.name}"
        case BeginTraining(name=name):
            description = f"submits the initial model of the study {name}"
        case AmendStudy(study=study):
            description = f"amends the study {study.name} ({study.digest})"
        case SetAmendment(name=name, digest=digest, to=to):
            description = f"asks to {to} an amendment of the study {name} ({digest})"
        case SetApproval():
            description = _describe_decision(request)
        case SetStudyState(study=name, to=to):
            description = f"asks to {to} the study {name}"
        case RollBack(version, rolled_back):
            subject = f" the study {rolled_back}" if rolled_back else ""
            description = f"rolls back{subject} to version {version}"
        case AddMember(node, host):
            description = f"adds {node} ({host})"
        case RemoveMember(node, wanted):
            description = f"removes {node}" if wanted else f"withdraws the request to remove {node}"
        case AdmitMember(node, record, replaces, wanted):
            verb = "asks" if wanted else "withdraws the request"
            action = "replace the anchor of" if replaces else "add"
            fingerprint = member_fingerprint(node, record)
            description = f"{verb} to {action} {node} ({fingerprint})"
        case UpdateMember(record):
            address, _, _ = record.address.partition(" ")
            description = f"updates this member's record ({address!r})"
        case EnableBft():
            description = "enables Byzantine fault tolerance"
        case Finalize():
            description = "finalizes the upgrade"
        case _:
            assert_never(request)
    return description


def _parse_query_value(text: str | None, expected_type: Any) -> Any:
    """Convert a value from the URL, or respond with 400. The type may be a union, which ``type[T]`` can't express."""
    try:
        return msgspec.convert(text, expected_type)
    except msgspec.ValidationError as error:
        raise _bad_request(str(error)) from None


def _parse_body(content: bytes, expected_type: Any, expected: str) -> Any:
    """Decode a JSON body, or respond with 400. ``expected`` names the type in the error message, e.g. "a study"."""
    try:
        return msgspec.json.decode(content, type=expected_type)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise _bad_request(f"not {expected}: {error}") from None
    except RecursionError:
        raise _bad_request(f"not {expected}: arrays or objects are nested too deeply") from None


def _bad_request(cause: str) -> web.HTTPBadRequest:
    return web.HTTPBadRequest(text=f"{cause}\n", headers=error_headers(OperatorError(cause)))


@contextlib.asynccontextmanager
async def _audited(request: web.Request, action: str) -> AsyncIterator[str]:
    """Log and yield the caller before an action runs. If the node rejects it, log that too and respond with 409."""
    connection = request.get_extra_info("socket")
    try:
        # Run in a thread: the user name lookup can block if a directory service such as LDAP is down.
        user = await asyncio.to_thread(peer_user, connection)
    except (AttributeError, OSError):
        raise web.HTTPBadRequest(text="the client has disconnected\n") from None

    log.info("%s %s", user, action, extra={"is_news": True})
    try:
        yield user
    except OperatorError as error:
        log.info("request by %s rejected: %s", user, error, extra={"is_news": True})
        raise web.HTTPConflict(text=f"{error}\n", headers=error_headers(error)) from None
