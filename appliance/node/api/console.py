"""The web console: its static files, and the server-sent event stream that keeps it up to date."""

import asyncio
from pathlib import Path

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from appliance.node.api.node_interface import BackendSlot
from appliance.sdk.views.status import Status

PAGE_DIR = Path(__file__).parent / "page"
_CONTENT_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}

DEMO_META_TAG = b'<meta name="p2pfl-demo">'

POLL_INTERVAL_S = 0.1
"""Interval at which the node's status is polled while a client is connected."""
KEEPALIVE_INTERVAL_S = 2.0
"""Maximum time between events. The page treats a long silence as a dead connection."""
WRITE_TIMEOUT_S = 10.0
"""A client that blocks a write for this long is disconnected."""
MAX_CLIENTS = 32
MAX_MODELS, MAX_EVENTS = 100, 50
"""Number of recent models and events sent. Older ones are available at ``/v1/lineage`` and ``/v1/history``."""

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


class EventFeed:
    """The console's events, computed once for all clients. A client tracks only its last sequence number."""

    def __init__(self, backend: BackendSlot) -> None:
        self._backend = backend
        self._polled_at = self._published_at = float("-inf")
        self._last_change_key: object = None
        self._last_lineage_key: object = None
        self._status = b""
        self._status_sequence = 0
        self._history, self._history_sequence = b"", 0
        self._models: dict[int, tuple[int, bytes]] = {}
        """For each model version: the sequence number at which its lineage entry last changed, and its JSON."""
        self.sequence = 0
        """Sequence number of the latest event."""

    def poll(self, now: float) -> None:
        """Read the node's status, at most once per poll interval, and record any changes."""
        if now < self._polled_at + POLL_INTERVAL_S:
            return
        self._polled_at = now
        status = self._backend.node.status()
        change_key = _change_key(status)
        if change_key == self._last_change_key and now < self._published_at + KEEPALIVE_INTERVAL_S:
            return
        self.sequence += 1
        self._last_change_key, self._published_at = change_key, now
        self._status, self._status_sequence = msgspec.json.encode(status), self.sequence
        history = msgspec.json.encode(self._backend.node.history()[-MAX_EVENTS:])
        if history != self._history:
            self._history, self._history_sequence = history, self.sequence
        if _lineage_key(status) != self._last_lineage_key:
            self._last_lineage_key = _lineage_key(status)
            self._read_lineage()

    def _read_lineage(self) -> None:
        models = {}
        for model in self._backend.node.lineage(newest=MAX_MODELS):
            content = msgspec.json.encode(model)
            cached = self._models.get(model.version)
            models[model.version] = cached if cached is not None and cached[1] == content else (self.sequence, content)
        self._models = models

    def events_after(self, sequence: int, *, with_lineage: bool = True) -> bytes:
        """Return the encoded events after the given sequence number; 0 returns all."""
        models = [content for changed_at, content in self._models.values() if changed_at > sequence]
        has_lineage = with_lineage and (models or not sequence)
        lineage = _encode_event("lineage", b"[" + b",".join(models) + b"]") if has_lineage else b""
        history = _encode_event("history", self._history) if self._history_sequence > sequence else b""
        return lineage + history + (_encode_event("status", self._status) if self._status_sequence > sequence else b"")


def _encode_event(name: str, data: bytes) -> bytes:
    return b"event: " + name.encode() + b"\ndata: " + data + b"\n\n"


def _lineage_key(status: Status) -> object:
    """Return a value that changes whenever the lineage does."""
    return status.study, status.model and status.model.digest, status.model and status.model.version, status.judged


def _change_key(status: Status) -> object:
    """Return the status fields whose changes are sent immediately. Others, such as durations, wait for a keepalive."""
    return (
        *(status.role, status.term, status.leader, status.round, _lineage_key(status), status.best),
        *(status.peers, status.sites, status.faults, status.verdict, status.underway, status.outlook),
        *((problem.what, problem.stops) for problem in status.problems),
        *((study.name, study.text, study.approvals, study.metrics, study.notes) for study in status.studies),
        *(status.member_requests, status.member_changes, status.trust_notice),
        None if status.progress is None else round(status.progress, 1),
    )


class EventStreamHandler:
    """Streams a node's events to connected consoles."""

    def __init__(self, backend: BackendSlot) -> None:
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

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        now = asyncio.get_running_loop().time
        self._feed.poll(now())  # raises HTTP 503 before the stream starts if no node is running
        response = web.StreamResponse(headers={**_HEADERS, "Content-Type": "text/event-stream"})
        await response.prepare(request)
        last_sent, with_lineage = 0, request.query.get("lineage") != "false"
        try:
            while True:
                self._feed.poll(now())
                if self._feed.sequence > last_sent:
                    events = self._feed.events_after(last_sent, with_lineage=with_lineage)
                    last_sent = self._feed.sequence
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
    contents = {
        file.name.removesuffix("index.html"): (file.read_bytes(), _CONTENT_TYPES[file.suffix])
        for file in PAGE_DIR.iterdir()
        if file.suffix in _CONTENT_TYPES and not file.name.startswith(".")
    }
    if is_demo:
        index, content_type = contents[""]
        contents[""] = index.replace(b"</title>", b"</title>" + DEMO_META_TAG, 1), content_type
    return [web.get(f"/{path}", _static_handler(*content)) for path, content in contents.items()]


def _static_handler(content: bytes, content_type: str) -> Handler:
    async def handle(_: web.Request) -> web.Response:
        response = web.Response(body=content, content_type=content_type, charset="utf-8", headers=_HEADERS)
        response.enable_compression()
        return response

    return handle
