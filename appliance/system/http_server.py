"""HTTP listeners that clients can't exhaust: at the connection limit, the oldest connections are evicted."""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import cast

from aiohttp import web
from aiohttp.typedefs import Middleware

from appliance.common.errors import OperatorError
from appliance.system.unix_sockets import short_socket_path

MAX_CONNECTIONS = 64
"""The connection limit of each listener. Browsers and Prometheus reconnect automatically after an eviction."""
IDLE_TIMEOUT_S = 60.0
BODY_LIMIT = 4096
_BACKLOG = 64


def _is_not_shutdown_race(record: logging.LogRecord) -> bool:
    """Filter out the InvalidStateError that aiohttp logs if a handler finishes just as ``shutdown_timeout`` expires."""
    if not record.exc_info:
        return True

    error_type = record.exc_info[0]
    is_shutdown_race = error_type is asyncio.InvalidStateError and record.msg == "Unhandled exception"
    return not is_shutdown_race


_server_log = logging.getLogger("aiohttp.server.local")
_server_log.addFilter(_is_not_shutdown_race)


def tcp_listener(key: str, host: str, port: int) -> socket.socket:
    """Return a listening TCP socket. Raises OperatorError, citing ``key`` as the configuration key to correct."""
    try:
        family, _, _, _, sockaddr = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        return socket.create_server(sockaddr, family=family, backlog=_BACKLOG)
    except OSError as error:
        code = error.errno or 0  # negative if the name can't be resolved
        if code > 0:
            reason = os.strerror(code)
        else:
            reason = error.strerror or str(error)
        raise OperatorError(
            f"{key}: can't listen on {host}:{port} ({reason})", remedy="stop what uses it or choose another port"
        ) from None


@contextlib.contextmanager
def unix_listener(socket_path: Path) -> Iterator[socket.socket]:
    """Yield a listening Unix socket that is accessible to its owner and group.

    The caller must hold the lock on the node's state directory, so an existing socket file is stale and is replaced.
    """
    with socket.socket(socket.AF_UNIX) as listener, short_socket_path(socket_path) as path:
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o660)
        listener.listen(_BACKLOG)

        try:
            yield listener
        finally:
            Path(path).unlink(missing_ok=True)


@contextlib.asynccontextmanager
async def serve_routes(
    listener: socket.socket,
    routes: Iterable[web.AbstractRouteDef],
    *middlewares: Middleware,
    max_body_bytes: int = BODY_LIMIT,
    long_polling: bool = False,
    idle_timeout_s: float | None = None,
) -> AsyncIterator[None]:
    """Serve the routes on a listener for the duration of the context, then close the listener.

    Args:
        max_body_bytes: the maximum size of a request body that is read into memory.
        long_polling: whether handlers may block for long. If so, a handler is cancelled when its client disconnects.
        idle_timeout_s: replaces ``IDLE_TIMEOUT_S``.
    """
    application = web.Application(client_max_size=max_body_bytes, middlewares=middlewares)
    application.add_routes(routes)

    shutdown_timeout_s = 0.01 if long_polling else 1.0  # aiohttp treats 0 as no timeout
    runner = web.AppRunner(
        application,
        access_log=None,
        logger=_server_log,
        shutdown_timeout=shutdown_timeout_s,
        keepalive_timeout=idle_timeout_s or IDLE_TIMEOUT_S,
        handler_cancellation=long_polling,
    )
    await runner.setup()
    server = cast(web.Server, runner.server)

    def evict_and_accept() -> asyncio.BaseProtocol:
        connections = server.connections
        excess = max(0, len(connections) + 1 - MAX_CONNECTIONS)  # counting the new connection
        for oldest in connections[:excess]:
            if oldest.transport is not None:
                oldest.transport.abort()
        return server()

    acceptor = await asyncio.get_running_loop().create_server(evict_and_accept, sock=listener, backlog=_BACKLOG)
    try:
        yield
    finally:
        # A connection that asyncio accepts just as its server closes would stay open (CPython issue 109564).
        asyncio.get_running_loop().remove_reader(listener)
        await asyncio.sleep(0)
        acceptor.close()
        await runner.cleanup()
