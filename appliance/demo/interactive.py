"""The interactive demo: a cluster that runs until Ctrl-C, with a web console that can kill the leader.

A small web server proxies the console to any running node. Killed nodes are restarted automatically.
"""

import asyncio
import contextlib
import os
import threading
import time
import webbrowser
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp
from aiohttp import web

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.shell import format_command
from appliance.demo.cluster import LocalCluster, NodeProcess
from appliance.demo.cluster_checks import fetch_statuses, wait_until
from appliance.node.api.console import page_routes
from appliance.node.api.operator_server import LOOPBACK, loopback_guards
from appliance.sdk.views.status import Status
from appliance.system.http_server import serve_routes, tcp_listener
from appliance.system.socket_auth import SOCKET_NAME

RESTART_DELAY_S = 15.0
"""Delay before a dead node is restarted automatically."""
POLL_INTERVAL_S = 0.2
ELECTION_TIMEOUT_S = 20.0


class NodeSupervisor:
    """Kills and restarts the nodes of a cluster. All methods run on one event loop, in the main thread."""

    def __init__(self, cluster: LocalCluster, report: Callable[[str], None]) -> None:
        """``report`` prints a message for the user who started the demo."""
        self._cluster = cluster
        self._report = report
        self._dead_since: dict[NodeName, float] = {}
        self._started_at: dict[NodeName, float] = {}

    @property
    def socket_path(self) -> Path:
        """The first node's Unix socket. The console acts as the demo's user, so it serves only that socket's users."""
        return self._cluster.nodes[0].config.state / SOCKET_NAME

    def running_nodes(self) -> list[NodeProcess]:
        """Return the running nodes, longest uptime first."""
        running = [node for node in self._cluster.nodes if node.is_running]
        return sorted(running, key=lambda node: self._started_at.get(node.name, 0.0))

    async def supervise(self) -> None:
        """Restart every node that has been dead for ``RESTART_DELAY_S``. Never returns."""
        while True:
            now = time.monotonic()
            for node in self._cluster.nodes:
                if node.is_running:
                    self._dead_since.pop(node.name, None)
                    continue
                dead_since = self._dead_since.setdefault(node.name, now)
                if now - dead_since > RESTART_DELAY_S:
                    self.start(node.name)
            await asyncio.sleep(POLL_INTERVAL_S)

    def start(self, name: NodeName) -> None:
        """Start a node unless it is running. Raises OperatorError if the name is unknown."""
        nodes_by_name = {node.name: node for node in self._cluster.nodes}
        node = nodes_by_name.get(name)
        if node is None:
            raise OperatorError(f"there is no node {name}")

        if not node.is_running:
            node.start()
            self._started_at[name] = time.monotonic()
            self._dead_since.pop(name, None)
            self._report(f"{name} restarted")

    async def kill_leader(self) -> str:
        """Kill the leader with SIGKILL, and return a message with the new leader and the failover time.

        Raises:
            OperatorError: there is no leader, or the remaining nodes would not form a quorum.
        """
        reports = await asyncio.to_thread(fetch_statuses, self.running_nodes())
        leader = self._find_leader(reports)
        quorum = len(self._cluster.nodes) // 2 + 1
        if len(reports) <= quorum:
            raise OperatorError(
                f"{leader.name} was not killed: {len(reports)} of {len(self._cluster.nodes)} nodes are up, "
                f"and a quorum needs {quorum}. The others restart in a few seconds."
            )

        term = max(status.term for status in reports)
        killed_at = time.monotonic()
        leader.kill()
        self._report(f"killed the leader, {leader.name}")

        find_successor = partial(self._find_successor, term)
        successor = await asyncio.to_thread(wait_until, find_successor, "a new leader", ELECTION_TIMEOUT_S)
        failover_s = time.monotonic() - killed_at
        text = f"{successor} took over {failover_s:.2f} s after {leader.name} was killed."
        self._report(text)
        return text

    def _find_leader(self, reports: list[Status]) -> NodeProcess:
        """Return the leader of the highest term that has one. Raises OperatorError unless that leader is running."""
        with_leader = [status for status in reports if status.leader]
        newest = max(with_leader, key=lambda status: status.term, default=None)
        if newest is not None and newest.leader is not None:
            leader = self._cluster[newest.leader]
            if leader.is_running:
                return leader
        raise OperatorError("There is no leader: wait for the election.")

    def _find_successor(self, term: int) -> NodeName | None:
        """Return the leader of a term after ``term``, if there is one."""
        for status in fetch_statuses(self.running_nodes()):
            if status.term > term and status.leader:
                return status.leader
        return None


PORT = 7070
"""The preferred port for the demo's web console. If it is in use, the OS picks another."""
RETRY_INTERVAL_S = 0.05
READ_TIMEOUT_S = 4.0
"""A node sends an event every two seconds, so it is considered dead after this long without one."""
MAX_EVENT_BYTES = 1 << 20
_EVENT_END = b"\n\n"
_ANY_PORT = 0


