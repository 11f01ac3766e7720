"""The console's event stream: prompt updates, with a bounded cost for many or slow clients."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from appliance.node.api import console
from tests.end_to_end.browser.scenes import study
from tests.unit.node.api.entries import entry
from tests.unit.node.api.fake import STATUS, FakeNode, served

pytestmark = pytest.mark.timeout(30)


@contextlib.asynccontextmanager
async def _subscribe(port: int, query: str = "") -> AsyncIterator[aiohttp.ClientResponse]:
    async with aiohttp.ClientSession() as session, session.get(f"http://127.0.0.1:{port}/v1/events{query}") as response:
        yield response


async def _next_event(response: aiohttp.ClientResponse) -> tuple[str, Any]:
    """Return the next event's name and data."""
    name, data = (await response.content.readuntil(b"\n\n")).decode().splitlines()[:2]
    return name.removeprefix("event: "), json.loads(data.removeprefix("data: "))


async def test_stream_sends_full_state_then_only_changes(tmp_path: Path) -> None:
    node = FakeNode()
    async with served(node, tmp_path) as port, _subscribe(port) as response:
        assert response.content_type == "text/event-stream"
        name, models = await _next_event(response)
        assert (name, [each["version"] for each in models]) == ("lineage", [0, 1])
        name, events = await _next_event(response)
        assert (name, events[0]) == ("history", {"at": 1.0, "text": "node0 leads term 1"})
        name, status = await _next_event(response)
        assert (name, status["leader"]) == ("status", "node0")

        node.entries = [entry(0, 0.9), entry(1, 0.95), entry(2)]
        assert STATUS.model is not None
        node.state = msgspec.structs.replace(STATUS, model=msgspec.structs.replace(STATUS.model, version=7))
        async with asyncio.timeout(1.0):  # well below the keepalive interval
            name, models = await _next_event(response)
        assert (name, [each["version"] for each in models]) == ("lineage", [1, 2])
        assert (await _next_event(response))[1]["model"]["version"] == 7


async def test_stream_omits_the_lineage_on_request(tmp_path: Path) -> None:
    async with served(FakeNode(), tmp_path) as port, _subscribe(port, "?lineage=false") as response:
        assert [(await _next_event(response))[0] for _ in range(2)] == ["history", "status"]


async def test_stream_repeats_status_as_keepalive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "KEEPALIVE_INTERVAL_S", 0.2)
    async with served(FakeNode(), tmp_path) as port, _subscribe(port) as response:
        assert [(await _next_event(response))[0] for _ in range(4)] == ["lineage", "history", "status", "status"]


async def test_status_is_polled_once_for_all_clients(tmp_path: Path) -> None:
    class Counted(FakeNode):
        looked = 0

        def active_status(self, study: Any = None) -> Any:
            self.looked += 1
            return super().active_status(study)

    node = Counted()
    async with served(node, tmp_path) as port, contextlib.AsyncExitStack() as stack:
        for _ in range(8):
            await _next_event(await stack.enter_async_context(_subscribe(port)))
        before, start = node.looked, asyncio.get_running_loop().time()
        await asyncio.sleep(0.5)
        polls = (asyncio.get_running_loop().time() - start) / console.POLL_INTERVAL_S
        assert node.looked - before <= polls + 1


@pytest.mark.slow
async def test_clients_beyond_limit_get_503(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "MAX_CLIENTS", 2)
    async with served(FakeNode(), tmp_path) as port:
        async with _subscribe(port) as first, _subscribe(port) as second:
            await _next_event(first)
            await _next_event(second)
            async with _subscribe(port) as third:
                assert third.status == 503
                assert "close one of them" in await third.text()
        async with asyncio.timeout(5.0):  # both have disconnected, which frees their slots
            while True:
                async with _subscribe(port) as response:
                    if response.status == 200:
                        break


async def test_client_that_does_not_read_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "KEEPALIVE_INTERVAL_S", 0.0)
    monkeypatch.setattr(console, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(console, "WRITE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(console, "MAX_CLIENTS", 1)
    node = FakeNode()
    node.state = msgspec.structs.replace(STATUS, faults=["x" * 1_000_000])
    async with served(node, tmp_path) as port:
        _, slow = await asyncio.open_connection("127.0.0.1", port, limit=1)
        slow.write(b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await asyncio.sleep(0.1)
        async with _subscribe(port) as response:
            assert response.status == 503
        async with asyncio.timeout(10.0):
            while True:
                async with _subscribe(port) as response:
                    if response.status == 200:
                        break
        slow.close()


def test_no_string_in_a_script_spans_lines() -> None:
    """Minification would change such a string."""
    for script in console.PAGE_DIR.glob("*.js"):
        for line in script.read_text().splitlines():
            assert line.count("`") % 2 == 0, script
            assert not line.endswith("\\"), script


async def test_content_security_policy_forbids_external_resources(tmp_path: Path) -> None:
    async with served(FakeNode(), tmp_path) as port, aiohttp.ClientSession() as session:
        for route in console.page_routes():
            async with session.get(f"http://127.0.0.1:{port}{route.path}") as response:
                assert response.status == 200
                policy = response.headers["Content-Security-Policy"]
                assert policy.startswith("default-src 'none'; script-src 'self';")
                assert "unsafe" not in policy
                assert "http" not in (await response.text()).replace("http://www.w3.org/2000/svg", "")


async def test_finished_studies_are_sent_once_also_to_a_client_that_reconnects(tmp_path: Path) -> None:
    node = FakeNode()
    node.state = msgspec.structs.replace(STATUS, studies=[study("old", "finished"), study("new")])
    async with served(node, tmp_path) as port:
        async with _subscribe(port, "?lineage=false&finished=") as response:
            events = dict([await _next_event(response) for _ in range(3)])
        assert events["finished"]["names"] == ["old", "new"]
        assert [entry["view"]["name"] for entry in events["finished"]["changed"]] == ["old"]
        assert [view["name"] for view in events["status"]["studies"]] == ["new"]

        async with _subscribe(port, f"?lineage=false&finished={events['finished']['revision']}") as response:
            assert [(await _next_event(response))[0] for _ in range(2)] == ["history", "status"]

        async with _subscribe(port, "?lineage=false&finished=another-1") as response:
            assert dict([await _next_event(response) for _ in range(3)])["finished"] == events["finished"]

        async with _subscribe(port, "?lineage=false") as response:
            events = dict([await _next_event(response) for _ in range(2)])
        assert [view["name"] for view in events["status"]["studies"]] == ["old", "new"]
