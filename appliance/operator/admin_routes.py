"""Privileged routes: all state changes, and model and evidence downloads. Each call is logged with its user."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any, assert_never

import msgspec
from aiohttp import web

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.common.study import Study
from appliance.operator.auth import caller
from appliance.operator.backend import BackendSlot
from appliance.operator.read_routes import as_json
from appliance.protocol.requests import (
    AddMember,
    EnableBft,
    Finalize,
    RemoveMember,
    Request,
    RollBack,
    SetApproval,
    SetStudyState,
    StartStudy,
)

LONG = 128 * 1024
"""Maximum body size in bytes for a CRL or a study. Other requests, except model uploads, are small."""
LARGEST_MODEL = 2**34

log = logging.getLogger(__name__)


def acting(subject: BackendSlot) -> list[web.RouteDef]:
    """Return the privileged routes."""

    async def model(request: web.Request) -> web.Response:
        try:
            found = await subject.node.model(request.query.get("study"))
        except OperatorError as error:
            return web.Response(status=404, text=f"{error}\n")
        if found is None:
            return web.Response(status=404, text="no global model is committed, or this node has not received it yet\n")
        if request.headers.get("If-None-Match") == f'"{found[0]}"':
            return web.Response(status=304, headers={"ETag": f'"{found[0]}"'})
        return await _model(request, *found)

    async def model_of(request: web.Request) -> web.Response:
        try:
            return await _model(
                request, *await subject.node.model_of(request.match_info["which"], request.query.get("study"))
            )
        except OperatorError as error:
            return web.Response(status=404, text=f"{error}\n")

    async def evidence(request: web.Request) -> web.Response:
        study = request.query.get("study", "")
        async with _logged(request, f"reads the evidence of the study {study[:100]}"):
            return as_json(await subject.node.evidence(study))

    async def keep_model(request: web.Request) -> web.Response:
        content = await request.clone(client_max_size=LARGEST_MODEL).read()
        async with _logged(request, "uploads the initial model for a new study"):
            return web.Response(text=await subject.node.keep_model(content))

    async def start_study(request: web.Request) -> web.Response:
        study = _parsed(await request.clone(client_max_size=LONG).read(), Study, "a study")
        initial = _converted(request.query.get("initial"), Digest | None)
        async with _logged(request, f"starts the study {study.name} ({study.digest})"):
            await subject.node.start_study(study, initial)
        return web.Response(status=204)

    async def ask(request: web.Request) -> web.Response:
        asked: Request = _parsed(await request.read(), Request, "a request")
        async with _logged(request, in_words(asked)):
            await subject.node.ask(asked)
        return web.Response(status=204)

    async def resign(request: web.Request) -> web.Response:
        async with _logged(request, "asks the leader to resign"):
            problem = subject.node.resign()
            if problem is not None:
                raise OperatorError(problem)
        return web.Response(status=202)

    async def reload(request: web.Request) -> web.Response:
        async with _logged(request, "reloads the configuration"):
            return as_json(msgspec.json.encode(subject.node.reload()))

    async def revoke(request: web.Request) -> web.Response:
        content = await request.clone(client_max_size=LONG).read()
        async with _logged(request, "uploads a CRL"):
            subject.node.revoke(content)
        return web.Response(status=202)

    return [
        web.get("/v1/model", model),
        web.get("/v1/models/{which}", model_of),
        web.get("/v1/evidence", evidence),
        web.post("/v1/models", keep_model),
        web.post("/v1/studies", start_study),
        web.post("/v1/requests", ask),
        web.post("/v1/resign", resign),
        web.post("/v1/reload", reload),
        web.post("/v1/revocations", revoke),
    ]


async def _model(request: web.Request, digest: Digest, content: bytes) -> web.Response:
    async with _logged(request, f"reads the model {digest}"):
        return web.Response(body=content, content_type="application/octet-stream", headers={"ETag": f'"{digest}"'})


def in_words(request: Request) -> str:
    """Describe an operator request for the audit log."""
    match request:
        case StartStudy(study=study):
            words = f"starts the study {study.name}"
        case SetApproval(study=name, digest=digest, approves=approves):
            words = f"{'approves' if approves else 'refuses'} the study {name} ({digest})"
        case SetStudyState(study=name, to=to):
            words = f"asks to {to} the study {name}"
        case RollBack(version):
            words = f"rolls back to version {version}"
        case AddMember(node, host):
            words = f"adds {node} ({host})"
        case RemoveMember(node, wanted):
            words = f"removes {node}" if wanted else f"withdraws the request to remove {node}"
        case EnableBft():
            words = "enables Byzantine fault tolerance"
        case Finalize():
            words = "finalizes the upgrade"
        case _:
            assert_never(request)
    return words


def _converted(text: str | None, kind: Any) -> Any:
    try:
        return msgspec.convert(text, kind)
    except msgspec.ValidationError as error:
        raise web.HTTPBadRequest(text=f"{error}\n") from None


def _parsed(content: bytes, kind: Any, what: str) -> Any:
    try:
        return msgspec.json.decode(content, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise web.HTTPBadRequest(text=f"not {what}: {error}\n") from None


@contextlib.asynccontextmanager
async def _logged(request: web.Request, deed: str) -> AsyncIterator[None]:
    """Log the caller and the action before it runs. If the node rejects it, log that too and respond with 409."""
    connection = request.get_extra_info("socket")
    try:
        # Run in a thread: the user name lookup can block if a directory service such as LDAP is down.
        who = await asyncio.to_thread(caller, connection)
    except (AttributeError, OSError):
        raise web.HTTPBadRequest(text="the client has disconnected\n") from None
    log.info("%s %s", who, deed, extra={"is_news": True})
    try:
        yield
    except OperatorError as error:
        log.info("request by %s rejected: %s", who, error, extra={"is_news": True})
        raise web.HTTPConflict(text=f"{error}\n") from None
