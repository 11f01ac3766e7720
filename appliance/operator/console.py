"""The web console: a single page, and the server-sent event stream that keeps it up to date."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
from aiohttp import web

from appliance.operator.backend import BackendSlot
from appliance.operator.views import Status

PAGE = Path(__file__).parent / "page"
_FILES = {
    "": ("index.html", "text/html"),
    "console.css": ("console.css", "text/css"),
    "elements.js": ("elements.js", "text/javascript"),
    "past.js": ("past.js", "text/javascript"),
    "console.js": ("console.js", "text/javascript"),
}

DEMO_MARK = b'<meta name="p2pfl-demo">'

LOOK_EVERY_S = 0.1
"""Interval at which the node's status is polled while a client is connected."""
SAY_EVERY_S = 2.0
"""Maximum time between events. The page treats a long silence as a dead connection."""
SLOW_AFTER_S = 10.0
"""A client that blocks a write for this long is disconnected."""
MOST_VIEWERS = 32
MOST_MODELS, MOST_EVENTS = 100, 50
"""Number of recent models and events sent. Older ones are available at ``/v1/lineage`` and ``/v1/history``."""

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "Content-Security-Policy": _POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class Feed:
    """Events computed once and shared by all clients. Each client only tracks the last sequence number it received."""

    def __init__(self, subject: BackendSlot) -> None:
        self._subject = subject
        self._looked = self._said = float("-inf")
        self._essence: object = None
        self._newest: object = None
        self._status = b""
        self._status_number = 0
        self._history, self._history_number = b"", 0
        self._models: dict[int, tuple[int, bytes]] = {}
        """For each version: the sequence number at which it last changed, and its JSON."""
        self.number = 0
        """Sequence number of the latest event."""

    def look(self, now: float) -> None:
        """Read the node's status, at most once per poll interval, and record any changes."""
        if now < self._looked + LOOK_EVERY_S:
            return
        self._looked = now
        status = self._subject.node.status()
        essence = _essence(status)
        if essence == self._essence and now < self._said + SAY_EVERY_S:
            return
        self.number += 1
        self._essence, self._said = essence, now
        self._status, self._status_number = msgspec.json.encode(status), self.number
        history = msgspec.json.encode(self._subject.node.history()[-MOST_EVENTS:])
        if history != self._history:
            self._history, self._history_number = history, self.number
        if _newest(status) != self._newest:
            self._newest = _newest(status)
            self._read_lineage()

    def _read_lineage(self) -> None:
        models = {}
        for model in self._subject.node.lineage(newest=MOST_MODELS):
            content = msgspec.json.encode(model)
            known = self._models.get(model.version)
            models[model.version] = known if known is not None and known[1] == content else (self.number, content)
        self._models = models

    def after(self, number: int) -> bytes:
        """Return the encoded events after the given sequence number; 0 returns all."""
        models = [content for since, content in self._models.values() if since > number]
        lineage = _event("lineage", b"[" + b",".join(models) + b"]") if models or not number else b""
        history = _event("history", self._history) if self._history_number > number else b""
        return lineage + history + (_event("status", self._status) if self._status_number > number else b"")


def _event(name: str, data: bytes) -> bytes:
    return b"event: " + name.encode() + b"\ndata: " + data + b"\n\n"


def _newest(status: Status) -> object:
    """Return a value that changes whenever the lineage does."""
    return status.study, status.model and status.model.digest, status.model and status.model.version, status.judged


def _essence(status: Status) -> object:
    """Return the status fields whose changes are sent immediately. Others, such as durations, wait for a keepalive."""
    return (
        *(status.role, status.term, status.leader, status.round, _newest(status), status.best),
        *(status.peers, status.sites, status.faults, status.verdict, status.underway, status.outlook),
        *((problem.what, problem.stops) for problem in status.problems),
        *((study.name, study.text, study.approvals, study.metrics) for study in status.studies),
        None if status.progress is None else round(status.progress, 1),
    )


class Viewers:
    """Streams a node's events to connected consoles."""

    def __init__(self, subject: BackendSlot) -> None:
        self._feed = Feed(subject)
        self._count = 0

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Stream events until the client disconnects or the node stops."""
        if self._count >= MOST_VIEWERS:
            return web.Response(status=503, text=f"{MOST_VIEWERS} consoles are already connected; close one of them\n")
        self._count += 1
        try:
            return await self._stream(request)
        finally:
            self._count -= 1

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        now = asyncio.get_running_loop().time
        self._feed.look(now())  # raises HTTP 503 before the stream starts if no node is running
        response = web.StreamResponse(headers={**_HEADERS, "Content-Type": "text/event-stream"})
        await response.prepare(request)
        read = 0
        try:
            while True:
                self._feed.look(now())
                if self._feed.number > read:
                    news, read = self._feed.after(read), self._feed.number
                    async with asyncio.timeout(SLOW_AFTER_S):
                        await response.write(news)
                await asyncio.sleep(LOOK_EVERY_S)
        except web.HTTPServiceUnavailable:
            pass  # the page reconnects and then receives the reason
        except (ConnectionError, TimeoutError):
            if request.transport is not None:
                request.transport.abort()  # discard the data buffered for a slow client
        return response


def console(subject: BackendSlot) -> list[web.RouteDef]:
    """Return the routes for the page and its event stream."""
    return [web.get("/v1/events", Viewers(subject).answer), *page()]


def page(*, is_demo: bool = False) -> list[web.RouteDef]:
    """Return the routes for the page's static files.

    Args:
        is_demo: add a button that kills the leader.
    """
    contents = {path: ((PAGE / name).read_bytes(), kind) for path, (name, kind) in _FILES.items()}
    if is_demo:
        index, kind = contents[""]
        contents[""] = index.replace(b"</title>", b"</title>" + DEMO_MARK, 1), kind
    return [web.get(f"/{path}", _file(*content)) for path, content in contents.items()]


def _file(content: bytes, content_type: str) -> Callable[[web.Request], Awaitable[web.Response]]:
    async def answer(_: web.Request) -> web.Response:
        response = web.Response(body=content, content_type=content_type, charset="utf-8", headers=_HEADERS)
        response.enable_compression()
        return response

    return answer
