"""Writes the reports of a fake node with ``study result --out``, and opens them."""

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from click.testing import CliRunner
from playwright.async_api import Browser

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from tests.end_to_end.browser.conftest import ConsolePage
from tests.ports import free_ports
from tests.unit.node.api.fake import FakeNode, served

A4_CONTENT_WIDTH = 680
A4_CONTENT_HEIGHT = 1000


async def write_reports(node: FakeNode, names: Iterable[str], folder: Path) -> None:
    """Write each study's files into a directory with its name."""
    with tempfile.TemporaryDirectory() as temporary:
        [config] = create_cluster(Path(temporary) / "cluster", ClusterPlan(nodes=1, base_port=free_ports(3)))
        async with served(node, config.parent / "state"):
            for name in names:
                words = ["study", "result", name, "--out", str(folder / name), "--config", str(config)]
                result = await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)
                assert result.exit_code == 0, result.output


@contextlib.asynccontextmanager
async def open_report(browser: Browser, folder: Path, **context: object) -> AsyncIterator[ConsolePage]:
    """Open a report, and verify afterwards that it had no error and requested nothing."""
    address = (folder / "report.html").as_uri()
    async with await browser.new_context(offline=True, **context) as window:
        view = ConsolePage(FakeNode(), await window.new_page(), port=0)
        requests: list[str] = []
        view.page.on("request", lambda request: requests.append(request.url))
        await view.page.goto(address)
        assert view.errors == []
        await view.page.wait_for_selector("main[aria-busy=false]")
        yield view
        assert view.errors == []
        assert requests == [address]
