"""The report that ``study result --out`` writes, opened from a file while no node runs."""

import json
import re
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser

from tests.end_to_end.browser import study_scenes
from tests.end_to_end.browser.conftest import open_node
from tests.end_to_end.browser.report_helpers import A4_CONTENT_HEIGHT, A4_CONTENT_WIDTH, open_report, write_reports
from tests.end_to_end.browser.study_scenes import MARKUP, SCRIPT_END

pytestmark = pytest.mark.asyncio(loop_scope="session")

STUDIES = {
    "validated": ["mortality", "rare", "hostile"],
    "typical": ["loans", "costs", "audit", "private"],
    "analyses": ["breast"],
    "scripts": ["pooled"],
    "special": ["noisy", "amended"],
}
PHONE = {"width": 375, "height": 800}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def reports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("reports")
    for scene, names in STUDIES.items():
        await write_reports(study_scenes.NODES[scene](), names, folder)

    node = study_scenes.validated()
    study_scenes.withhold_total(node, "mortality")
    await write_reports(node, ["mortality"], folder / "withheld")
    return folder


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
    async with open_report(browser, reports / "withheld" / "mortality") as view:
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


async def test_phone_shows_tables_of_words_without_scrolling(browser, reports):
    async with open_report(browser, reports / "mortality", viewport=PHONE) as view:
        hidden_widths = await view.page.locator("#participation .scroll, #predictors .scroll").evaluate_all(
            "areas => areas.map(area => area.scrollWidth - area.clientWidth)"
        )

    assert hidden_widths == [0, 0]


async def test_phone_shows_a_long_label_on_one_line(browser, reports):
    async with open_report(browser, reports / "amended", viewport=PHONE) as view:
        lines = await view.page.get_by_text("Hyperparameters", exact=True).evaluate(
            """label => {
              const range = new Range();
              range.selectNodeContents(label);
              return range.getClientRects().length;
            }"""
        )

    assert lines == 1


async def test_phone_gives_a_forest_plot_half_of_its_width(browser, reports):
    async with open_report(browser, reports / "mortality", viewport=PHONE) as view:
        box = await view.page.locator("#forest .plot").first.bounding_box()

    assert box["width"] >= PHONE["width"] / 2


async def test_values_of_a_single_group_are_near_their_labels(browser, reports):
    async with open_report(browser, reports / "costs") as view:
        card = await view.page.locator("#performance").bounding_box()
        table = await view.page.locator("#performance table").bounding_box()

    assert table["width"] < card["width"] / 2


async def test_scrollbars_are_dark_in_dark_mode(browser, reports):
    async with open_report(browser, reports / "mortality", color_scheme="dark") as view:
        area = view.page.locator("#performance .scroll")
        colors = await area.evaluate("area => getComputedStyle(area).scrollbarColor")

    channels = [int(channel) for channel in re.findall(r"\d+", colors)]
    assert channels, "Firefox chooses white"
    assert max(channels) < 128
