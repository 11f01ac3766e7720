"""The console's pages of a study and of a comparison, in a real browser."""

import asyncio
import re
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from msgspec.structs import replace
from playwright.async_api import Browser, expect

from appliance.protocol.settings import Rounds, TaskSettings
from appliance.sdk.views.amendments import AmendmentView
from appliance.sdk.views.problems import ProblemView
from tests.end_to_end.browser import scenes, study_scenes
from tests.end_to_end.browser.conftest import ConsolePage, open_console, open_node
from tests.end_to_end.browser.study_scenes import LONG_NAME, MARKUP, StudiesNode, binary, history
from tests.unit.node.api.entries import LOANS
from tests.unit.trainer.trees import private_sites

pytestmark = pytest.mark.asyncio(loop_scope="session")

NARROW_AND_WIDE = ((375, "dark"), (1280, "light"))
TRAINING = {"state": "training", "text": "is training"}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def typical(browser: Browser) -> AsyncIterator[ConsolePage]:
    async with open_node(browser, study_scenes.typical()) as view:
        yield view
        assert view.errors == []


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def extreme(browser: Browser) -> AsyncIterator[ConsolePage]:
    async with open_node(browser, study_scenes.extreme()) as view:
        yield view
        assert view.errors == []


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def validated(browser: Browser) -> AsyncIterator[ConsolePage]:
    async with open_node(browser, study_scenes.validated()) as view:
        yield view
        assert view.errors == []


async def _rows(view: ConsolePage, label: str) -> list[list[str]]:
    rows = view.page.get_by_role("group", name=label).locator("tbody tr")
    return await rows.evaluate_all("rows => rows.map(row => [...row.cells].map(cell => cell.textContent))")


async def test_script_has_no_empty_panels_and_no_default_hyperparameters(browser: Browser) -> None:
    node = study_scenes.typical()
    script = replace(LOANS, name="script", task=TaskSettings("script"), privacy=study_scenes.SHARED)
    node.put(script, history(3, binary), site_results=study_scenes.site_results(["node0"]), site_results_version=4)
    async with open_node(browser, node) as view:
        await view.open("/study/script")
        await expect(view.page.locator("#model")).to_be_visible()
        assert await view.page.locator("#forest, #cohort, #split, #statistics").count() == 0

        await view.open("/compare?study=script&study=loans")
        rows = await _rows(view, "Values in each study")
        [rates] = [values for key, *values in rows if key == "training.learning_rate"]
        assert sorted(rates) == ["0.001", "not used"]
        assert view.errors == []


async def test_amended_study_marks_its_revisions_and_shows_the_pending_amendment(browser: Browser) -> None:
    node = study_scenes.typical()
    entries = [replace(entry, revision=2 if entry.version > 3 else 1) for entry in history(6, binary)]
    pending = AmendmentView(
        revision=3,
        digest=LOANS.digest,
        by="node0",
        at=0.0,
        approved_by=["node0"],
        refused_by=["node1"],
        undecided=["node2"],
        lacks=0,
        notes={"node1": MARKUP},
        text="revision 3 waits",
    )
    node.put(replace(LOANS, name="amended"), entries, revision=2, amendment=pending)
    async with open_node(browser, node, "/study/amended") as view:
        assert await view.page.locator("#curve line.amendment").count() == 1
        rows = await _rows(view, "Decision of each site on the amendment")
        assert [decision for _, decision, _ in rows] == ["not decided", "refused", "approved"]
        assert MARKUP in await view.page.inner_text("#amendment")
        assert view.errors == []


async def test_study_page_shows_progress_results_and_settings(typical: ConsolePage) -> None:
    await typical.open("/study/loans")
    text = await typical.text()
    for part in ("Round 21 of 30 about 5 min left", "Best model: version 22, round 20", 'watch = "auroc"'):
        assert part in text
    assert await _rows(typical, "Metrics of each class") == [
        ["no", "800", "93.8 %", "95.0 %", "0.944", "0.930"],
        ["yes", "200", "78.9 %", "75.0 %", "0.769", "0.930"],
    ]
    assert await _rows(typical, "Confusion matrix") == [["no", "760", "40"], ["yes", "50", "150"]]
    assert [row[1] for row in await _rows(typical, "Metrics of each site")] == ["0.947", "0.938", "0.945"]
    assert "Training 20.2 s 72 % Transfer and aggregation 5 s 18 % Waiting 3 s 11 %" in text


