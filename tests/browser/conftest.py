"""A shared browser, and fake nodes served by the real operator API."""

import contextlib
import os
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright

from appliance.operator.views import Status
from tests.browser import scenes
from tests.unit.operator.fake import FakeNode, served

CHROMIUM = Path("/usr/bin/chromium")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser() -> AsyncIterator[Browser]:
    """Debian's Chromium."""
    if not os.access(CHROMIUM, os.X_OK):
        pytest.skip(f"there is no browser: {CHROMIUM} is missing (Debian's package chromium)")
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
        page.set_default_timeout(5000)
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", lambda line: self.errors.append(line.text) if line.type == "error" else None)

    async def open(self) -> None:
        """Open the page, and wait until it shows the node."""
        await self.page.goto(f"http://127.0.0.1:{self.port}/")
        await self.page.wait_for_selector("#figures:not([hidden])")

    async def show(self, status: Status) -> None:
        """Set the node's status, and wait until the page shows it."""
        self.node.state = status
        await self.page.wait_for_function("at => store.status.at === at", arg=status.at)

    async def text(self) -> str:
        """Return the page's visible text, with whitespace collapsed."""
        return " ".join((await self.page.inner_text("body")).split())


@contextlib.asynccontextmanager
async def open_console(
    browser: Browser, status: Status, models: int = scenes.MODELS, **context: Any
) -> AsyncIterator[ConsolePage]:
    """Serve a node with this state, and open its page."""
    node = FakeNode()
    metrics = scenes.regression_metrics if status.watch == scenes.ERROR_METRIC else scenes.classification_metrics
    node.state, node.entries = status, scenes.lineage(models if status.model else 0, metrics)
    node.events = scenes.events()
    with tempfile.TemporaryDirectory() as folder:
        async with served(node, Path(folder)) as port, await browser.new_context(**context) as window:
            view = ConsolePage(node, await window.new_page(), port)
            await view.open()
            yield view


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def console(browser: Browser) -> AsyncIterator[ConsolePage]:
    """A page shared by all tests that only read it."""
    async with open_console(browser, scenes.healthy()) as view:
        yield view
        assert view.errors == []
