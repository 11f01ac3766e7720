"""The web console: its static files, and the server-sent event stream that keeps it up to date."""

import asyncio
import re
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from aiohttp import web

from appliance.federation.studies.index import Memo
from appliance.node.api.finished_feed import FinishedFeed
from appliance.node.api.node_interface import BackendSlot
from appliance.node.api.page_files import PAGE_DIR, link_modules
from appliance.node.api.public_status import public_status
from appliance.sdk.views.status import Status

_ENTRY_MODULE = "console.js"
_INDENTATION = re.compile(rb"^ +", re.MULTILINE)
_LEADING_COMMENT = re.compile(rb"^(//[^\n]*|/\*.*?\*/)", re.MULTILINE | re.DOTALL)

DEMO_META_TAG = b'<meta name="p2pfl-demo">'

POLL_INTERVAL_S = 0.1
"""Interval at which the node's status is polled while a client is connected."""
KEEPALIVE_INTERVAL_S = 2.0
"""Maximum time between events. The page treats a long silence as a dead connection."""
WRITE_TIMEOUT_S = 10.0
"""A client that blocks a write for this long is disconnected."""
MAX_CLIENTS = 32
MAX_MODELS = 100
"""Number of recent models sent. Older models are available at ``/v1/lineage``."""
MAX_EVENTS = 50
"""Number of recent events sent. Older events are available at ``/v1/history``."""

_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "Content-Security-Policy": _CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class _EncodedEntry(NamedTuple):
    """A lineage entry as JSON, with the sequence number at which the entry last changed."""

    changed_at: int
    content: bytes


@dataclass(slots=True, kw_only=True)
class Subscription:
    """What a client has asked for, and what it has received.

    Attributes:
        revision: the client's revision of the finished studies; None if it wants them in every status.
        sequence: the sequence number of the client's latest event; 0 before the first event.
    """

    with_lineage: bool
    revision: str | None
    sequence: int = 0


class EventFeed:
    """The console's events, computed once for all clients."""

    def __init__(self, backend: BackendSlot) -> None:
        self._backend = backend
        self._polled_at = float("-inf")
        self._published_at = float("-inf")
        self._last_change_key: object = None
        self._last_lineage_key: object = None

        self._active_status = b""
        self._full_status = Memo[bytes]()
        self._finished = FinishedFeed()
        self._history = b""
        self._history_sequence = 0
        self._models: dict[int, _EncodedEntry] = {}
        """The recent lineage entries, by model version."""
        self.sequence = 0
        """Sequence number of the latest event."""

    def poll(self, now: float) -> None:
        """Read the node's status, at most once per poll interval, and record any changes."""
        if now < self._polled_at + POLL_INTERVAL_S:
            return
        self._polled_at = now

        status = self._backend.node.active_status()
        self._finished.update(self._backend.node.finished_studies())
        change_key = _change_key(status), self._finished.revision
        if change_key == self._last_change_key and now < self._published_at + KEEPALIVE_INTERVAL_S:
            return

        self.sequence += 1
        self._last_change_key = change_key
        self._published_at = now
        self._active_status = _encode_status(status)

        recent_events = self._backend.node.history()[-MAX_EVENTS:]
        history = msgspec.json.encode(recent_events)
        if history != self._history:
            self._history = history
            self._history_sequence = self.sequence

        lineage_key = _lineage_key(status)
        if lineage_key != self._last_lineage_key:
            self._last_lineage_key = lineage_key
            self._read_lineage()

    def _read_lineage(self) -> None:
        models = {}
        for model in self._backend.node.lineage(newest=MAX_MODELS):
            content = msgspec.json.encode(model)
            cached = self._models.get(model.version)
            if cached is not None and cached.content == content:
                models[model.version] = cached
            else:
                models[model.version] = _EncodedEntry(changed_at=self.sequence, content=content)
        self._models = models

    def take_events(self, client: Subscription) -> bytes:
        """Return the encoded events that a client lacks, and record that it has them."""
        if client.sequence == self.sequence:
            return b""

        events = b""
        if client.with_lineage:
            changed = [entry.content for entry in self._models.values() if entry.changed_at > client.sequence]
            is_new_client = client.sequence == 0
            if changed or is_new_client:
                json_array = b"[" + b",".join(changed) + b"]"
                events += _encode_event("lineage", json_array)

        if self._history_sequence > client.sequence:
            events += _encode_event("history", self._history)
        client.sequence = self.sequence

        if client.revision is None:
            status = self._full_status.get(lambda: _encode_status(self._backend.node.status()), inputs=(self.sequence,))
            return events + _encode_event("status", status)

        if client.revision != self._finished.revision:
            events += _encode_event("finished", self._finished.encode_changes(client.revision))
            client.revision = self._finished.revision
        return events + _encode_event("status", self._active_status)


