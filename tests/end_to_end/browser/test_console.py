"""The console in a real browser, against fake nodes served by the real operator API."""

import itertools
import time
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import pytest
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import Browser, Route, expect

from appliance.node.api import console as console_module
from appliance.node.api.operator_server import operator_api
from appliance.protocol.settings import Operator
from appliance.sdk.views.members import MemberChangeView, MemberRequestView
from tests.end_to_end.browser.conftest import ConsolePage, open_console
from tests.end_to_end.browser.scenes import MODELS, SCENES, error_fault, healthy, lineage, missing, study
from tests.ports import free_ports
from tests.unit.node.api.fake import FakeNode

SLACK_S = 0.25
"""Allowance for the test's round trip to the browser on a loaded machine."""

pytestmark = pytest.mark.asyncio(loop_scope="session")

MAX_PAGE_BYTES = 120_000

EXPECTED_TEXTS = {
    "site-results": ["The metrics of node3 stand apart", "changed after round 12"],
    "left-out": ["1 problem needs attention.", "lacked node3", "trained in 0 of 63 rounds"],
    "stalled": ["commits no model", "It waits for node3"],
    "healthy": [
        "hospitals, reported by node0 Overview Compare Data Cluster is healthy. live",
        "live digits training Open study Round 64",
        "Cluster is healthy. node2 is the leader.",
        "0 nodes down 0 sites missing 0 other problems",
        "Latest model 1",  # 12 s ago, or a little more
        "Accuracy 95.9 %",
        "Version 62 is the best so far.",
        "Round 64 no round limit 4 of 5 have finished training, not yet node3.",
        "Training tolerates 2 more node failures.",
        "node3 is training missed 3 of 64",
        "Events 3 h 3 min ago node2 leads term 5, after node1 3 h 26 min ago node2 resumes the study digits",
        "Hosts Node Address Version Free disk Certificate node0 10.0.0.70:7000 0.1.0 90 GB 370 days node1",
    ],
    "leader-killed": [
        "Election in progress. No leader.",
        "node2 is down. For 12 min. Start node2.",
        "1 node down",
        "node2 is down",
    ],
    "no-election": [
        "Training has stopped. No leader.",
        "node0 reaches 4 of the 4 other nodes, but no leader is elected. For 4",
        "On each node: p2pfl-node status",
    ],
    "node-down": [
        "node3 is missing. node2 is the leader.",
        "node3 is down. For 12 min. Start node3.",
        "On node3: systemctl start p2pfl-node",
        "Training tolerates 1 more node failure. A second one stops the cluster.",
    ],
    "node-stopped": ["node4 is missing: stopped by its operator. For 12 min. Restart node4"],
    "task-failed": [
        "node4 is missing: its task failed. For 12 min. The error is only shown on node4",
        "On node4: journalctl -u p2pfl-trainer",
        "0 nodes down 1 site missing 0 other problems",
    ],
    "disk-full": ["node4 is missing: its disk is full. For 12 min. Free up space on node4"],
    "certificate": [
        "1 problem needs attention. node2 is the leader.",
        "The certificate of node0 expires in 12 days.",
        "p2pfl-node pki renew",
        "1 other problem",
    ],
    "minority": [
        "Training has stopped. No leader.",
        "For 9",  # 95 s, or a little more
        "No quorum: node0 reaches 1 of the 4 other nodes, and needs 2.",
        "Start one of node1, node2 and node4. If it is already running, fix the network between it and node0.",
        "On one of node1, node2 and node4: systemctl start p2pfl-node",
        "once 3 of 5 nodes are up.",
    ],
    "closed-sites": [
        "node0 and node4 reach each other only through node1.",
        "Open the mesh port of one more site, or they lose contact if node1 fails.",
    ],
    "not-approved": [
        "node4 is missing: it has not approved the study. For 12 min.",
        "Review the study on node4, and approve or refuse it there. On node4: p2pfl-node study show digits",
    ],
    "hours": [
        "Cluster is healthy. node2 is the leader.",
        "node4 is inactive: outside its training hours",
        "0 sites missing",
    ],
    "own-fault": ["node0: the data of this site has no column income. For 12 min. See the trainer's log"],
    "first-start": [
        "Cluster is healthy. node2 is the leader.",
        "Latest model none yet",
        "The initial model is being prepared.",
    ],
    "no-study": [
        "No studies yet. node2 is the leader.",
        "There is nothing to train. Run p2pfl-node study start FILE",
        "0 other problems",
        "node3 is up",
    ],
    "first-approvals": [
        "1 problem needs attention. node2 is the leader.",
        "The study mortgages is waiting for approvals: it has 1 of 3. For 2 h 3 min.",
        "On 2 of node0, node1, node3 and node4: p2pfl-node study approve mortgages",
        "mortgages waiting 0 rounds Waiting for approvals: it has 1 of 3.",
        "Not approved by node0, node1, node3 and node4",
    ],
    "side-by-side": ["node1 is busy with digits", "is training digits", "is training loans"],
    "queue": [
        "1 problem needs attention. node2 is the leader. For 3 h 3 min",
        "The study readmission-within-30-days is waiting for approvals: it has 1 of 3.",
        " s ago version 63 of digits",
        "digits training Round 64, no round limit Refused by node4. Accuracy 95.9 %",
        "mortgages waiting 0 rounds Queued. Not approved by node1 and node3. readmission-within-30-days waiting",
        "sepsis paused 41 rounds Paused: an operator at node1 paused it. AUROC 0.9",
        "trial-6 finished 20 rounds Finished: it has trained 20 rounds",
        "2 more finished",
        "node4 is inactive: it has refused the study",
    ],
    "regression": [
        "error in euros 1,581 version 62, on 12,000 pooled samples",
        "Version 40 was better: error in euros 1,300.",
        "digits training Round 64, no round limit error in euros 1,300 best: version 40",
        "sepsis paused 63 rounds Paused: an operator at node1 paused it. Loss 0.3105",
    ],
    "paused": [
        "Training is paused.",
        "digits is paused. Run p2pfl-node study resume digits",
        "0 other problems",
    ],
    "all-finished": [
        "All studies are finished. node2 is the leader.",
        "No study is left to train. Run p2pfl-node study start FILE",
        "The cluster tolerates 2 more node failures.",
        "Studies digits finished 63 rounds Finished: it has trained 63 rounds.",
        "node3 is idle",
    ],
    "hospitals": [
        "graz-university-hospital-1 is missing. porto-university-hospital-1 is the leader.",
        "11 of 11 have finished training.",
        "Training tolerates 5 more node failures.",
    ],
    "removed": [
        "Not participating. node0 is not a member.",
        "Add it if it should participate.",
        "On any other node: p2pfl-node member add node0 --host HOST",
        "0 nodes down 0 sites missing 1 other problem",
        "The cluster runs without this node.",
    ],
    "two-down": [
        "node3 and node4 are missing.",
        "2 nodes down",
        "One more failure stops the cluster: node0, node1 or node2.",
    ],
}


