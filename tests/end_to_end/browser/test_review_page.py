"""A study's review in a real browser."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from msgspec.structs import replace
from playwright.async_api import Browser, expect

from appliance.common.ids import short_digest
from appliance.protocol.approval_terms import ApprovalTerms, Original
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.sdk.review.builder import build_review
from appliance.sdk.views.studies import SiteView
from tests.end_to_end.browser import study_scenes
from tests.end_to_end.browser.conftest import ConsolePage, open_node
from tests.end_to_end.browser.study_scenes import MARKUP, StudiesNode

pytestmark = pytest.mark.asyncio(loop_scope="session")

SITES = {"node0": SiteView.missing("approval"), "node1": SiteView("waiting"), "node2": SiteView.missing("refused")}
UNDECIDED = {"state": "waiting", "text": "is waiting for approvals", "sites": SITES}
DIGITS = Study("digits", privacy=Privacy("sum", site_metrics="shared", sites=tuple(SITES)))
INVISIBLE = "\u202e\u200b\u3164\ufe0f"


def reviewed_node() -> StudiesNode:
    node = study_scenes.analyses()
    terms = {"node1": ApprovalTerms(variants=7), "node2": ApprovalTerms(note="No consent")}
    node.put(DIGITS, [], {"terms": terms, "refused_by": ["node2"]}, **UNDECIDED)

    variant = replace(DIGITS, name="variant", training=Training(learning_rate=0.002))
    terms = {"node1": ApprovalTerms(variant_of=Original(study="digits", digest=DIGITS.digest))}
    node.put(variant, [], {"terms": terms}, variant_sites=["node1"], **UNDECIDED)
    node.put(replace(DIGITS, name="proposal"), [], {"proposed_by": "analyst"}, proposal="pending", **UNDECIDED)
    node.put(replace(DIGITS, name="evaluation", rounds=Rounds(last=0)), [], **UNDECIDED)

    script = TaskSettings("script", options={"script": "train.py"}, bundle=Bundle({"train.py": ""}).digest)
    node.put(replace(DIGITS, name="script", task=script), [], **UNDECIDED)

    text = MARKUP + INVISIBLE
    task = TaskSettings("tabular", options={"label": text, "numbers": ["x" * 200]})
    terms = {"node1": ApprovalTerms(note=text)}
    node.put(Study("hostile", description=text, task=task), [], {"terms": terms}, **UNDECIDED)
    return node


async def unfold(view: ConsolePage) -> None:
    for title in await view.page.locator("#review details:not([open]) summary").element_handles():
        await title.click()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def view(browser: Browser) -> AsyncIterator[ConsolePage]:
    async with open_node(browser, reviewed_node()) as opened:
        yield opened
        assert opened.errors == []


@pytest.mark.parametrize("name", ["digits", "evaluation", "breast", "script"])
async def test_page_shows_every_statement_of_the_review_in_order(view: ConsolePage, name: str) -> None:
    await view.open(f"/study/{name}?view=review")
    details = next(each for each in view.node.details if each.study.name == name)
    review = build_review(details, view.node.details, "node0")
    sections = review.sections

    assert [section.key for section in sections[:3]] == ["overview", "shared", "risks"]
    texts = [text for section in sections for topic in section.topics for text in topic.texts]
    summary = [text for topic in review.summary for text in topic.texts]
    assert await view.page.locator("#review li").all_text_contents() == summary + texts
    assert await view.page.locator("#review li:visible").all_text_contents() == summary
    await expect(view.page.locator("#review-readiness code")).to_have_text(f"p2pfl-node study show {name}")


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("digits", ["No consent", "7 variants"]),
        ("variant", ["Variant of digits", "training.learning_rate"]),
        ("proposal", ["Asked by analyst", "study approve proposal"]),
        ("script", ["study code script"]),
    ],
)
async def test_undecided_study_opens_with_its_review(view: ConsolePage, name: str, facts: list[str]) -> None:
    await view.open(f"/study/{name}")
    await unfold(view)
    text = await view.text()
    assert [fact for fact in facts if fact not in text] == []


@pytest.mark.release
async def test_review_is_requested_only_while_it_is_open(view: ConsolePage) -> None:
    await view.open()
    requests = []
    view.page.on("request", lambda request: requests.append((request.method, request.url)))
    await view.open()
    await view.open("/study/loans")
    assert not any("/review?" in url for _, url in requests)

    await view.page.get_by_role("link", name="Review", exact=True).click()
    await expect(view.page.locator("#review")).to_be_visible()
    assert {url.split("/")[-2] for _, url in requests if "/review?" in url} == {"loans"}
    assert {method for method, _ in requests} == {"GET"}


async def test_hostile_text_is_visible_text_and_fits_the_page(view: ConsolePage) -> None:
    await view.open("/study/hostile")
    await unfold(view)
    text = await view.text()
    assert MARKUP in text
    assert set(INVISIBLE).isdisjoint(text)
    assert await view.page.locator("img").count() == 0
    await view.check_accessibility([(375, "dark"), (1280, "light")])


async def test_printed_review_binds_its_command_to_the_study_that_has_the_name(browser: Browser) -> None:
    node = StudiesNode()
    node.put(replace(DIGITS, description="Deleted"), [], **UNDECIDED)
    async with open_node(browser, node, "/study/digits") as view:
        node.put(DIGITS, [], age_s=5.0, **UNDECIDED)
        await expect(view.page.locator("#review-digest")).to_have_text(DIGITS.digest)
        assert "Deleted" not in await view.text()

        await view.page.emulate_media(media="print")
        await expect(view.page.locator("#signature")).to_be_visible()
        assert "update" in await view.page.locator("#review-risks").inner_text()
        await expect(view.page.locator("#views")).to_be_hidden()
        assert await view.page.locator("#decision .command:visible").all_inner_texts() == [
            f"p2pfl-node study approve digits --digest {short_digest(DIGITS.digest)}",
            "p2pfl-node study refuse digits",
        ]


async def test_open_review_stays_and_shows_the_decision(browser: Browser) -> None:
    node = StudiesNode()
    node.put(DIGITS, [], **UNDECIDED)
    async with open_node(browser, node, "/study/digits") as view:
        sites = {**SITES, "node0": SiteView.missing("refused")}
        node.put(DIGITS, [], {"refused_by": ["node0", "node2"]}, state="training", text="is training", sites=sites)

        await expect(view.page.locator("#heading #own-decision")).to_contain_text("refused")
        await expect(view.page.locator("#review")).to_be_visible()


async def test_overview_requests_no_summary_of_a_proposal(browser: Browser) -> None:
    node = StudiesNode()
    node.put(DIGITS, [], proposal="pending", **UNDECIDED)
    async with open_node(browser, node) as view:
        requests = []
        view.page.on("request", lambda request: requests.append(request.url))
        await view.open()

        assert not any("/summary" in url for url in requests)