async def test_headline_keeps_external_sites_apart_and_pooled_cards_name_them(validated: ConsolePage) -> None:
    await validated.open("/study/mortality")
    internal, external, pooled = (group.estimates["auroc"] for group in validated.node.summaries["mortality"].groups)
    headlines = await validated.page.locator("#result .group").all_inner_texts()
    assert [internal.interval_text in text for text in headlines] == [True, False]
    assert [external.interval_text in text for text in headlines] == [False, True]
    assert pooled.interval_text not in await validated.page.inner_text("#summary")
    assert pooled.interval_text in await validated.page.inner_text("#performance")
    for card in ("#roc", "#by-class", "#curves"):
        await expect(validated.page.locator(f"{card} > .title")).to_contain_text("external")


@pytest.mark.release
async def test_group_that_withholds_the_main_metrics_shows_its_others(browser: Browser) -> None:
    node = study_scenes.validated()
    groups = node.summaries["mortality"].groups
    accuracy = groups[1].estimates["accuracy"]
    groups[1] = replace(groups[1], events=None, estimates={"accuracy": accuracy}, calibration=[])
    async with open_node(browser, node, "/study/mortality") as view:
        await expect(view.page.locator("#result .role-external")).to_contain_text(accuracy.interval_text)


@pytest.mark.parametrize(("address", "part"), [("", "#studies"), ("/compare?study=mortality&study=rare", "#group-0")])
async def test_other_pages_show_the_internal_value(validated: ConsolePage, address: str, part: str) -> None:
    await validated.open(address)
    internal = validated.node.summaries["mortality"].groups[0]
    await expect(validated.page.locator(part)).to_contain_text("internal sites")
    await expect(validated.page.locator(part)).to_contain_text(internal.estimates["auroc"].text)


@pytest.mark.release
async def test_calibration_plot_places_the_summary_points_on_equal_axes(validated: ConsolePage) -> None:
    await validated.open("/study/mortality")
    plot = "#calibration .groups > :nth-child(2)"
    ticks = await validated.ticks(plot, "x")
    assert ticks == await validated.ticks(plot, "y")

    point = validated.node.summaries["mortality"].groups[1].calibration[-1]
    circle = validated.page.locator(f"{plot} circle").last
    x, y = [float((await circle.get_attribute(name)).removesuffix("%")) for name in ("cx", "cy")]
    scale = 100 * 100 / ticks[-1]
    assert (x, 100 - y) == pytest.approx((scale * point.predicted, scale * point.observed), abs=0.01)


@pytest.mark.release
async def test_calibration_plot_spreads_the_points_of_rare_events(validated: ConsolePage) -> None:
    await validated.open("/study/rare")
    plot = "#calibration .groups > :first-child"
    assert max(await validated.ticks(plot, "x")) <= 10
    median = await validated.page.locator(f"{plot} circle").nth(5).get_attribute("cx")
    assert float(median.removesuffix("%")) > 20


@pytest.mark.release
async def test_forest_plots_follow_the_sites_of_each_role_with_their_group(validated: ConsolePage) -> None:
    await validated.open("/study/mortality")
    names = await validated.page.locator("#forest li > :first-child").all_inner_texts()
    assert names == 2 * ["east", "north", "south", "Internal sites", "uni", "External sites"]

    estimate = validated.node.summaries["mortality"].by_site[0].estimates["auroc"]
    await expect(validated.page.locator("#forest li").first).to_contain_text(estimate.interval_text)
    assert (await _rows(validated, "Metrics of each site"))[0][1] == f"{estimate.text} {estimate.interval_text}"
    await validated.check_accessibility(NARROW_AND_WIDE)


