"""The console's pages with analyses, in a real browser."""

import math

import pytest
import pytest_asyncio

from tests.end_to_end.browser import study_scenes
from tests.end_to_end.browser.conftest import open_node
from tests.unit.analysis.statistics.sites import DECLARED, analyze, model, patients
from tests.unit.node.api.results import TYPICAL, add_analysis

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def view(browser):
    async with open_node(browser, study_scenes.analyses()) as view:
        yield view
        assert view.errors == []


async def _sections(view):
    return await view.page.locator("main section").evaluate_all("sections => sections.map(({ id }) => id)")


async def test_page_shows_progress_and_then_the_result_without_training_sections(browser):
    node = study_scenes.StudiesNode()
    add_analysis(node)
    node.publish()
    async with open_node(browser, node, "/study/breast") as view:
        assert "running Analysis statistics on patients" in await view.text()
        assert "3 sums so far Running: sum 4. Sites: node0, node1 and node2." in await view.text()
        assert await _sections(view) == ["summary", "approvals", "settings", "digests"]
        add_analysis(node, tables=TYPICAL)
        node.publish()
        await view.settle()
        tables = ["table-summary", "table-survival", "table-cox"]
        assert await _sections(view) == ["summary", *tables, "approvals", "settings", "digests"]
        assert "grade 1.513 1.319 to 1.735 <0.001" in await view.text()
        assert view.errors == []


async def test_charts_place_survival_and_ratios_on_their_axes(view):
    await view.open("/study/breast")
    last = (await view.page.locator("#table-survival polyline").last.get_attribute("points")).split()[-1]
    assert last == f"1000.0,{1000 * (1 - math.exp(-0.0003 * 3600)):.1f}"
    assert await view.page.locator("#table-survival polygon").count() == 2

    async def centre(locator):
        box = await locator.bounding_box()
        return box["x"] + box["width"] / 2

    ticks = view.page.locator("#table-cox .axes .x")
    one, other = [await centre(ticks.get_by_text(text, exact=True)) for text in ("1", "1.6")]
    grade = await centre(view.page.locator("#table-cox circle").nth(1))
    assert (grade - one) / (other - one) == pytest.approx(0.414 / math.log(1.6), abs=0.02)


@pytest.mark.release
async def test_estimates_by_site_show_withheld_sites_the_overall_estimate_and_overdispersion(browser):
    frame = patients().eval("visits = 5 * visits")
    analysis = model("poisson", ["x", "z", "y", "time"], site_estimates=True)
    node = study_scenes.StudiesNode()
    add_analysis(node, tables=analyze(frame, analysis, **DECLARED).tables)
    node.publish()

    async with open_node(browser, node, "/study/breast") as view:
        rows = view.page.locator("#table-poisson-sites .terms li")
        assert await rows.count() == 7
        assert await rows.locator(".point").count() == 4
        assert (await rows.last.inner_text()).split() == ["overall", "(n", "=", "600)"]
        assert "robust = true" in await view.page.locator("#table-poisson").inner_text()
        assert view.errors == []


@pytest.mark.release
async def test_extreme_tables_are_text_and_fit_the_page(view):
    await view.open("/study/extreme")
    assert await view.page.locator("main img").count() == 0
    assert "Failed: [/b]<img" in await view.text()
    assert "NaN" not in await view.page.inner_html("main")
    await view.check_accessibility([(375, "dark"), (1280, "light")])


@pytest.mark.release
async def test_analysis_that_failed_as_a_whole_shows_only_the_cause(view):
    await view.open("/study/failed")
    assert "fewer than 10 rows" in await view.text()
    assert await _sections(view) == ["summary", "approvals", "settings", "digests"]


@pytest.mark.release
async def test_front_page_shows_the_latest_analysis_and_comparison_offers_only_trainings(view):
    await view.open()
    assert await view.page.locator("#learning h1").inner_text() == "breast"
    assert await view.page.locator("#learning polyline").count() == 2
    await view.check_accessibility([(375, "light")])
    await view.open("/compare")
    assert await view.page.locator("#chosen label").all_inner_texts() == ["loans-2", "loans"]
    assert await view.page.locator("#chosen input:checked").count() == 2
    await view.open("/compare?study=breast&study=loans")
    assert "no models to compare: breast" in await view.text()
