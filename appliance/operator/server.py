"""The operator API: HTTP on three listeners, each with the routes that its clients may use.

A Unix socket in the state folder serves everything to users who may open it. The TCP port on loopback serves what every
user of this machine may read, for programs and browsers. ``operator.metrics`` serves only monitoring, to the network.
"""

import contextlib
import ipaddress
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path
from urllib.parse import urlsplit

from aiohttp import web

from appliance.common.settings import Operator
from appliance.http.server import served, tcp_listener, unix_listener
from appliance.operator.admin_routes import acting
from appliance.operator.auth import NAME
from appliance.operator.backend import BackendSlot
from appliance.operator.read_routes import monitoring, reading

LOOPBACK = "127.0.0.1"

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@contextlib.asynccontextmanager
async def operator_api(settings: Operator, state: Path) -> AsyncIterator[BackendSlot]:
    """Serve the API as long as the context lasts; yield the subject, which the caller gives a node.

    Args:
        state: the node's folder. The caller has locked it.

    Raises:
        OperatorError: a listener can't be opened.
        OSError: the socket can't be made in the state folder.
    """
    subject = BackendSlot()
    readable, changing = reading(subject, state), acting(subject)
    async with contextlib.AsyncExitStack() as stack:
        listener = tcp_listener("operator.port", LOOPBACK, settings.port)
        refused = _without_permission(changing, state / NAME)
        await stack.enter_async_context(served(listener, [*readable, *refused], refuse_foreign_pages))
        if settings.metrics is not None:
            host, _, port = settings.metrics.rpartition(":")
            listener = tcp_listener("operator.metrics", host.strip("[]"), int(port))
            await stack.enter_async_context(served(listener, monitoring(subject, state)))
        listener = stack.enter_context(unix_listener(state / NAME))
        await stack.enter_async_context(served(listener, [*readable, *changing]))
        yield subject


def _without_permission(routes: Iterable[web.RouteDef], path: Path) -> list[web.RouteDef]:
    """Return the same routes, but with an answer that says where else to ask."""

    async def refuse(_: web.Request) -> web.Response:
        text = f"this takes permission: use the command p2pfl-node, or curl --unix-socket {path}\n"
        return web.Response(status=403, text=text)

    return [web.RouteDef(route.method, route.path, refuse, {}) for route in routes]


@web.middleware
async def refuse_foreign_pages(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse requests from other sites' pages that are open in a browser on this machine.

    With "DNS rebinding", such a site points its own name to the loopback address, and then the browser lets the page
    read the answers. But these requests have the site's name as host, and honest ones an address or localhost.
    """
    host = request.headers.get("Host", "")
    if not _is_local(host):
        return web.Response(status=403, text="this API answers to localhost and to addresses only\n")
    if urlsplit(request.headers.get("Origin", f"http://{host}")).netloc != host:
        return web.Response(status=403, text="requests from other sites' pages are refused\n")
    return await handler(request)


_HOST = re.compile(r"(?:\[(?P<six>[^\]]*)\]|(?P<name>[^:]*))(?::\d*)?")


def _is_local(host: str) -> bool:
    found = _HOST.fullmatch(host)
    name = (found["six"] or found["name"] or "localhost") if found else None
    if name is None or name.lower() == "localhost":
        return name is not None
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