@pytest.mark.parametrize("scene", SCENES)
async def test_console_shows_expected_texts_for_each_scene(console: ConsolePage, scene: str) -> None:
    status = SCENES[scene]()
    await console.show(status)
    text = await console.text()
    for answer in EXPECTED_TEXTS[scene]:
        assert answer in text
    assert await console.page.locator("#studies .name a").count() == len(status.studies)
    assert status.verdict in await console.page.title()
    if status.problems or not status.leader:
        assert "healthy" not in text + await console.page.title()
        await expect(console.page.locator("#health")).not_to_have_class("calm")


@pytest.mark.release
@pytest.mark.parametrize("scene", ["healthy", "disk-full", "minority", "queue"])
async def test_console_has_no_accessibility_violation_or_horizontal_overflow(console: ConsolePage, scene: str) -> None:
    await console.show(SCENES[scene]())
    await console.check_accessibility(itertools.product((375, 1280, 1920), ("light", "dark")))


@pytest.mark.release
async def test_console_shows_pending_and_past_membership_changes(console: ConsolePage) -> None:
    status, fingerprint = healthy(), " ".join(["5d33"] * 10)
    command = "p2pfl-node member add fund.member.json"
    request = MemberRequestView("add", "fund", ["node1"], 2, fingerprint, "node1 asked to add fund; 2 more", command)
    change = MemberChangeView("removed", "node7", ["node1"], status.at - 600, "", "node7 was removed")
    fields = {"member_requests": [request], "member_changes": [change], "trust_notice": "It has a shared CA."}
    await console.show(
        msgspec.structs.replace(status, verdict=f"{status.verdict} A membership change is pending.", **fields)
    )
    text = await console.text()
    assert all(part in text for part in (request.text, fingerprint, command, change.text, fields["trust_notice"]))
    await console.check_accessibility([(375, "dark"), (1280, "light")])


@pytest.mark.release
async def test_text_with_unicode_line_separators_does_not_stop_the_page(browser: Browser) -> None:
    async with open_console(browser, healthy()) as view:
        await view.show(msgspec.structs.replace(healthy(), cluster="north\u2028south\u2029east", at=time.time() + 1))
        assert "north south east" in await view.text()