@contextlib.asynccontextmanager
async def serve_console(supervisor: NodeSupervisor) -> AsyncIterator[str]:
    """Serve the console for the duration of the context, and yield its URL."""
    try:
        listener = tcp_listener("the demo console's port", LOOPBACK, PORT)
    except OperatorError:
        listener = tcp_listener("the demo console's port", LOOPBACK, _ANY_PORT)

    timeout = aiohttp.ClientTimeout(total=None, sock_read=READ_TIMEOUT_S)
    async with aiohttp.ClientSession(timeout=timeout, read_bufsize=MAX_EVENT_BYTES) as session:
        proxy = _NodeProxy(supervisor, session)
        routes = [
            *page_routes(is_demo=True),
            web.get("/v1/events", proxy.stream_events),
            web.get("/{path:v1/.+|metrics|healthz}", proxy.proxy_get),
            *_control_routes(supervisor),
        ]
        async with serve_routes(listener, routes, *loopback_guards(supervisor.socket_path)):
            port = listener.getsockname()[1]
            yield f"http://{LOOPBACK}:{port}"


def _control_routes(supervisor: NodeSupervisor) -> list[web.RouteDef]:
    """Return the routes for the console's kill and start buttons. Response bodies are messages for the user."""

    async def kill(_: web.Request) -> web.Response:
        try:
            message = await supervisor.kill_leader()
            return web.Response(text=message)
        except OperatorError as error:
            return web.Response(status=409, text=str(error))

    async def start(request: web.Request) -> web.Response:
        try:
            supervisor.start(request.match_info["node"])
        except OperatorError as error:
            return web.Response(status=404, text=str(error))
        return web.Response(status=202)

    return [web.post("/demo/kill", kill), web.post("/demo/start/{node}", start)]


class _NodeProxy:
    """Proxies requests to a running node, and fails over to another if that node dies."""

    def __init__(self, supervisor: NodeSupervisor, session: aiohttp.ClientSession) -> None:
        self._supervisor = supervisor
        self._session = session

    async def stream_events(self, request: web.Request) -> web.StreamResponse:
        """Stream server-sent events until the client disconnects."""
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-cache"})
        await response.prepare(request)
        async with contextlib.aclosing(self._all_events()) as events:
            with contextlib.suppress(ConnectionError):  # the client disconnected
                async for event in events:
                    await response.write(event)
        return response

    async def _all_events(self) -> AsyncGenerator[bytes]:
        while True:
            for node in self._supervisor.running_nodes():
                async with contextlib.aclosing(self._node_events(node)) as events:
                    async for event in events:
                        yield event
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _node_events(self, node: NodeProcess) -> AsyncGenerator[bytes]:
        """Yield a node's events until it dies. Drop a truncated event, which would corrupt the next node's stream."""
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            async with self._session.get(f"{_node_url(node)}/v1/events") as upstream:
                while upstream.ok:
                    event = await upstream.content.readuntil(_EVENT_END)
                    if not event.endswith(_EVENT_END):
                        break
                    yield event

    async def proxy_get(self, request: web.Request) -> web.Response:
        """Proxy a GET request to the first node that responds."""
        for node in self._supervisor.running_nodes():
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                async with self._session.get(_node_url(node) + request.path_qs) as upstream:
                    return web.Response(
                        status=upstream.status,
                        body=await upstream.read(),
                        headers={"Content-Type": upstream.headers["Content-Type"]},
                    )
        return web.Response(status=503, text="no node is responding yet\n")


def _node_url(node: NodeProcess) -> str:
    return f"http://{LOOPBACK}:{node.config.operator.port}"


async def run_interactive(cluster: LocalCluster, report: Callable[[str], None]) -> None:
    """Serve the console and restart dead nodes. Never returns. ``report`` prints a message for the user."""
    supervisor = NodeSupervisor(cluster, report)
    async with serve_console(supervisor) as address:
        report(startup_message(address, os.environ))
        if has_display(os.environ):
            threading.Thread(target=webbrowser.open, args=(address,), daemon=True).start()
        await supervisor.supervise()


def startup_message(address: str, environment: Mapping[str, str]) -> str:
    """Return the startup message: the console's URL and, in an SSH session, the port forwarding command."""
    lines = [
        "",
        f"    {address}",
        "",
        "Kill the leader on this page, and watch training continue.",
        f"A dead node restarts automatically after {RESTART_DELAY_S:.0f} s. Press Ctrl-C to stop.",
    ]

    if connection := environment.get("SSH_CONNECTION"):
        url = urlsplit(address)
        host = connection.split()[2]  # after the client's address and port
        tunnel = format_command(["ssh", "-L", f"{url.port}:{url.netloc}", host])
        lines.append(f"On your own machine, first run: {tunnel}")
    return "\n".join([*lines, ""])


def has_display(environment: Mapping[str, str]) -> bool:
    """Return whether a graphical display is available for a browser."""
    return bool(environment.get("DISPLAY") or environment.get("WAYLAND_DISPLAY"))
