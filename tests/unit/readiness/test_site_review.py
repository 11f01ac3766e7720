"""What a site finds out about a study before any round."""

import pytest
from msgspec.structs import replace

from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.readiness import trainer_dry_run
from appliance.readiness.remaining_budget import find_budget_shortage
from appliance.readiness.review_job import ReviewJob
from appliance.sdk.views.status import ReadinessView
from appliance.site.dry_runs import DryRunOrder
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from tests.unit.cli.study.test_review import BUILT_IN, Site, with_code


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.slow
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
    monkeypatch.setattr(trainer_dry_run, "fetch_bundle", lambda *_: bundle)
    order = DryRunOrder(id="1", study=with_code(bundle), loads_data=loads_data)

    result = trainer_dry_run.check_readiness(order, site.file, site.config, tmp_path)
    assert (result.state, result.problem) == (state, "missing-software"), result
    assert b"onlyhere" in result.encode()


@pytest.mark.parametrize(
    ("column", "bound", "state"),
    [("admitted", 2024, "failed"), ("age", "2024-01-01", "unknown"), ("admitted", "2024-01-01", "ready")],
)
def test_bound_must_have_the_type_of_its_column(site, tmp_path, monkeypatch, column, bound, state):
    monkeypatch.setattr(trainer_dry_run.DatasetWatch, "wait_for_export", lambda *_, **__: None)
    table = tmp_path / "visits.csv"
    table.write_text("admitted,age\n" + "".join(f"2024-03-01,{age}\n" for age in range(30)))
    config = replace(site.config, data={"visits": Data("table", table)})
    options = {"numbers": [column], "where": {column: {"from": bound}}, "analyses": [{"method": "count"}]}
    task = TaskSettings("statistics", data="visits", kind="analysis", options=options)
    order = DryRunOrder(id="1", study=Study("count", task=task, privacy=Privacy("sum")))

    result = trainer_dry_run._check(order, config, tmp_path)
    assert result.state == state, result


@pytest.mark.parametrize(("state", "is_missing"), [("unapproved", True), ("ready", False)])
async def test_module_of_an_unused_file_is_not_missing_after_a_run(site, state, is_missing):
    bundle = Bundle({"train.py": "pass\n", "plots.py": "import onlyhere\n"})
    site.propose(with_code(bundle), bundle)
    site.node.state = replace(site.node.state, readiness={"loans": ReadinessView(state=state)}, loaded_data=None)

    result = await site.study("show", "loans")
    assert "onlyhere" in result.stdout
    _, _, missing = result.stdout.partition("missing here")
    assert ("onlyhere" in missing.splitlines()[0]) is is_missing


@pytest.fixture
def try_cohort(site, tmp_path, monkeypatch):
    """Return the dry run and the review of a study of a table in which the ward icu is called its."""
    monkeypatch.setattr(trainer_dry_run.DatasetWatch, "wait_for_export", lambda *_, **__: None)
    rows = [f"P{row},Q{row // 4},{('its', 'surgery', 'eye')[row % 3]},{row},{row % 2}\n" for row in range(240)]
    table = tmp_path / "visits.csv"
    table.write_text("a,b,ward,age,died\n" + "".join(rows))
    config = replace(site.config, data={"visits": Data("table", table)})

    def run(where, kind="analysis"):
        options = {"numbers": ["age"], "where": where}
        if kind == "analysis":
            options["analyses"] = [{"method": "count"}]
            task = TaskSettings("statistics", data="visits", kind="analysis", options=options)
        else:
            task = TaskSettings("tabular", data="visits", options=options | {"label": "died", "classes": ["0", "1"]})
        study = Study("cohort", task=task, privacy=Privacy("sum"))
        result = trainer_dry_run._check(DryRunOrder(id="1", study=study), config, tmp_path)
        return result, ReviewJob(config=config, study=study, bundle=None).run(None)

    return run


@pytest.mark.parametrize("kind", ["analysis", "training"])
def test_other_code_for_a_selected_value_is_reported(try_cohort, kind):
    result, review = try_cohort({"ward": ["icu", "surgery"]}, kind)
    assert (result.state, result.problem) == ("ready", "merged-categories"), result
    assert b"its (80)" in result.encode()
    assert review.problems

    result, review = try_cohort({"ward": ["its", "surgery"]}, kind)
    assert (result.state, result.problem, result.warnings, review.problems) == ("ready", None, (), [])


def test_empty_training_cohort_names_the_other_codes(try_cohort):
    result, _ = try_cohort({"ward": ["icu"]}, "training")
    assert result.problem == "small-cohort"
    assert "its (80)" in result.reason


@pytest.mark.parametrize(("column", "present", "absent"), [("a", "P3", "P999"), ("b", "Q3", "Q999")])
def test_analysis_by_an_identifier_fails_alike_with_and_without_the_person(try_cohort, column, present, absent):
    result, review = try_cohort({column: [present]})
    assert (result.state, result.problem) == ("failed", "identifier-cohort"), result
    assert review.problems == [result.reason]
    assert try_cohort({column: [absent]}) == (result, review)


def test_small_cohort_of_an_analysis_is_told_only_to_the_site(try_cohort):
    result, review = try_cohort({"age": {"to": 3}})
    assert (result.state, result.problem) == ("ready", None)
    assert result.warnings
    assert review.problems == list(result.warnings)
