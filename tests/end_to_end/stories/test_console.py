"""The console of a real cluster shows the new leader promptly after the old one is killed."""

import json

import pytest
from playwright.sync_api import Page, sync_playwright

from tests.end_to_end.browser.conftest import CHROMIUM
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import Cluster, NodeProcess, plan
from tests.end_to_end.process.waiting import until

SEEN_WITHIN_S = 1.0

RECORD_LEADERS = """
  window.seen = {};
  const note = () => { seen[document.getElementById("who").textContent] ??= Date.now() / 1000; };
  new MutationObserver(note).observe(document.getElementById("who"), { characterData: true, subtree: true });
  note();
"""


@pytest.mark.release
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium on the PATH")
@pytest.mark.alone
def test_console_shows_new_leader_within_one_second_of_election(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(3, exchange="sum"))
    cluster.start()
    cluster.wait_version(1)
    leader = cluster.wait_leader()
    watched = next(node for node in cluster.running if node is not leader)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{watched.config.operator.port}/")
        page.get_by_role("heading", name=f"{leader.name} is the leader.").wait_for()
        page.evaluate(RECORD_LEADERS)
        leader.kill()
        successor = cluster.wait_leader(other_than=leader)
        elected_at = _elected_at(successor)
        seen_at = until(lambda: _shown_at(page, successor), f"{successor.name} on the page")
        print(f"on the page {seen_at - elected_at:.3f} s after the election")
        assert seen_at - elected_at < SEEN_WITHIN_S
        page.get_by_role("heading", name=f"{leader.name} is down.").wait_for()
        _check_models(cluster, page)
        browser.close()


def _elected_at(node: NodeProcess) -> float:
    elections = json.loads(node.api.get("/v1/elections"))
    return max(float(each["at"]) for each in elections if (each["node"], each["to"]) == (node.name, "leader"))


def _shown_at(page: Page, leader: NodeProcess) -> float | None:
    seen: float | None = page.evaluate("name => seen[`${name} is the leader.`] ?? null", leader.name)
    return seen


def _check_models(cluster: Cluster, page: Page) -> None:
    """Check that the next model appears without a reload, and that the study's page is complete."""
    version = cluster.latest_version() + 1
    cluster.wait_version(version)
    until(
        lambda: int(page.locator("#curve").get_attribute("aria-valuenow") or 0) >= version, f"version {version} shown"
    )
    page.get_by_role("link", name="Open study").click()
    for heading in ("Learning curves", "ROC curve", "Results by class", "Time per round", "Approvals", "Settings"):
        page.get_by_role("heading", name=heading).wait_for()
