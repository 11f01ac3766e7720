"""The demonstration's front: the page goes on when its node dies, and nobody loses the majority by a click."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import msgspec
import pytest
import pytest_asyncio

from appliance.local.cluster import LocalCluster
from appliance.local.demo import interactive
from appliance.local.demo.interactive import NodeSupervisor, has_display, serve_console, startup_message
from appliance.operator.console import DEMO_META_TAG
from appliance.operator.views import Status
from tests.ports import free_ports
from tests.unit.operator.fake import STATUS, FakeNode, served

NAMES = ("node0", "node1", "node2", "node3", "node4")


class Process:
    """A node process: the real operator API of a fake node, as long as it runs."""

    def __init__(self, name: str, others: "list[Process]") -> None:
        self.name = name
        self.is_running = True
        self.config = SimpleNamespace(operator=SimpleNamespace(port=0))
        self.api = contextlib.AsyncExitStack()
        self.starts = 0
        self.started = asyncio.Event()
        self._others = others

    def status(self) -> Status | None:
        """Follow the first that runs, in a term that counts the dead."""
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
def processes() -> list[Process]:
    nodes: list[Process] = []
    nodes += [Process(name, nodes) for name in NAMES]
    return nodes


@pytest.fixture
def said() -> list[str]:
    return []


@pytest.fixture
def keeper(processes: list[Process], said: list[str]) -> NodeSupervisor:
    return NodeSupervisor(LocalCluster(cast(Any, processes)), said.append)


@pytest_asyncio.fixture
async def page(
    keeper: NodeSupervisor, processes: list[Process], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[aiohttp.ClientSession]:
    """Return a client of the front. Two nodes answer; the others seem to be starting."""
    monkeypatch.setattr(interactive, "PORT", free_ports())
    async with contextlib.AsyncExitStack() as stack:
        for process in processes:
            process.config.operator.port = free_ports()
        for process in processes[:2]:
            node = FakeNode()
            node.state = msgspec.structs.replace(STATUS, node=process.name)
            process.config.operator.port = await process.api.enter_async_context(served(node, tmp_path / process.name))
            stack.push_async_callback(process.api.aclose)
        address = await stack.enter_async_context(serve_console(keeper))
        yield await stack.enter_async_context(aiohttp.ClientSession(address))


async def _next_status(events: aiohttp.StreamReader) -> Any:
    while True:
        event = await events.readuntil(b"\n\n")
        if event.startswith(b"event: status\ndata: "):
            return msgspec.json.decode(event.removeprefix(b"event: status\ndata: "))


async def test_the_page_has_the_button(page: aiohttp.ClientSession) -> None:
    async with page.get("/") as answer:
        assert DEMO_META_TAG in await answer.read()
    async with page.get("/console.js") as answer:
        assert answer.ok


async def test_when_the_node_behind_the_page_dies_another_one_goes_on(
    page: aiohttp.ClientSession, processes: list[Process]
) -> None:
    async with page.get("/v1/events") as answer:
        assert (await _next_status(answer.content))["node"] == "node0"
        processes[0].is_running = False
        await processes[0].api.aclose()
        async with asyncio.timeout(1):
            while (await _next_status(answer.content))["node"] != "node1":
                pass
    async with page.get("/v1/status") as answer:
        assert (await answer.json())["node"] == "node1"


async def test_only_the_page_itself_may_kill(page: aiohttp.ClientSession, processes: list[Process]) -> None:
    for foreign in ({"Origin": "http://evil.example"}, {"Host": "evil.example"}):
        async with page.post("/demo/kill", headers=foreign) as answer:
            assert answer.status == 403
    assert all(process.is_running for process in processes)


async def test_a_visitor_can_kill_two_of_five_and_no_third(
    page: aiohttp.ClientSession, processes: list[Process], said: list[str]
) -> None:
    for victim, successor in (("node0", "node1"), ("node1", "node2")):
        async with page.post("/demo/kill") as answer:
            assert answer.status == 200
            text = await answer.text()
        assert text.startswith(f"{successor} took over ")
        assert said[-2:] == [f"{victim}, the leader, is killed", text]
    async with page.post("/demo/kill") as answer:
        assert answer.status == 409
        assert "node2 was spared: 3 of 5 nodes are up, and 3 must be." in await answer.text()
    async with page.post("/demo/start/node0") as answer:
        assert answer.status == 202
    async with page.post("/demo/start/nobody") as answer:
        assert answer.status == 404
    assert [process.is_running for process in processes] == [True, False, True, True, True]


async def test_a_dead_node_comes_back_by_itself(
    keeper: NodeSupervisor, processes: list[Process], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interactive, "RESTART_DELAY_S", 0.2)
    monkeypatch.setattr(interactive, "POLL_INTERVAL_S", 0.01)
    keeping = asyncio.create_task(keeper.supervise())
    for starts in (1, 2):
        processes[3].kill()
        await asyncio.sleep(0.1)
        assert processes[3].starts == starts - 1, "it must be dead for a while, each time"
        async with asyncio.timeout(5):
            await processes[3].started.wait()
        processes[3].started.clear()
    keeping.cancel()
    assert [process.starts for process in processes] == [0, 0, 0, 2, 0]
    assert keeper.running_nodes()[-1].name == "node3", "the page asks those first that have run for longer"


def test_the_invitation_names_the_way_from_the_users_own_machine() -> None:
    address = "http://127.0.0.1:7070"
    assert "ssh" not in startup_message(address, {})
    assert "ssh -L 7070:127.0.0.1:7070 10.0.0.5\n" in startup_message(
        address, {"SSH_CONNECTION": "10.0.0.9 5000 10.0.0.5 22"}
    )


def test_a_browser_is_opened_only_where_one_can_be_seen() -> None:
    assert has_display({"WAYLAND_DISPLAY": "wayland-0"})
    assert not has_display({"DISPLAY": ""})