@pytest.mark.release
async def test_page_load_transfers_at_most_120_kilobytes(browser: Browser, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("appliance.node.api.console.KEEPALIVE_INTERVAL_S", 60)  # a slow machine would count keepalives
    async with open_console(browser, healthy(), models=1000) as view:
        network = await view.page.context.new_cdp_session(view.page)
        await network.send("Network.enable")
        sizes: Counter[str] = Counter()

        def received(data: dict[str, Any]) -> None:
            # Chromium may report a stream's encoded length after the page has rendered it.
            sizes[data["requestId"]] += data["dataLength"]

        def finished(data: dict[str, Any]) -> None:
            sizes[data["requestId"]] = data["encodedDataLength"]  # with its headers, and compressed

        network.on("Network.dataReceived", received)
        network.on("Network.loadingFinished", finished)
        await view.open()
        await expect(view.page.locator("#curve")).to_have_attribute("aria-valuemax", "999")
        assert 50_000 < sizes.total() <= MAX_PAGE_BYTES


@pytest.mark.release
async def test_status_change_appears_within_250_ms(console: ConsolePage) -> None:
    await console.show(SCENES["leader-killed"]())
    start = time.monotonic()
    console.node.state = healthy(leader="node1", term=6)
    await console.page.wait_for_function("() => document.getElementById('who').textContent.startsWith('node1')")
    assert time.monotonic() - start < 0.25 + SLACK_S
    assert "node1 is the leader." in await console.text()


async def test_new_model_appears_without_reload(console: ConsolePage) -> None:
    await console.show(healthy())
    console.node.entries = lineage(MODELS + 1)
    advanced = study(version=MODELS)
    await console.show(healthy(model=advanced.model, studies=[advanced]))
    await expect(console.page.locator("#curve")).to_have_attribute("aria-valuemax", str(MODELS))
    assert f"Version {MODELS - 1} · Accuracy" in await console.text()
    assert f"version {MODELS} " in await console.text()
    console.node.entries = lineage()


@pytest.mark.release
async def test_curve_scale_spans_the_values_once_two_models_are_evaluated(browser: Browser) -> None:
    async with open_console(browser, healthy(), models=2) as view:
        low, *_, high = await view.ticks("#curve", "y")
        assert low < 54.2 < high
        view.node.entries = [*view.node.entries[:1], *lineage(3)[1:]]
        await view.show(healthy(studies=[study(version=2)]))
        assert await view.ticks("#curve", "y") == [54, 55, 56, 57, 58, 59]


async def test_curve_plots_monitored_metric_and_marks_best_model(browser: Browser) -> None:
    async with open_console(browser, SCENES["regression"]()) as view:
        assert "error in euros lower is better" in await view.text()
        assert await view.ticks("#curve", "y") == [1300, 1400, 1500, 1600, 1700]
        best = view.page.locator("#curve .best")
        assert (await best.get_attribute("cx"), await best.get_attribute("cy")) == (f"{40 / 63:.2%}", "100.00%")
        await view.open("/study/digits")
        others = await view.page.locator(".multiples .chart-title b").all_inner_texts()
        assert others == ["Loss"], "regression has no accuracy"
        assert "%" not in await view.page.inner_text(".multiples")


@pytest.mark.release
async def test_curve_shows_the_full_lineage(browser: Browser) -> None:
    async with open_console(browser, healthy(), models=300) as view:
        await expect(view.page.locator("#curve")).to_have_attribute("aria-valuemin", "0")
        assert await view.ticks("#curve", "x") == [0, 50, 100, 150, 200, 250]


@pytest.mark.release
async def test_console_reports_disconnection_and_reconnects(browser: Browser, tmp_path: Path) -> None:
    node = FakeNode()
    node.state = healthy()
    settings = Operator(port=free_ports())
    window = await browser.new_context()
    view = ConsolePage(node, await window.new_page(), settings.port)
    async with operator_api(settings, tmp_path) as api:
        with api.attach(node):
            await view.open()
        # The node detaches, and its API reports the reason.
        api.set_unavailable_reason("the disk is full; this node is waiting for space")
        await expect(view.page.locator("#lost")).to_contain_text("the disk is full; this node is waiting for space")
        assert "No response from node0. Data is " in await view.text()
    # The whole process is gone.
    await expect(view.page.locator("#lost p")).to_have_text("Retrying every second.")
    assert "not connected" in await view.text()
    assert "healthy" not in await view.text() + await view.page.title()
    results = await Axe().run(view.page)
    assert results.violations_count == 0, results.generate_report()
    async with operator_api(settings, tmp_path) as api:
        with api.attach(node):
            await expect(view.page.locator("#who")).to_have_text("node2 is the leader.")
            assert "live" in await view.text()
    await window.close()


@pytest.mark.release
async def test_console_treats_silent_connection_as_disconnected(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power loss or a hang, the connection stays open but no data arrives."""
    async with open_console(browser, healthy()) as view:
        await view.page.clock.install()
        await view.open()
        monkeypatch.setattr(console_module, "KEEPALIVE_INTERVAL_S", 1e9)
        await view.page.clock.fast_forward(7000)
        await expect(view.page.locator("#health")).to_have_text("No response from node0.")
        await expect(view.page.locator("#who")).to_have_text("node2 is the leader.")


@pytest.mark.release
async def test_console_shows_reason_when_node_is_unavailable_at_load(browser: Browser, tmp_path: Path) -> None:
    settings = Operator(port=free_ports())
    async with operator_api(settings, tmp_path) as api, await browser.new_context() as window:
        api.set_unavailable_reason("the disk is full")
        page = await window.new_page()
        await page.goto(f"http://127.0.0.1:{settings.port}/")
        await expect(page.locator("main")).to_contain_text("Node unavailable. the disk is full", use_inner_text=True)


@pytest.mark.release
async def test_models_are_reachable_by_keyboard(console: ConsolePage) -> None:
    await console.show(healthy())
    keyboard, curve = console.page.keyboard, console.page.locator("#curve")
    await console.page.get_by_role("link", name="Open study").focus()
    await keyboard.press("Tab")
    await expect(curve).to_be_focused()
    await keyboard.press("Home")
    await expect(curve).to_have_attribute("aria-valuenow", "0")
    for _ in range(31):
        await keyboard.press("ArrowRight")
    reading = await curve.get_attribute("aria-valuetext")
    assert reading is not None
    assert reading.startswith("Version 31 ")
    assert "leader: node1 · 4 of 5 sites, absent: node3 (it did not finish in time)" in reading


async def test_html_in_fault_text_is_escaped(console: ConsolePage) -> None:
    markup = "<img src=x onerror=\"document.title='taken'\">"
    await console.show(healthy(faults=[error_fault("training", markup)]))
    text = await console.text()
    assert f"{markup}. For" in text
    assert await console.page.locator("img").count() == 0


@pytest.mark.release
async def test_demo_buttons_kill_and_restart_leader(browser: Browser) -> None:
    async with open_console(browser, healthy()) as view:
        assert await view.page.get_by_role("button").count() == 0
        posted: list[str] = []

        async def proxy(route: Route) -> None:
            """Imitate the demo's proxy: add its meta tag to the page, and accept commands."""
            if route.request.method == "POST":
                posted.append(urlsplit(route.request.url).path)
                return await route.fulfill(status=202)
            answer = await route.fetch()
            marked = (await answer.text()).replace("</title>", '</title><meta name="p2pfl-demo">')
            return await route.fulfill(response=answer, body=marked)

        await view.page.route("**/", proxy)
        await view.page.route("**/demo/**", proxy)
        await view.open()
        await view.page.get_by_role("button", name="Kill the leader").click()
        # The new leader detects the dead node a few seconds before this page's node does.
        await view.show(missing("down"))
        await view.page.get_by_role("button", name="Restart node4").wait_for()
        await view.show(SCENES["leader-killed"]())
        await view.page.get_by_role("button", name="Restart node2").click()
        await expect(view.page.get_by_role("button", name="Kill the leader")).to_have_count(0)
        assert posted == ["/demo/kill", "/demo/start/node2"]
        results = await Axe().run(view.page)
        assert results.violations_count == 0, results.generate_report()


async def test_page_follows_finished_studies_that_the_status_omits(browser: Browser) -> None:
    running = study("running")
    older = study("older", "finished")
    async with open_console(
        browser, healthy(studies=[older, study("old", "finished"), running], study="running")
    ) as view:
        names = view.page.locator("#studies .name a")
        await expect(names).to_have_text(["running", "old", "older"])

        stopped = study("older", "finished", text="finished: it was stopped", phrase="finished: it was stopped")
        await view.show(healthy(studies=[stopped, running], study="running"))
        await expect(names).to_have_text(["running", "older"])
        await expect(view.page.locator("#studies")).to_contain_text("it was stopped")
        assert view.errors == []
