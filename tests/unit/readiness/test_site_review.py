"""What a site finds out about a study before any round."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from appliance.cli.study.site_review import _describe_fit
from appliance.node.status.data_warnings import share_warning
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.readiness import trainer_dry_run
from appliance.readiness.remaining_budget import find_budget_shortage
from appliance.readiness.review_job import Readiness, ReviewJob
from appliance.sdk import readiness
from appliance.sdk.views.status import ReadinessView
from appliance.site.dry_runs import DryRunOrder
from appliance.tables.table_usage import ColumnGaps, TableUsage
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from tests.unit.cli.study.review_helpers import BUILT_IN, Site, with_code

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


async def test_spent_budget_is_reported_without_the_data(site):
    task = TaskSettings("tabular", data="biopsies", options={"label": "y", "classes": ["0", "1"], "numbers": ["x"]})
    study = Study("loans", task=task, privacy=Privacy("sealed", epsilon=2.75), rounds=Rounds(last=2))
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


@pytest.fixture
def count_usage(site, tmp_path):
    """Return the counts of 200 rows, of which 20 have no label, 150 no age, and 100 the ward eye."""
    rows = [
        f"P{row},{row if row < 50 else ''},{('icu', 'eye')[row % 2]},{'no' if row < 180 else ''}\n"
        for row in range(200)
    ]
    table = tmp_path / "visits.csv"
    table.write_text("person,age,ward,died\n" + "".join(rows))
    config = replace(site.config, data={"visits": Data("table", table, columns={"weight": False})})

    def run(task, epsilon=None):
        study = Study("gaps", task=task, privacy=Privacy("sum", epsilon=epsilon), rounds=Rounds(last=2))
        [usage] = ReviewJob(config=config, study=study, bundle=None).run(None).usage
        return usage

    return run


@pytest.mark.parametrize("epsilon", [None, 3.0])
def test_review_counts_what_a_training_cannot_use(count_usage, epsilon):
    options = {"label": "died", "classes": ["no", "yes"], "numbers": ["age", "weight"]}
    options |= {"categories": {"ward": ["icu", "surgery"]}, "split": {"group": "person"}}
    usage = count_usage(TaskSettings("tabular", data="visits", options=options), epsilon)

    assert ColumnGaps(name="ward", missing=0, unlisted=90) in usage.gaps
    text = " ".join(usage.describe())
    assert all(fact in text for fact in ("180 of 200", "weight", "20.", "yes", "age", "130"))


def test_review_counts_the_missing_values_in_the_cohort_of_an_analysis(count_usage):
    options = {"numbers": ["age", "weight"], "where": {"ward": ["icu"]}, "analyses": [{"method": "count"}]}
    usage = count_usage(TaskSettings("statistics", data="visits", kind="analysis", options=options))
    assert (usage.rows, usage.selected, usage.absent) == (200, 100, ["weight"])
    assert ColumnGaps(name="age", missing=75) in usage.gaps


@pytest.mark.parametrize(("name", "is_shown"), [("loans", True), ("loans2", False)])
async def test_summary_has_the_finding_of_the_status_for_its_study(site, name, is_shown):
    site.propose(BUILT_IN)
    warning = share_warning(replace(BUILT_IN, name=name), ["landline"])
    site.node.state = replace(
        site.node.state, faults=[f"data: {warning.finding}"], fault_areas=["data"], suspect_data_studies=[warning.study]
    )

    summary, _, _ = (await site.study("show", "loans")).stdout.partition("What leaves")
    assert ("landline" in summary) is is_shown


async def test_summary_names_a_column_that_its_study_cannot_standardize(site):
    site.propose(BUILT_IN)
    fault = "data: the study loans can't standardize creatinine"
    site.node.state = replace(site.node.state, faults=[fault], fault_areas=["data"], suspect_data_studies=["loans"])

    summary, _, _ = (await site.study("show", "loans")).stdout.partition("What leaves")
    assert "creatinine" in summary


@pytest.mark.parametrize("problems", [[], ["ward has other codes"]])
def test_problem_does_not_hide_absent_columns_or_unlabelled_rows(problems):
    usage = TableUsage(source="visits.csv", rows=200, selected=163, unlabelled=37, absent=["weight"])
    fit = _describe_fit(problems, [], [], Readiness(problems=problems, columns=[], usage=[usage]))
    assert all(fact in fit for fact in (*problems, "weight", "37"))


def private_script(bundle):
    privacy = Privacy(exchange="sum", epsilon=3.0, mechanism="dp-sgd")
    return replace(with_code(bundle), privacy=privacy, rounds=Rounds(last=3))


@pytest.mark.parametrize("loads_data", [False, True])
@pytest.mark.parametrize(("script", "num_warnings"), [("pass", 0), ("import onlyhere", 1)])
def test_approval_of_a_private_script_warns_only_of_findings(site, monkeypatch, loads_data, script, num_warnings):
    bundle = Bundle({"train.py": script})
    monkeypatch.setattr(trainer_dry_run, "fetch_bundle", lambda *_: bundle)
    monkeypatch.setattr(readiness, "SETTLE_S", 0.0)
    order = DryRunOrder(id="1", study=private_script(bundle), loads_data=loads_data)
    result = trainer_dry_run.check_readiness(order, site.file, site.config, site.file.parent)
    view = ReadinessView(state=result.state, reason=result.reason, warnings=result.warnings)
    api = SimpleNamespace(status=lambda _: SimpleNamespace(readiness={"loans": view}), study=lambda _: order)

    warnings = readiness.await_readiness(api, "loans").warnings
    assert len(warnings) == num_warnings
    assert all("onlyhere" in text for text in warnings)


async def test_review_of_a_private_script_promises_no_dry_run(site):
    bundle = Bundle({"train.py": "pass\n"})
    site.propose(private_script(bundle), bundle)
    site.node.state = replace(site.node.state, loaded_data=None)

    result = await site.study("show", "loans")
    text = " ".join(result.stdout.split())
    assert "dry run follows" not in text
    assert "study prepare loans" in text