@pytest.mark.release
async def test_roc_curve_places_its_points_at_squared_false_positive_rates(typical: ConsolePage) -> None:
    await typical.open("/study/loans")
    points = (await typical.page.locator("#roc .series polyline").get_attribute("points")).split()
    assert f"250.0,{1000 - study_scenes.ROC[16]:.1f}" in points
    assert (points[0], points[-1]) == ("0.0,1000.0", "1000.0,0.0")


@pytest.mark.release
async def test_approvals_name_each_decision_and_link_to_the_review(typical: ConsolePage) -> None:
    await typical.open("/study/loans")
    decisions = await _rows(typical, "Decision of each site")
    assert decisions[:3] == [["node3", "not approved"], ["node4", "refused"], ["node0 this site", "approved"]]
    await typical.page.locator("#approvals a").click()
    await expect(typical.page.locator("#review-sites")).to_contain_text("node4: it has refused")


@pytest.mark.release
async def test_curves_count_the_study_rounds_and_reveal_a_rollback_and_its_cause(typical: ConsolePage) -> None:
    await typical.open("/study/loans")
    curve, reading = typical.page.locator("#curve"), typical.page.locator("#reading")
    assert await typical.ticks("#curve", "x") == [0, 5, 10, 15, 20]
    assert await curve.locator(".rollback").get_attribute("x1") == "60.00%"
    box = await curve.bounding_box()
    await curve.hover(position={"x": 0.59 * box["width"], "y": 50})
    await expect(reading).to_contain_text("Version 13 · AUROC: 0.5000 · round 12")
    loss = ".multiples > :first-child"
    await expect(typical.page.locator(f"{loss} .chart-title")).to_contain_text("1e15")
    assert max(await typical.ticks(loss, "y")) < 10, "one diverged value must not flatten the curve"
    await curve.press("ArrowRight")
    await expect(reading).to_contain_text("rollback to version 12 · the loss diverged")
    await typical.page.get_by_text("Table of all versions").click()
    assert (await _rows(typical, "Metrics by version"))[0][:3] == ["22 (best)", "20", f"{binary(20).auroc:.6f}"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "shown", "absent"),
    [
        ("costs", ["RMSE lower is better", "this site's 640 validation rows", "Predicted cost"], "#roc, #by-class"),
        ("loans-slow", ["30 of 30 rounds", 'site_metrics = "shared" under'], "#by-site table"),
        ("queued", ["Waiting for loans", "p2pfl-node study pause loans", "No model has been"], ".chart"),
        ("silent", ["reported no metrics", "Time per round"], "#curve, #result"),
        ("audit", ["Evaluation only", "Evaluated model", "Calibration error", "ROC curve"], "#curve, #timing"),
        ("private", ["with DP noise", "Epsilon spent 1.24 of 3", "as reported by", "no histograms"], "#roc"),
        ("%3Cb%3E%", ["There is no study %3Cb%3E%"], ".chart"),
    ],
)
async def test_study_page_shows_what_applies(typical: ConsolePage, name: str, shown: list[str], absent: str) -> None:
    await typical.open(f"/study/{name}")
    text = await typical.text()
    for part in shown:
        assert part in text
    assert await typical.page.locator(absent).count() == 0


@pytest.mark.release
async def test_study_page_explains_rounds_without_times(browser: Browser) -> None:
    node = StudiesNode()
    untimed = {"training_s": None, "transfer_s": None, "waiting_s": None}
    node.put(LOANS, [replace(each, **untimed) for each in history(3, scenes.classification_metrics)])
    node.publish()
    async with open_node(browser, node, "/study/loans") as view:
        await expect(view.page.locator("#timing")).to_contain_text("not broken down")
        assert await view.page.locator("#timing rect").count() == 3


@pytest.mark.parametrize(("epsilon", "is_marked"), [(None, False), (1.5, True)])
async def test_training_rows_are_marked_only_if_they_have_noise(browser, epsilon, is_marked):
    node = StudiesNode()
    entries = history(3, scenes.classification_metrics)
    results = study_scenes.site_results(scenes.NODES[:3])
    node.put(LOANS, entries, epsilon=epsilon, site_results=results, site_results_version=3)

    async with open_node(browser, node, "/study/loans") as view:
        heading = await view.page.get_by_role("button", name="Training rows").inner_text()
        assert ("noise" in heading) is is_marked


