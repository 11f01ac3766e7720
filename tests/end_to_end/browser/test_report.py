"""The report that ``study result --out`` writes, opened from a file while no node runs."""

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from click.testing import CliRunner
from playwright.async_api import Browser

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from tests.end_to_end.browser import study_scenes
from tests.end_to_end.browser.conftest import ConsolePage, open_node
from tests.end_to_end.browser.study_scenes import MARKUP, SCRIPT_END
from tests.ports import free_ports
from tests.unit.node.api.fake import FakeNode, served

pytestmark = pytest.mark.asyncio(loop_scope="session")

STUDIES = {
    "validated": ["mortality", "rare", "hostile"],
    "typical": ["loans", "costs", "audit", "private"],
    "analyses": ["breast"],
    "scripts": ["pooled"],
}
A4_CONTENT_WIDTH = 680
A4_CONTENT_HEIGHT = 1000


async def write_reports(folder: Path) -> None:
    """Write each study's files into a directory with its name."""
    [config] = create_cluster(folder / "cluster", ClusterPlan(nodes=1, base_port=free_ports(3)))

    async def write(name, directory):
        words = ["study", "result", name, "--out", str(directory), "--config", str(config)]
        result = await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)
        assert result.exit_code == 0, result.output

    for scene, names in STUDIES.items():
        async with served(study_scenes.NODES[scene](), config.parent / "state"):
            for name in names:
                await write(name, folder / name)

    node = study_scenes.validated()
    study_scenes.withhold_total(node, "mortality")
    async with served(node, config.parent / "state"):
        await write("mortality", folder / "withheld")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def reports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("reports")
    await write_reports(folder)
    return folder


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


@pytest.mark.parametrize("name", [name for names in STUDIES.values() for name in names])
async def test_report_opens_without_a_node_and_has_no_live_parts(browser: Browser, reports: Path, name: str) -> None:
    async with open_report(browser, reports / name) as view:
        assert await view.page.inner_text("h1") == name
        assert not re.search("NaN|Infinity|undefined|null", await view.page.inner_html("main"))
        assert not re.search("this site|Loading|p2pfl-node (study|member)| ago", await view.text())
        assert await view.page.locator("a, nav, time, .command, details:not([open])").count() == 0
        assert await view.page.locator("#warning").count() == (name == "loans"), "only loans has not finished"


@pytest.mark.release
async def test_report_has_the_same_sections_as_the_console(browser: Browser, reports: Path) -> None:
    cards = ["#result", "#cohort", "#split", "#predictors", "#model", "#privacy", "#participation", "#performance"]
    cards += ["#calibration .groups", "#calibration .sites", "#forest", "#roc", "#by-class", "#digests"]
    async with (
        open_node(browser, study_scenes.validated(), "/study/mortality") as console,
        open_report(browser, reports / "mortality") as report,
    ):
        for card in cards:
            assert await report.page.text_content(card) == await console.page.text_content(card)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "cards", "facts"),
    [
        ("mortality", "#abstract, #summary", ["died is yes", "network", "creatinine", "18", "uni", "east changed"]),
        ("rare", "#abstract, #summary", ["laboratory_value_0", "170 more", "AUROC"]),
        ("breast", "#heading + .result", ["ratio", "events", "95 %"]),
    ],
)
async def test_first_printed_page_has_the_result(browser, reports, name, cards, facts):
    page_size = {"width": A4_CONTENT_WIDTH, "height": A4_CONTENT_HEIGHT}
    async with open_report(browser, reports / name, viewport=page_size) as view:
        await view.page.emulate_media(media="print")
        text = " ".join(await view.page.locator(cards).all_inner_texts())
        box = await view.page.locator(cards).last.bounding_box()

    assert [fact for fact in facts if fact not in text] == []
    assert box["y"] + box["height"] <= A4_CONTENT_HEIGHT


