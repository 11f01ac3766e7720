"""A study's curves by site, and its chart of training and validation loss, in a real browser."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from msgspec.structs import replace
from playwright.async_api import Browser, expect

from appliance.protocol.model_metadata import Metrics
from appliance.protocol.settings import Rounds
from tests.end_to_end.browser import study_scenes
from tests.end_to_end.browser.conftest import ConsolePage, open_node
from tests.end_to_end.browser.study_scenes import SHARED, StudiesNode, history, script_metrics, with_sites
from tests.unit.node.api.entries import LOANS

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def scripts(browser: Browser) -> AsyncIterator[ConsolePage]:
    async with open_node(browser, study_scenes.scripts()) as view:
        yield view
        assert view.errors == []


async def _line_lengths(view: ConsolePage, selector: str) -> list[int]:
    return await view.page.locator(f"{selector} polyline").evaluate_all("all => all.map(line => line.points.length)")


async def test_few_sites_have_a_color_each_and_values_for_the_keyboard(scripts: ConsolePage) -> None:
    await scripts.open("/study/three")
    card = scripts.page.locator("#site-curves")
    assert await _line_lengths(scripts, "#site-curves .site") == [21, 21, 21]
    colors = await card.locator(".site polyline").evaluate_all("all => all.map(line => getComputedStyle(line).stroke)")
    assert len(set(colors)) == 3

    await card.get_by_role("radio", name="Accuracy").check()
    await card.get_by_role("slider").press("ArrowLeft")
    expected = [f"{100 * script_metrics(19, site).accuracy:.2f}" for site in (0, 1, 2, -1)]
    assert [text.split()[0] for text in await card.locator(".values b").all_inner_texts()] == expected
    assert expected[2] in await card.get_by_role("slider").get_attribute("aria-valuetext")
    await scripts.check_accessibility([(375, "dark")])


async def test_worst_of_many_sites_can_be_found_and_highlighted(scripts: ConsolePage) -> None:
    await scripts.open("/study/forty")
    card = scripts.page.locator("#site-curves")
    assert await _line_lengths(scripts, "#site-curves .site") == [6] * 40  # one line, also across missing versions
    await expect(card).to_contain_text("lacks")

    for _ in ("ascending", "descending"):
        await card.get_by_role("button", name="Loss").click()
    await card.locator("tbody input").first.check()
    await expect(card.locator(".chart-title li").first).to_have_text("university-hospital-2")
    highest = await card.locator(".site polyline").evaluate_all(
        "all => all.sort((a, b) => a.points[0].y - b.points[0].y)[0].closest('.site').classList.value"
    )
    assert highest == "site highlighted"
    await scripts.check_accessibility([(375, "dark"), (1280, "light")])


async def test_study_without_shared_metrics_has_no_curves_by_site(scripts: ConsolePage) -> None:
    await scripts.open("/study/pooled")
    await expect(scripts.page.locator("#curves")).to_be_visible()
    assert await scripts.page.locator("#site-curves").count() == 0


@pytest.mark.parametrize(("study", "chart"), [("three", "#curves .large"), ("pooled", "#curves .small")])
async def test_training_loss_shares_the_chart_of_the_loss(scripts: ConsolePage, study: str, chart: str) -> None:
    await scripts.open(f"/study/{study}")
    assert await _line_lengths(scripts, chart) == [21, 21]
    assert await scripts.page.locator("#curves .chart").count() == 2  # the other one has the accuracy
    assert min(await scripts.ticks(chart, "y")) <= script_metrics(20).own["train loss"]
    await expect(scripts.page.locator("#curves")).to_contain_text(f"{script_metrics(20).own['train loss']:.5g}")


async def test_curve_of_a_built_in_task_grows_and_has_a_gap_where_a_site_was_absent(browser: Browser) -> None:
    node = StudiesNode()
    study = replace(LOANS, privacy=SHARED, rounds=Rounds(watch="loss"))
    entries = with_sites(history(6, script_metrics), ["constructor", "east"], range(1, 8))
    entries[3] = replace(entries[3], sites={"east": entries[3].sites["east"]})
    node.put(study, entries[:6], state="training")
    async with open_node(browser, node, "/study/loans") as view:
        assert sorted(await _line_lengths(view, "#site-curves .site")) == [2, 2, 5]

        node.put(study, entries, state="training")
        await view.settle()
        assert sorted(await _line_lengths(view, "#site-curves .site")) == [2, 4, 7]
        assert view.errors == []


async def test_substitute_loss_has_no_curve(browser: Browser) -> None:
    node = StudiesNode()
    for name, offset in (("substitute", 0), ("reported", 1)):
        study = replace(LOANS, name=name, rounds=Rounds(watch="dice", better="higher"))
        entries = history(
            3, lambda number, offset=offset: Metrics(0, offset - number / 7, 90, own={"dice": number / 7})
        )
        node.put(study, entries)
    async with open_node(browser, node) as view:
        for name, expected in (("substitute", ["dice"]), ("reported", ["dice", "Loss"])):
            await view.open(f"/study/{name}")
            assert await view.page.locator("#curves .chart-title b").all_inner_texts() == expected