@pytest.mark.release
async def test_study_page_warns_of_an_outlying_site_and_sorts_by_a_column(browser: Browser) -> None:
    async with open_console(browser, scenes.SCENES["site-results"]()) as view:
        await view.open("/study/digits")
        await view.page.get_by_role("button", name="Accuracy").click()
        rows = await _rows(view, "Metrics of each site")
        assert rows[0][:2] == ["node3update scaled down, metrics stand apart", "4.0 %"]
        assert [row[1] for row in rows[1:]] == ["91.0 %", "93.0 %", "94.0 %", "95.0 %"]


@pytest.mark.release
@pytest.mark.parametrize("address", ["/study/loans", "/study/costs", "/compare?study=loans&study=private&study=costs"])
async def test_pages_have_no_accessibility_violation_or_overflow(typical: ConsolePage, address: str) -> None:
    await typical.open(address)
    await typical.check_accessibility(NARROW_AND_WIDE)


@pytest.mark.release
async def test_links_back_button_and_reload_keep_the_page_and_its_position(typical: ConsolePage) -> None:
    page = typical.page
    await typical.open()
    link = page.locator("#studies").get_by_role("link", name="costs")
    await link.evaluate("link => link.scrollIntoView()")
    position = await page.evaluate("scrollY")
    await link.click()
    await expect(page.locator("h1")).to_have_text("costs")
    assert (position > 0, await page.evaluate("scrollY")) == (True, 0)
    await page.reload()
    await expect(page.locator("h1")).to_have_text("costs")
    await page.go_back()
    await expect(page.locator("h1")).to_have_text("loans")
    await page.wait_for_function("position => scrollY === position", arg=position)


@pytest.mark.release
async def test_live_update_keeps_scroll_focus_and_selection_and_loads_only_new_versions(browser: Browser) -> None:
    node = StudiesNode()
    node.put(LOANS, history(300, binary), **TRAINING)
    async with open_node(browser, node, "/study/loans") as view:
        curve = view.page.locator("#curve")
        await view.page.get_by_text("Table of the latest").click()
        await view.page.mouse.move(0, 0)
        await curve.press("Home")
        await view.page.evaluate("getSelection().selectAllChildren(document.querySelector('pre')), scrollTo(0, 300)")
        state = "[scrollY, document.activeElement.id, String(getSelection()), document.querySelector('#values').open]"
        before = await view.page.evaluate(state)
        node.lineage_reads.clear()
        node.put(LOANS, history(302, binary), **TRAINING)
        await expect(curve).to_have_attribute("aria-valuemax", "303")
        assert await view.page.evaluate(state) == before
        await expect(curve).to_have_attribute("aria-valuenow", "0")
        assert max(node.lineage_reads) <= 100


@pytest.mark.release
async def test_page_follows_a_study_that_is_deleted_and_started_again(browser: Browser) -> None:
    node = StudiesNode()
    node.put(LOANS, history(5, binary))
    async with open_node(browser, node, "/study/loans") as view:
        # The page may see no status between the deletion and the new start.
        again = [replace(each, committed_at=each.committed_at + 999) for each in history(9, lambda _: binary(50))]
        node.put(replace(LOANS, description="Second attempt"), again, age_s=5.0)
        await view.settle()
        assert "Second attempt" in await view.text()
        assert len({row[2] for row in (await _rows_of_values(view))[:-1]}) == 1
        node.remove("loans")
        await expect(view.page.locator("h1")).to_have_text("There is no study loans")


async def _rows_of_values(view: ConsolePage) -> list[list[str]]:
    await view.page.locator("#values summary").click()
    return await _rows(view, "Metrics by version")


