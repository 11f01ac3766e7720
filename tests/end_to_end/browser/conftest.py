"""A shared browser, and fake nodes served by the real operator API."""

import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import Browser, Page, async_playwright

from appliance.common.ids import StudyName
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import Status
from tests.end_to_end.browser import scenes
from tests.unit.node.api.fake import FakeNode, served

# The headless shell has the same engine, but builds no browser window for each page.
CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser() -> AsyncIterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("needs chromium on the PATH")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        yield browser
        await browser.close()


class ConsolePage:
    """A fake node and the browser page that displays it."""

    def __init__(self, node: FakeNode, page: Page, port: int) -> None:
        self.node = node
        self.page = page
        self.port = port
        self.errors: list[str] = []
        """Script errors, and resources that the browser refused to load."""
        page.set_default_timeout(30_000)
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", lambda line: self.errors.append(line.text) if line.type == "error" else None)

    async def open(self, address: str = "") -> None:
        """Load the page with this fragment, and wait until it has its data."""
        await self.page.goto("about:blank")
        await self.page.goto(f"http://127.0.0.1:{self.port}/{f'#{address}' if address else ''}")
        await self.settle()

    async def settle(self) -> None:
        """Wait until the page shows the node's current status, with the curves and details that belong to it."""
        await self.page.wait_for_function(
            """at => {
              const main = document.querySelector("main");
              return Number(main.dataset.at) === at && main.ariaBusy === "false";
            }""",
            arg=self.node.state.at,
        )

    async def show(self, status: Status) -> None:
        """Set the node's status, and wait until the page shows it."""
        self.node.state = status
        await self.settle()

    async def text(self) -> str:
        """Return the page's visible text, with whitespace collapsed."""
        return " ".join((await self.page.inner_text("body")).split())

    async def ticks(self, chart: str, axis: str) -> list[float]:
        """Return the numbers at the ticks of a chart's axis, ``x`` or ``y``."""
        labels = await self.page.locator(f"{chart} .axes .{axis}").all_text_contents()
        return [float(label.split()[0].replace(",", "")) for label in labels]

    async def check_accessibility(self, displays: Iterable[tuple[int, Any]]) -> None:
        """Assert that the page passes axe and fits the window, for each width and colour scheme."""
        for width, scheme in displays:
            await self.page.emulate_media(color_scheme=scheme)
            await self.page.set_viewport_size({"width": width, "height": 900})
            results = await Axe().run(self.page)
            assert results.violations_count == 0, results.generate_report()
            wide = "document.documentElement.scrollWidth > document.documentElement.clientWidth"
            assert not await self.page.evaluate(wide), f"the page is wider than {width} pixels"


def node_with(status: Status, models: int = scenes.MODELS) -> FakeNode:
    """Return a node with this state, whose studies all have the same lineage."""
    node = _SharedLineageNode()
    metrics = scenes.regression_metrics if status.watch == scenes.ERROR_METRIC else scenes.classification_metrics
    node.state, node.entries = status, scenes.lineage(models, metrics)
    node.events = scenes.events()
    return node


class _SharedLineageNode(FakeNode):
    def lineage(self, newest: int = 0, study: StudyName | None = None, version=None) -> list[LineageEntry]:
        has_model = any(each.model and study in (None, each.name) for each in self.state.studies)
        return self.entries[-newest:] if has_model else []


@contextlib.asynccontextmanager
async def open_node(browser: Browser, node: FakeNode, address: str = "", **context: Any) -> AsyncIterator[ConsolePage]:
    """Serve a node, and open one of its pages."""
    with tempfile.TemporaryDirectory() as folder:
        async with served(node, Path(folder)) as port, await browser.new_context(**context) as window:
            view = ConsolePage(node, await window.new_page(), port)
            await view.open(address)
            yield view


def open_console(
    browser: Browser, status: Status, models: int = scenes.MODELS, **context: Any
) -> contextlib.AbstractAsyncContextManager[ConsolePage]:
    """Serve a node with this state, and open its front page."""
    return open_node(browser, node_with(status, models), **context)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def console(browser: Browser) -> AsyncIterator[ConsolePage]:
    """A page shared by a module's tests that only read it.

    It must close before other tests run: their loops don't serve its node, so its requests would time out.
    """
    async with open_console(browser, scenes.healthy()) as view:
        yield view
        assert view.errors == []