def _encode_status(status: Status) -> bytes:
    return msgspec.json.encode(public_status(status))


def _encode_event(name: str, data: bytes) -> bytes:
    return b"event: " + name.encode() + b"\ndata: " + data + b"\n\n"


def _lineage_key(status: Status) -> object:
    """Return a value that changes whenever the lineage does."""
    if status.model is None:
        return status.study, status.judged
    return status.study, status.judged, status.model.digest, status.model.version


def _change_key(status: Status) -> object:
    """Return the status fields whose changes are sent immediately. Others, such as durations, wait for a keepalive."""
    consensus = status.role, status.term, status.leader
    training = status.round, _lineage_key(status), status.best
    health = status.peers, status.sites, status.faults, status.verdict, status.underway, status.outlook
    problems = [(problem.what, problem.stops) for problem in status.problems]
    studies = [(study.name, study.text, study.approvals, study.metrics, study.notes) for study in status.studies]
    membership = status.member_requests, status.member_changes, status.trust_notice
    progress = None if status.progress is None else round(status.progress, 1)
    work = [node.text for node in status.nodes.values() if node.transfer is None]
    return consensus, training, health, work, problems, studies, membership, progress


class EventStreamHandler:
    """Streams a node's events to connected consoles."""

    def __init__(self, backend: BackendSlot) -> None:
        self._backend = backend
        self._feed = EventFeed(backend)
        self._client_count = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Stream events until the client disconnects or the node stops."""
        if self._client_count >= MAX_CLIENTS:
            return web.Response(status=503, text=f"{MAX_CLIENTS} consoles are already connected; close one of them\n")

        self._client_count += 1
        try:
            return await self._stream(request)
        finally:
            self._client_count -= 1

    async def _poll(self) -> None:
        await self._backend.node.prepare_finished_studies()
        self._feed.poll(asyncio.get_running_loop().time())

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        await self._poll()  # raises HTTP 503 before the stream starts if no node is running
        response = web.StreamResponse(headers={**_HEADERS, "Content-Type": "text/event-stream"})
        await response.prepare(request)

        query = request.query
        client = Subscription(with_lineage=query.get("lineage") != "false", revision=query.get("finished"))
        try:
            while True:
                await self._poll()
                if events := self._feed.take_events(client):
                    async with asyncio.timeout(WRITE_TIMEOUT_S):
                        await response.write(events)
                await asyncio.sleep(POLL_INTERVAL_S)
        except web.HTTPServiceUnavailable:
            pass  # the page reconnects and then receives the reason
        except (ConnectionError, TimeoutError):
            if request.transport is not None:
                request.transport.abort()  # discard the data buffered for a slow client
        return response


def console_routes(backend: BackendSlot) -> list[web.RouteDef]:
    """Return the routes for the page and its event stream."""
    return [web.get("/v1/events", EventStreamHandler(backend).handle), *page_routes()]


def page_routes(*, is_demo: bool = False) -> list[web.RouteDef]:
    """Return the routes for the page's static files.

    Args:
        is_demo: add a button that kills the leader.
    """
    page = (PAGE_DIR / "index.html").read_bytes()
    if is_demo:
        page = page.replace(b"</title>", b"</title>" + DEMO_META_TAG, 1)
    script = _minify(link_modules(_ENTRY_MODULE).encode())

    routes = [_static_route("/", page, "text/html"), _static_route(f"/{_ENTRY_MODULE}", script, "text/javascript")]
    for file in PAGE_DIR.glob("[!.]*.css"):
        routes.append(_static_route(f"/{file.name}", file.read_bytes(), "text/css"))
    return routes


def _minify(script: bytes) -> bytes:
    """Remove a script's indentation, and the comments that begin a line. No string in the script may span lines."""
    unindented = _INDENTATION.sub(b"", script)
    return _LEADING_COMMENT.sub(b"", unindented)


def _static_route(path: str, content: bytes, content_type: str) -> web.RouteDef:
    async def handle(_: web.Request) -> web.Response:
        response = web.Response(body=content, content_type=content_type, charset="utf-8", headers=_HEADERS)
        response.enable_compression()
        return response

    return web.get(path, handle)
