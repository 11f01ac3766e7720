"""The console's page with the sites' descriptions of their datasets."""

import pytest
from playwright.async_api import expect

from appliance.protocol.data_descriptions import DataDescription, DescribedColumn
from appliance.sdk.views.datasets import SiteDatasets
from tests.end_to_end.browser.conftest import node_with, open_node
from tests.end_to_end.browser.scenes import healthy

pytestmark = pytest.mark.asyncio(loop_scope="session")
MARKUP = "<img src=x>"


async def test_forty_sites_fit_and_markup_stays_text(browser):
    node = node_with(healthy())
    column = DescribedColumn(name=MARKUP, type="category", values=(MARKUP, "x" * 60))
    datasets = {"constructor": DataDescription(published="2026-01-31", rows=1200, columns=(column,))}
    node.descriptions = [SiteDatasets(site=f"site{index}", state="known", datasets=datasets) for index in range(38)]
    node.descriptions += [SiteDatasets(site="down", state="unreachable"), SiteDatasets(site="quiet", state="known")]

    async with open_node(browser, node, "/data") as view:
        await expect(view.page.locator("tbody td")).to_have_count(38)
        await expect(view.page.locator("tbody th")).to_have_text(MARKUP)
        await expect(view.page.locator("main img")).to_have_count(0)
        text = await view.text()
        assert "unreachable: down." in text
        assert "published: quiet." in text
        await view.check_accessibility([(1280, "light"), (360, "dark")])
        assert view.errors == []
