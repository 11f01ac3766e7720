"""The table of who gains, on the study's page and in its report."""

import asyncio

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from playwright.async_api import Browser, expect

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.summary.estimates import build_estimate
from appliance.node.summary.intervals import proportion_interval
from appliance.sdk.views.summary import Gains, SiteGain
from tests.end_to_end.browser import study_scenes
from tests.end_to_end.browser.conftest import open_node
from tests.ports import free_ports
from tests.unit.node.api.fake import served

pytestmark = pytest.mark.asyncio(loop_scope="session")

PENDING = SiteGain(site="node1", state="pending", state_text="pending")


def done(site, **accuracies):
    estimates = {}
    for model, value in accuracies.items():
        accuracy = build_estimate("accuracy", value, proportion_interval(value, 200))
        estimates[model] = {"accuracy": accuracy, "loss": build_estimate("loss", 1 - value)}
    return SiteGain(site=site, state="done", samples=200, estimates=estimates)


def set_gains(node, second):
    gains = Gains(
        models={"alone": "Alone", "personalized": "Personalized"},
        metrics={"accuracy": "Accuracy", "loss": "Loss"},
        sites=[done("node0", alone=0.61, personalized=0.83), second],
        notes=[study_scenes.MARKUP],
    )
    node.summaries["loans"] = replace(node.summary("loans"), gains=gains)


async def test_page_shows_a_pending_site_until_its_figures_arrive(browser: Browser) -> None:
    node = study_scenes.typical()
    set_gains(node, PENDING)
    async with open_node(browser, node, "/study/loans") as view:
        card = view.page.locator("#gains")
        await expect(card).to_contain_text("pending")
        await expect(card).to_contain_text(study_scenes.MARKUP)

        set_gains(node, done("node1", alone=0.77))
        await view.show(replace(node.state, at=node.state.at + 60))
        await expect(card).to_contain_text("77.0 %")
        assert view.errors == []


async def test_report_has_the_table_and_its_file(browser: Browser, tmp_path) -> None:
    [config] = create_cluster(tmp_path / "cluster", ClusterPlan(nodes=1, base_port=free_ports(3)))
    node = study_scenes.typical()
    set_gains(node, PENDING)
    words = ["study", "result", "loans", "--out", str(tmp_path / "out"), "--config", str(config)]
    async with served(node, config.parent / "state"):
        await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)

    assert '"node1","pending"' in (tmp_path / "out" / "gains.csv").read_text()
    async with await browser.new_context(offline=True) as window:
        page = await window.new_page()
        await page.goto((tmp_path / "out" / "report.html").as_uri())
        await expect(page.locator("#gains")).to_contain_text("83.0 %")