@pytest.mark.release
async def test_standing_caveats_are_in_the_methods(browser, reports):
    async with open_report(browser, reports / "mortality") as view:
        assert "independent" in await view.page.inner_text("#statistics")
        assert "independent" not in await view.page.inner_text("#summary")


@pytest.mark.release
async def test_report_is_the_same_at_another_time_and_place(browser: Browser, reports: Path) -> None:
    async with open_report(browser, reports / "loans") as view:
        text = await view.text()
    async with open_report(browser, reports / "loans", timezone_id="Asia/Tokyo", locale="de-DE") as view:
        await view.page.clock.set_fixed_time("2050-01-01")
        await view.page.evaluate("document.querySelector('#curve').dispatchEvent(new Event('blur'))")
        assert await view.text() == text


async def test_report_embeds_nothing_of_this_site_or_of_other_studies(reports: Path) -> None:
    content = (reports / "mortality" / "report.html").read_text()
    snapshot = re.search('id="snapshot">(.*?)</script>', content)[1]
    assert "The data of east changed" in json.dumps(json.loads(snapshot)["summary"]["notes"])
    for secret in ("/srv/", "/home/", "98765", "10.0.0.", "node0", "hostile", "leader", "committed_at", 'norm"'):
        assert secret not in snapshot


async def test_report_with_a_withheld_total_has_no_pooled_cards(browser, reports):
    async with open_report(browser, reports / "withheld") as view:
        assert await view.page.locator("#performance").count() == 1
        assert await view.page.locator("#roc, #by-class, #curves").count() == 0
        assert not re.search("NaN|Infinity|undefined|null", await view.page.inner_html("main"))


async def test_hostile_text_stays_text(browser: Browser, reports: Path) -> None:
    async with open_report(browser, reports / "hostile") as view:
        assert await view.page.inner_text(".description") == SCRIPT_END
        assert MARKUP in await view.page.inner_text("#by-class")
        assert f"{SCRIPT_END}, a\u2028b" in await view.page.text_content("#predictors")
        assert await view.page.locator("img").count() == 0
        assert await view.page.locator("script").count() == 2
        assert await view.page.title() == "Report of hostile"
        await view.check_accessibility([(375, "dark")])


@pytest.mark.release
async def test_report_has_no_accessibility_violation(browser: Browser, reports: Path) -> None:
    async with open_report(browser, reports / "mortality") as view:
        await view.check_accessibility([(375, "dark"), (1280, "light")])


@pytest.mark.release
@pytest.mark.parametrize("name", ["rare", "hostile", "breast"])
async def test_printed_report_is_light_and_clips_nothing(browser: Browser, reports: Path, name: str) -> None:
    async with open_report(browser, reports / name, viewport={"width": A4_CONTENT_WIDTH, "height": 1000}) as view:
        await view.page.emulate_media(media="print", color_scheme="dark")
        clipped = await view.page.locator("html, .scroll").evaluate_all(
            """areas => areas
              .filter(area => area.scrollWidth > area.clientWidth + 1 || area.scrollHeight > area.offsetHeight + 1)
              .map(area => area.ariaLabel)"""
        )
        assert clipped == []
        assert await view.page.evaluate("getComputedStyle(document.body).color") == "rgb(23, 28, 36)"


async def test_printed_report_has_every_label_of_its_axes_on_the_page(browser, reports):
    page_size = {"width": A4_CONTENT_WIDTH, "height": A4_CONTENT_HEIGHT}
    async with open_report(browser, reports / "mortality", viewport=page_size) as view:
        await view.page.emulate_media(media="print")
        edges = await view.page.locator("svg text").evaluate_all(
            "labels => labels.map(label => label.getBoundingClientRect().right)"
        )

    assert max(edges) <= A4_CONTENT_WIDTH


async def test_report_of_a_script_says_that_its_curves_are_averaged(browser, reports):
    async with open_report(browser, reports / "pooled") as view:
        assert "averaged" in await view.page.inner_text("#curves .title")