@pytest.mark.release
async def test_failed_request_is_shown_and_retried(typical: ConsolePage) -> None:
    await typical.page.route("**/v1/curves*", lambda route: route.fulfill(body="no JSON"))
    await typical.page.goto("about:blank")
    await typical.page.goto(f"http://127.0.0.1:{typical.port}/#/study/loans")
    await expect(typical.page.locator("#curves")).to_contain_text("Loading failed")
    await typical.page.unroute("**/v1/curves*")
    await expect(typical.page.locator("#curve")).to_be_visible()


@pytest.mark.release
async def test_hidden_tab_frees_its_connection_and_resumes_when_shown(typical: ConsolePage) -> None:
    page = typical.page
    await typical.open("/study/queued")
    async with page.expect_event("requestfailed", lambda request: "v1/events" in request.url):
        await page.evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true }), null")
        typical.node.publish(term=6)
    await expect(page.locator("#link")).to_have_text("live")
    await page.evaluate("delete document.hidden, document.dispatchEvent(new Event('visibilitychange'))")
    typical.node.publish()
    await typical.settle()


@pytest.mark.release
@pytest.mark.parametrize("name", ["constant", "zero", "diverged", "one-point", "tiny-steps"])
async def test_degenerate_curves_have_finite_positions_and_distinct_ticks(extreme: ConsolePage, name: str) -> None:
    await extreme.open(f"/study/{name}")
    assert not re.search("NaN|Infinity|undefined|null", await extreme.page.inner_html("main"))
    for chart in ("#curve", *(f".multiples > :nth-child({index})" for index in (1, 2, 3))):
        for axis in "xy":
            ticks = await extreme.ticks(chart, axis)
            assert 2 <= len(ticks) <= 11
            assert ticks == sorted(set(ticks))
    assert await extreme.page.locator("#curve .point").count() > 0


@pytest.mark.parametrize("address", ["", f"/study/{LONG_NAME}", f"/compare?study={LONG_NAME}&study=diverged"])
async def test_text_from_peers_is_never_markup_and_never_widens_the_page(extreme: ConsolePage, address: str) -> None:
    await extreme.open(address)
    assert MARKUP in await extreme.text()
    assert await extreme.page.locator("img").count() == 0
    await extreme.check_accessibility(NARROW_AND_WIDE[:1])


@pytest.mark.release
async def test_large_study_is_drawn_with_a_bounded_number_of_elements(browser: Browser) -> None:
    async with open_node(browser, StudiesNode()) as view:
        view.page.set_default_timeout(60_000)
        vars(view.node).update(vars(study_scenes.large()))
        await view.open("/study/digits")
        await expect(view.page.locator("#curve")).to_have_attribute("aria-valuemax", "9999")
        assert len(await _rows(view, "Metrics of each class")) == 100
        assert len(await _rows(view, "Metrics of each site")) == 40
        assert await view.page.locator("*").count() < 4000
        assert len((await view.page.locator("#curve polyline").get_attribute("points")).split()) < 2100


@pytest.mark.release
async def test_comparison_overlays_curves_and_lists_only_differing_settings(typical: ConsolePage) -> None:
    page = typical.page
    await typical.open("/compare?study=loans")
    await page.get_by_role("checkbox", name="loans-slow").check()
    await page.get_by_role("radio", name="AUROC").press("ArrowRight")
    await page.reload()
    await typical.settle()
    await expect(page.get_by_role("radio", name="Loss")).to_be_checked()
    assert await page.locator(".overlay polyline").count() == 2
    assert await _rows(typical, "Values in each study") == [
        ["privacy.site_metrics", '"shared"', "default"],
        ["training.learning_rate", "0.001", "0.0001"],
    ]
    best = await _rows(typical, "Best models")
    assert [row[:2] for row in best] == [["loans training", "0.4615 (best value)"], ["loans-slow", "0.6631"]]


