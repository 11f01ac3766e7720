"""The interactive demo: the console fails over to another node, and its kill button preserves the quorum."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import msgspec
import pytest
import pytest_asyncio

from appliance.demo import interactive
from appliance.demo.cluster import LocalCluster
from appliance.demo.interactive import NodeSupervisor, has_display, serve_console, startup_message
from appliance.node.api.console import DEMO_META_TAG
from appliance.sdk.views.status import Status
from tests.ports import free_ports
from tests.unit.node.api.fake import STATUS, FakeNode, served

NAMES = ("node0", "node1", "node2", "node3", "node4")


class FakeProcess:
    """A fake node process. The ``console`` fixture serves the real operator API for it."""

    def __init__(self, name: str, others: "list[FakeProcess]") -> None:
        self.name = name
        self.is_running = True
        self.config = SimpleNamespace(operator=SimpleNamespace(port=0), state=Path(name))
        self.api = contextlib.AsyncExitStack()
        self.starts = 0
        self.started = asyncio.Event()
        self._others = others

    def status(self) -> Status | None:
        """Report the first running node as leader, with one more term for each dead node."""
        dead = sum(not other.is_running for other in self._others)
        leader = next(other.name for other in self._others if other.is_running)
        return (
            msgspec.structs.replace(STATUS, node=self.name, leader=leader, term=1 + dead) if self.is_running else None
        )

    def start(self) -> None:
        self.is_running = True
        self.starts += 1
        self.started.set()

    def kill(self) -> None:
        self.is_running = False


@pytest.fixture
def processes() -> list[FakeProcess]:
    nodes: list[FakeProcess] = []
    nodes += [FakeProcess(name, nodes) for name in NAMES]
    return nodes


@pytest.fixture
def messages() -> list[str]:
    return []


@pytest.fixture
def supervisor(processes: list[FakeProcess], messages: list[str]) -> NodeSupervisor:
    return NodeSupervisor(LocalCluster(cast(Any, processes)), messages.append)


@pytest_asyncio.fixture
async def console(
    supervisor: NodeSupervisor, processes: list[FakeProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[aiohttp.ClientSession]:
    """Return a client of the demo console. Two nodes respond; the others appear to be starting."""
    monkeypatch.setattr(interactive, "PORT", free_ports())
    async with contextlib.AsyncExitStack() as stack:
        for process in processes:
            process.config.operator.port = free_ports()
        for process in processes[:2]:
            node = FakeNode()
            node.state = msgspec.structs.replace(STATUS, node=process.name)
            process.config.operator.port = await process.api.enter_async_context(served(node, tmp_path / process.name))
            stack.push_async_callback(process.api.aclose)
        address = await stack.enter_async_context(serve_console(supervisor))
        yield await stack.enter_async_context(aiohttp.ClientSession(address))


async def _next_status(events: aiohttp.StreamReader) -> Any:
    while True:
        event = await events.readuntil(b"\n\n")
        if event.startswith(b"event: status\ndata: "):
            return msgspec.json.decode(event.removeprefix(b"event: status\ndata: "))


async def test_demo_console_enables_kill_button(console: aiohttp.ClientSession) -> None:
    async with console.get("/") as response:
        assert DEMO_META_TAG in await response.read()
    async with console.get("/console.js") as response:
        assert response.ok


async def test_console_fails_over_when_its_node_dies(
    console: aiohttp.ClientSession, processes: list[FakeProcess]
) -> None:
    async with console.get("/v1/events") as response:
        assert (await _next_status(response.content))["node"] == "node0"
        processes[0].is_running = False
        await processes[0].api.aclose()
        async with asyncio.timeout(1):
            while (await _next_status(response.content))["node"] != "node1":
                pass
    async with console.get("/v1/status") as response:
        assert (await response.json())["node"] == "node1"


async def test_kill_request_from_foreign_origin_or_host_is_rejected(
    console: aiohttp.ClientSession, processes: list[FakeProcess]
) -> None:
    for foreign in ({"Origin": "http://evil.example"}, {"Host": "evil.example"}):
        async with console.post("/demo/kill", headers=foreign) as response:
            assert response.status == 403
    assert all(process.is_running for process in processes)


async def test_kill_button_kills_two_of_five_nodes_but_preserves_quorum(
    console: aiohttp.ClientSession, processes: list[FakeProcess], messages: list[str]
) -> None:
    for victim, successor in (("node0", "node1"), ("node1", "node2")):
        async with console.post("/demo/kill") as response:
            assert response.status == 200
            text = await response.text()
        assert text.startswith(f"{successor} took over ")
        assert messages[-2:] == [f"killed the leader, {victim}", text]
    async with console.post("/demo/kill") as response:
        assert response.status == 409
        assert re.search(r"node2 .*not killed: 3 of 5", await response.text())
    async with console.post("/demo/start/node0") as response:
        assert response.status == 202
    async with console.post("/demo/start/nobody") as response:
        assert response.status == 404
    assert [process.is_running for process in processes] == [True, False, True, True, True]


async def test_supervisor_restarts_dead_node_after_delay(
    supervisor: NodeSupervisor, processes: list[FakeProcess], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interactive, "RESTART_DELAY_S", 0.2)
    monkeypatch.setattr(interactive, "POLL_INTERVAL_S", 0.01)
    supervising = asyncio.create_task(supervisor.supervise())
    for starts in (1, 2):
        processes[3].kill()
        await asyncio.sleep(0.1)
        assert processes[3].starts == starts - 1, "every restart is delayed"
        async with asyncio.timeout(5):
            await processes[3].started.wait()
        processes[3].started.clear()
    supervising.cancel()
    assert [process.starts for process in processes] == [0, 0, 0, 2, 0]
    assert supervisor.running_nodes()[-1].name == "node3", "the console prefers the nodes with the longest uptime"


def test_startup_message_suggests_ssh_tunnel_in_ssh_session() -> None:
    address = "http://127.0.0.1:7070"
    assert "ssh" not in startup_message(address, {})
    assert "ssh -L 7070:127.0.0.1:7070 10.0.0.5\n" in startup_message(
        address, {"SSH_CONNECTION": "10.0.0.9 5000 10.0.0.5 22"}
    )


def test_has_display_requires_non_empty_display_variable() -> None:
    assert has_display({"WAYLAND_DISPLAY": "wayland-0"})
    assert not has_display({"DISPLAY": ""})


async def test_console_refuses_other_users(console, monkeypatch):
    monkeypatch.setattr("appliance.system.socket_auth.find_client_uid", lambda *_: 54_321)

    async with console.post("/demo/kill") as response:
        assert response.status == 403
