"""What a site finds out about a study before any round."""

import pytest
from msgspec.structs import replace

from appliance.cli.check import readiness
from appliance.cli.check.remaining_budget import find_budget_shortage
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.views.status import ReadinessView
from appliance.site.dry_runs import DryRunOrder
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from tests.unit.cli.study.test_review import BUILT_IN, Site, with_code


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


async def test_spent_budget_is_reported_without_the_data(site):
    task = TaskSettings("tabular", data="biopsies", options={"label": "y", "classes": ["0", "1"], "numbers": ["x"]})
    study = Study("loans", task=task, privacy=Privacy(epsilon=2.75), rounds=Rounds(last=2))
    assert not find_budget_shortage(study, site.config)

    earlier = replace(study, name="earlier")
    ledger = Ledger(site.config.state / "trainer" / "privacy", "biopsies", site.config.data)
    PrivacyAccount(ledger, earlier, 500, 100).charge_round(earlier.digest)
    assert not find_budget_shortage(earlier, site.config)

    site.propose(study)
    for command in ("show", "approve"):
        result = await site.study(command, "loans")
        assert "privacy.epsilon exceeds" in result.output


async def test_pending_reload_replaces_an_outdated_failure(site):
    site.propose(BUILT_IN)
    failed = ReadinessView(state="failed", reason="outdated")
    site.node.state = replace(site.node.state, readiness={"loans": failed}, loaded_data={})

    result = await site.study("show", "loans")
    assert "reload" in result.stdout
    assert "outdated" not in result.stdout


@pytest.mark.parametrize(("loads_data", "state"), [(False, "partial"), (True, "failed")])
def test_missing_module_is_named(site, tmp_path, monkeypatch, loads_data, state):
    bundle = Bundle({"train.py": "import onlyhere\n"})
    monkeypatch.setattr(readiness, "fetch_bundle", lambda *_: bundle)
    order = DryRunOrder(id="1", study=with_code(bundle), loads_data=loads_data)

    result = readiness.check_readiness(order, site.file, site.config, tmp_path)
    assert (result.state, result.problem) == (state, "missing-software"), result
    assert b"onlyhere" in result.encode()


@pytest.mark.parametrize(
    ("column", "bound", "state"),
    [("admitted", 2024, "failed"), ("age", "2024-01-01", "unknown"), ("admitted", "2024-01-01", "ready")],
)
def test_bound_must_have_the_type_of_its_column(site, tmp_path, monkeypatch, column, bound, state):
    monkeypatch.setattr(readiness.DatasetWatch, "wait_for_export", lambda *_, **__: None)
    table = tmp_path / "visits.csv"
    table.write_text("admitted,age\n" + "".join(f"2024-03-01,{age}\n" for age in range(30)))
    config = replace(site.config, data={"visits": Data("table", table)})
    options = {"numbers": [column], "where": {column: {"from": bound}}, "analyses": [{"method": "count"}]}
    task = TaskSettings("statistics", data="visits", kind="analysis", options=options)
    order = DryRunOrder(id="1", study=Study("count", task=task, privacy=Privacy("sum")))

    result = readiness._check(order, config, tmp_path)
    assert result.state == state, result