async def test_comparison_ranks_with_intervals_and_can_be_sorted(browser: Browser) -> None:
    node = study_scenes.sweep()
    async with open_node(browser, node, "/compare?study=slow&study=next&study=base&study=fewer&study=fast") as view:
        ranked = await _rows(view, "Best models")
        differences = await _rows(view, "Values in each study")
        await view.page.get_by_role("button", name="AUROC").click()
        ascending = await _rows(view, "Best models")
        await view.check_accessibility([(375, "dark")])
        assert view.errors == []

    assert [row[0] for row in ranked] == ["fast", "base", "slow", "fewer", "next waiting"]
    assert [row[1] for row in ranked] == ["A", "A", "A", "B", "–"]
    assert ["best value" in row[2] for row in ranked] == [True, False, False, False, False]
    assert node.summary("fast").groups[0].estimates["auroc"].interval_text in ranked[0][2]
    assert (ascending[0][0], ascending[-1][0]) == ("slow", "next waiting")
    assert differences[0] == ["--lr", "0.001", "0.3", "0.01", "0.01", "0.1"]


@pytest.mark.release
async def test_comparison_separates_studies_that_predict_different_things(typical: ConsolePage) -> None:
    await typical.open("/compare?study=loans&study=costs&study=silent&study=gone&metric=loss")
    charts = typical.page.locator(".overlay")
    assert [await chart.locator("polyline").count() for chart in await charts.all()] == [1, 1]
    text = await typical.text()
    for part in ("not comparable", "No curve of Loss for silent", "There is no study gone"):
        assert part in text


@pytest.mark.release
async def test_comparison_warns_if_tasks_differ_on_one_dataset(browser: Browser) -> None:
    node = StudiesNode()
    for task in ("ann", "cnn"):
        node.put(replace(LOANS, name=task, task=TaskSettings(task), rounds=Rounds()), history(3, binary))
    async with open_node(browser, node, "/compare?metric=loss") as view:
        assert await view.page.locator(".overlay polyline").count() == 2
        assert "The tasks or their code differ" in await view.text()


@pytest.mark.parametrize(("change", "warns"), [({"hidden": [8]}, False), ({"class_weights": [1, 5]}, True)])
async def test_comparison_of_losses_warns_only_of_class_weights(browser, change, warns):
    node = StudiesNode()
    variant = replace(LOANS, name="variant", task=replace(LOANS.task, options={**LOANS.task.options, **change}))
    for study in (LOANS, variant):
        node.put(study, history(3, binary))
    async with open_node(browser, node, "/compare?metric=loss") as view:
        await expect(view.page.locator(".overlay polyline")).to_have_count(2)
        assert ("class weights" in await view.page.inner_text("#group-0")) == warns


@pytest.mark.release
async def test_private_trees_show_a_curve_for_each_column(browser: Browser, tmp_path) -> None:
    study = private_sites.make_study()
    trainer = private_sites.make_trainer(study, private_sites.make_rows(5000), tmp_path)
    models = await asyncio.to_thread(private_sites.train, trainer)
    entries = history(4, scenes.classification_metrics)
    node = StudiesNode()
    node.put(study, entries)
    node.stored = entries[-1].digest, models[-1]

    async with open_node(browser, node, "/study/s") as view:
        card = view.page.locator("#effects")
        await expect(card.locator("polyline")).to_have_count(2)
        assert set(await card.locator(".chart-title").all_inner_texts()) == {"x", "year", "kind"}
        await expect(card.locator(".terms li").first).to_contain_text("hash code 9")
        assert view.errors == []


@pytest.mark.parametrize(("kind", "study"), [("fault-training", "loans"), ("fault-task", None)])
async def test_study_page_shows_this_sites_fault_in_it(browser, kind, study):
    node = study_scenes.typical()
    problem = ProblemView(kind, "node0: IndexError in train.py.", "See the log.", node="node0", study=study)
    node.state = replace(node.state, problems=[problem])
    async with open_node(browser, node) as view:
        for name in ("loans", "costs"):
            await view.open(f"/study/{name}")
            assert ("IndexError" in await view.page.inner_text("main")) == (name == "loans")


async def test_printed_front_page_has_the_description_below_the_name(browser):
    async with open_node(browser, study_scenes.typical()) as view:
        await view.page.emulate_media(media="print")
        name = await view.page.locator("#learning h1").bounding_box()
        description = await view.page.locator("#learning .description").bounding_box()

    assert description["y"] >= name["y"] + name["height"]
