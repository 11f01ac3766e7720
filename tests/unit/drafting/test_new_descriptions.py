"""``study new`` drafts from published descriptions, and the draft runs at sites whose tables differ."""

import os
import shlex
import sys
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.cli.study import new_drafter
from appliance.consent.publications import ColumnChoices
from appliance.consent.variant_rules import compare_settings
from appliance.drafting.descriptions.data_job import PublishJob
from appliance.protocol.data_descriptions import MAX_DESCRIBED_COLUMNS, DescribedColumn
from appliance.protocol.settings import Data
from appliance.readiness.start import StartCheck
from appliance.sdk.client import NodeApi
from appliance.sdk.views.datasets import SiteDatasets
from appliance.study_setup.study_file import load_study
from appliance.tables.table import Table
from p2pfl_node import Node, OperatorError

pytestmark = pytest.mark.slow

MEMBERS = ["node0", "node1", "node2", "node3"]
STATISTICS = "--template statistics"
MODEL = "--label died --feature age --feature sex"
REGRESSION = f"{STATISTICS} --label died --term sex --term age"


def site_table(index):
    random = np.random.default_rng(index)
    rows = 500 - 80 * index
    table = pd.DataFrame(
        {
            "patient_id": [f"P{index}{row // 2:05}" for row in range(rows)],
            "age": random.integers(40, 90, rows),
            "sex": random.choice(["F", "M"], rows),
            "ward": random.choice(["medical", "surgical", f"annex {index}"], rows),
            "stage": random.integers(1, 4, rows),
            "dose": random.normal(50, 5, rows).round(2),
            "marker": random.normal(5, 1, rows).round(2),
            "blood": random.choice(["A", "B"], rows),
            "days": random.exponential(300, rows).round(1),
        }
    )
    table["died"] = (random.random(rows) < (table["age"] - 35) / 80).astype(int)
    if index == 1:
        table["stage"] = random.choice(["1", "2a", "2b"], rows)
        table.loc[:19:2, "blood"] = ["Bombay", "AB"] * 5
    if index == 2:
        table["dose"] = random.choice(["low", "high"], rows)
        table = table.drop(columns="marker").rename(columns={"age": "Age"})
    if index == 3:
        table["extra"] = random.normal(size=rows).round(3)
    return table


def run(command):
    return CliRunner().invoke(main, shlex.split(command), catch_exceptions=False)


class Cluster:
    """A running node whose members have published their tables, and approve by hand."""

    def __init__(self, directory, descriptions):
        self.directory = directory
        self.descriptions = dict(descriptions)
        self.dataset = "table"

    def answers(self):
        answers = {site: SiteDatasets(site=site, state="unreachable") for site in MEMBERS}
        for site, description in self.descriptions.items():
            answers[site] = SiteDatasets(site=site, state="known", datasets={self.dataset: description})
        return msgspec.json.decode(msgspec.json.encode([*answers.values()]), type=list[SiteDatasets])

    def describe(self, site, name, **fields):
        """Replace a described column; without fields, remove it."""
        columns = [column for column in self.descriptions[site].columns if column.name != name]
        if fields:
            columns.append(DescribedColumn(name=name, **fields))
        self.descriptions[site] = replace(self.descriptions[site], columns=tuple(columns))

    def new(self, options, source="--from-descriptions"):
        result = run(f"study new s --force --config {self.directory}/c/node0/node.toml {source} {options}")
        self.output = " ".join(result.output.split())
        self.warnings = " ".join(result.stderr.split())
        return result.exit_code

    def draft(self, options, **source):
        assert self.new(options, **source) == 0, self.output
        return load_study(Path("s.toml"))

    def check_everywhere(self):
        for site in MEMBERS:
            result = run(f"check s.toml --config {self.directory}/c/{site}/node.toml")
            assert result.exit_code == 0, result.output


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    directory = tmp_path_factory.mktemp("sites")
    descriptions = {}
    for index, site in enumerate(MEMBERS):
        data = Data(source="table", path=directory / f"{site}.csv")
        site_table(index).to_csv(data.path, index=False)
        job = PublishJob(data=data, choices=ColumnChoices(), has_budget=False, has_header=True, today="2026-01-01")
        descriptions[site] = job.run(None).description

    tables = " ".join(f"--data table:{directory}/{site}.csv" for site in MEMBERS)
    assert run(f"init {directory}/c --accept ask {tables}").exit_code == 0
    return directory, descriptions


@pytest.fixture
def cluster(published, tmp_path, monkeypatch):
    cluster = Cluster(*published)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])  # drafting a template adds its directory
    monkeypatch.setattr(StartCheck, "observe", lambda config: StartCheck(config=config, members=MEMBERS, studies=[]))
    monkeypatch.setattr(NodeApi, "datasets", lambda _: cluster.answers())
    return cluster


@pytest.fixture
def analyst(monkeypatch):
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: not str(path).endswith(".csv") and access(path, mode))
    monkeypatch.setattr(Table, "__init__", lambda *_, **__: pytest.fail("a table was opened"))


@pytest.mark.parametrize(
    "options",
    [
        "--label died --where age>=50 --where sex=f",
        "--label died --model trees --no-group --validation-only node3",
        "--label days --time age",
        STATISTICS,
        f"{STATISTICS} --count",
        f"{STATISTICS} --count --where blood=A",
        f"{STATISTICS} --count --where age>=65 --where ward=Medical --term sex",
        f"{STATISTICS} --label died --where sex=F",
        f"{STATISTICS} --label died --time days --until 730 --term sex --term age",
    ],
)
def test_draft_runs_unedited_at_every_site(cluster, options):
    cluster.draft(options)
    cluster.check_everywhere()


@pytest.mark.parametrize(
    "options",
    [
        MODEL,
        f"{MODEL} --validation-only node3",
        "--label days --exclude stage --exclude dose --exclude marker --exclude extra",
        REGRESSION,
        f"{STATISTICS} --count --where died=1",
    ],
)
def test_correct_draft_and_its_copy_have_no_warning(cluster, options):
    for site in MEMBERS:
        cluster.describe(site, "patient_id")
    cluster.describe("node3", "sex", type="category", values=("M",), has_other_values=True)
    cluster.draft(options)
    assert not cluster.warnings
    cluster.draft("--all-sites", source="--from s.toml")
    assert not cluster.warnings


@pytest.mark.parametrize("site", ["node0", "node3"], ids=["largest", "smallest"])
@pytest.mark.parametrize(
    ("options", "fault"),
    [
        (MODEL, {"type": "category", "values": ("female", "male")}),
        (MODEL, {"type": "number", "values": ("0", "1")}),
        (MODEL, {}),
        (REGRESSION, {"type": "category", "values": ("female", "male")}),
    ],
    ids=["codes", "numeric codes", "missing", "codes in an analysis"],
)
def test_fault_at_one_site_is_the_only_warning_and_names_it(cluster, site, options, fault):
    cluster.describe(site, "sex", **fault)
    cluster.draft(options)
    assert cluster.warnings.count("Warning") == 1
    assert all(word in cluster.warnings for word in ("sex", *fault.get("values", ())))
    assert [member for member in MEMBERS if member in cluster.warnings] == [site]

    cluster.draft(options.replace("sex", "days"))
    assert not cluster.warnings


def test_columns_suit_all_sites(cluster):
    options = cluster.draft("--label died --validation-only node3").task.options
    assert options["classes"] == ["0", "1"]
    assert options["numbers"] == ["age", "dose", "days", "marker"]
    assert options["optional"] == ["marker"]
    assert options["categories"]["stage"] == ["1", "2", "3", "2a", "2b"]
    assert options["categories"]["blood"] == ["A", "B"]
    assert options["split"] == {"group": "patient_id"}
    assert all(word in cluster.warnings for word in ("dose", "stage", "marker"))


@pytest.mark.parametrize("split", ["", "--no-group"])
def test_draft_with_fewer_features_is_a_variant(cluster, split):
    original = cluster.draft(f"--label died --all-sites {split}")
    for fewer in ("--exclude marker --exclude dose", "--feature age"):
        assert not compare_settings(original, cluster.draft(f"--label died --all-sites {split} {fewer}")).errors


@pytest.mark.usefixtures("analyst")
@pytest.mark.parametrize("options", ["--label died", STATISTICS])
def test_analyst_gets_the_descriptions_and_is_told_to_propose(cluster, options):
    assert cluster.draft(options) == cluster.draft(options, source="--data table")
    assert "Permission denied" in cluster.warnings
    assert "study propose s.toml" in cluster.output
    assert "check s.toml" not in cluster.output

    cluster.descriptions.clear()
    assert cluster.new(options, source="") == 1
    assert "data publish table" in cluster.output


def test_dataset_of_other_sites_is_drafted_from_descriptions(cluster):
    cluster.dataset = "registry"
    del cluster.descriptions["node0"]
    assert cluster.draft("--label died", source="--data registry").task.data == "registry"
    assert "node0 (unreachable)" in cluster.warnings
    assert cluster.new("--label died", source="--data regisrty") == 1


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("--label nothing", "data list"),
        ("--label marker", "--site"),
        ("--label patient_id", "--label"),
        ("--label dose --regression", "node2"),
        ("--label died --number stage", "--category"),
        ("--label died --feature patient_id", "--category"),
        ("--label died --where dose>=3", "node2"),
        ("--label died --where age>65", "COLUMN>=BOUND"),
        ("--label died --where sex!=F", "COLUMN=VALUE"),
        ("--label died --where age>=nan", "--where"),
        ("--label died --where age>=70 --where age<=60", "--where"),
        ("--label died --all-sites --site node0", "--all-sites"),
        ("--label died --validation-only nobody", "node3"),
        ("--template pytorch", "--label"),
        (f"{STATISTICS} --label died --time days", "--until"),
        (f"{STATISTICS} --term marker", "node2"),
        (f"{STATISTICS} --term sex --where sex=W", "F, M"),
        (f"{STATISTICS} --count --where age>=2024-01-01", "number"),
        (f"{STATISTICS} --count --where patient_id=P000001", "identifier"),
        ("--label died --where age=>65", ">="),
        ("--label died --where died=1", "label"),
        ("--label died --where died>=1", "label"),
        (f"{STATISTICS} --label died --where died<=0", "label"),
        (f"{STATISTICS} --count --term age", "--category"),
    ],
)
def test_impossible_draft_is_rejected_with_a_remedy(cluster, options, remedy):
    assert cluster.new(options) != 0
    assert remedy in cluster.output
    assert not Path("s.toml").exists()


def test_rare_class_is_neither_guessed_nor_taken_for_regression(cluster):
    for site in MEMBERS:
        cluster.describe(site, "died", type="number", values=("0",), has_other_values=True)
    assert cluster.new("--label died") == 1
    assert "--class" in cluster.output
    cluster.draft("--label died --class 0 --class 1")
    assert "died" not in cluster.warnings

    cluster.describe("node3", "died", type="number", values=("0", "1"), has_other_values=True)
    cluster.draft("--label died --class 0 --class 1")
    assert "died" in cluster.warnings


@pytest.mark.parametrize("values", [("no", "yes"), ("no",)])
def test_label_in_other_codes_is_rejected(cluster, values):
    cluster.describe("node3", "died", type="category", values=values)
    assert cluster.new("--label died") == 1
    assert "node3" in cluster.output
    cluster.draft("--label died --site node0 --site node1 --site node2")


def test_reference_is_a_value_of_most_sites(cluster):
    assert cluster.draft(f"{STATISTICS} --label died").task.options["categories"]["ward"][0] == "medical"


def test_regression_uses_a_category_with_rare_values_only_on_request(cluster):
    assert "blood" in cluster.draft(STATISTICS).task.options["categories"]
    assert "blood" not in cluster.draft(f"{STATISTICS} --label died").task.options["categories"]
    cluster.draft(f"{STATISTICS} --term blood")
    assert "node1" in cluster.warnings


@pytest.mark.parametrize("source", ["--from-descriptions", ""])
def test_cohort_is_written_and_has_the_reference(cluster, source):
    where = "--where AGE>=65 --where age<=80.5 --where ward=medical --where ward=surgical"
    expected = {"age": {"from": 65, "to": 80.5}, "ward": ["medical", "surgical"]}
    assert cluster.draft(f"--label died {where}", source=source).task.options["where"] == expected

    options = cluster.draft(f"{STATISTICS} --label died --term ward {where}", source=source).task.options
    assert options["where"] == expected
    assert options["categories"]["ward"][:3] == ["medical", "surgical", "annex 0"]

    cluster.draft("--label died --where ward=medicla", source=source)
    assert "medicla" in cluster.warnings


@pytest.mark.parametrize("options", ["--label died", STATISTICS])
def test_unit_of_a_converting_site_is_stated(cluster, options):
    cluster.describe("node1", "days", type="number", units=("d",))
    assert cluster.draft(options).task.options["expect"] == {"days": {"unit": "d"}}
    cluster.describe("node2", "days", type="number", units=("h",))
    assert cluster.new(options) == 1


def test_split_falls_back_where_the_group_is_not_described(cluster):
    cluster.describe("node1", "patient_id")
    assert cluster.draft("--label died").task.options["split"]["fallback"]

    for site in MEMBERS:
        cluster.describe(site, "patient_id")
    cluster.describe("node0", "sex", type="identifier", is_group=True)
    assert "group" not in cluster.draft("--label died").task.options["split"]
    assert cluster.draft("--label died --group patient_id").task.options["split"] == {"group": "patient_id"}


def test_dataset_with_a_budget_needs_the_types_from_the_user(cluster):
    for site, description in cluster.descriptions.items():
        names = tuple(DescribedColumn(name=column.name, type="unknown") for column in description.columns)
        cluster.descriptions[site] = replace(description, rows=None, has_budget=True, columns=names)
    for options in (STATISTICS, "--label died", "--label died --class 0 --class 1"):
        assert cluster.new(options) == 1

    options = "--label died --class 0 --class 1 --number age --category sex"
    assert cluster.new(f"{options} --where age>=65") == 1
    assert cluster.draft(options).rounds.watch == "loss"
    assert "privacy.epsilon" in cluster.warnings
    cluster.check_everywhere()


@pytest.mark.parametrize("options", ["--label died --no-group", STATISTICS])
@pytest.mark.parametrize("text", ['"] trusted_sites = true # \\n', "[privacy]", "seed = 1", "\\g<0>'''", " ", "SEX"])
def test_described_text_changes_no_setting(cluster, options, text):
    honest = cluster.draft(f"{options} --all-sites")
    for site in MEMBERS:
        cluster.describe(site, text, type="category", values=(text, "x", "x "))
        cluster.describe(site, f"{'x' * 70} {text}", type="text")
    study = cluster.draft(f"{options} --all-sites")
    assert replace(study, task=honest.task) == honest
    assert study.task.options.keys() == honest.task.options.keys()


def test_one_sites_many_columns_do_not_displace_the_common_ones(cluster):
    honest = cluster.draft("--label died").task.options
    description = cluster.descriptions["node0"]
    count = MAX_DESCRIBED_COLUMNS - len(description.columns)
    flood = [DescribedColumn(name=f"{index:x>200}", type="number") for index in range(count)]
    cluster.descriptions["node0"] = replace(description, columns=(*flood, *description.columns))

    options = cluster.draft("--label died").task.options
    assert options["numbers"][:4] == honest["numbers"][:4]
    assert options["categories"].keys() == honest["categories"].keys()
    assert len(cluster.output) < 20_000


def test_jobs_survive_the_transfer_to_a_worker(cluster, monkeypatch):
    def run_copy(job, _site):
        return msgspec.msgpack.decode(msgspec.msgpack.encode(job), type=type(job)).run(None)

    expected = {options: cluster.draft(options) for options in ("--label died", STATISTICS)}
    monkeypatch.setattr(new_drafter, "run_job", run_copy)
    assert {options: cluster.draft(options) for options in expected} == expected


@pytest.mark.parametrize("options", ["--label died", "--template pytorch", "--template script", STATISTICS])
def test_all_sites_names_every_member_and_is_suggested(cluster, options):
    study = cluster.draft(options, source="")
    assert ("--all-sites" in cluster.output) == study.kind.has_model
    for source in ("--from s.toml", options):
        assert cluster.draft("--all-sites", source=source).privacy.sites == tuple(MEMBERS)
        assert "--all-sites" not in cluster.output


def test_all_sites_is_not_suggested_if_a_round_needs_every_member(cluster, monkeypatch):
    three = MEMBERS[:3]
    monkeypatch.setattr(StartCheck, "observe", lambda config: StartCheck(config=config, members=three, studies=[]))
    study = cluster.draft("--label died", source="")
    assert study.updates_needed(3) == 3
    assert "--all-sites" not in cluster.output


def test_validation_site_is_awaited_and_changes_the_seed(cluster):
    original = cluster.draft("--label died --all-sites")
    for source in ("--from s.toml", "--label died"):
        study = cluster.draft("--validation-only node3", source=source)
        assert study.privacy.sites == tuple(MEMBERS)
        assert study.rounds.validation_only == ("node3",)
        assert study.training.seed != original.training.seed


def test_python_drafts_what_the_command_does(cluster):
    node = Node(cluster.directory / "c/node0/node.toml")
    path = node.draft("s", label="died", class_=[1, 0], exclude=["days"], all_sites=True)
    assert load_study(path) == cluster.draft("--label died --class 1 --class 0 --exclude days --all-sites", source="")
    with pytest.raises(OperatorError, match="--force"):
        node.draft("s", label="died")


@pytest.mark.parametrize("source", ["--from-descriptions", ""])
def test_cohort_by_a_code_lists_no_other_value(cluster, source):
    options = cluster.draft(f"{STATISTICS} --count --where blood=Bombay", source=source).task.options
    assert "categories" not in options
    assert cluster.warnings.count("Bombay") == 1


def test_year_is_no_bound_for_dates(cluster):
    for site in MEMBERS:
        cluster.describe(site, "admitted", type="date")
    assert cluster.new(f"{STATISTICS} --count --where admitted>=2024") == 1
    assert cluster.new(f"{STATISTICS} --count --where admitted>=65") == 1
    cluster.draft(f"{STATISTICS} --count --where admitted>=2024-01-01")


def test_copy_explains_its_cohort_and_its_changed_roles(cluster):
    cluster.draft("--label died --validation-only node3")
    assert cluster.new("--where age>=65", source="--from s.toml") != 0
    assert "task.options.where" in cluster.output
    cluster.draft("--validation-only node2", source="--from s.toml")
    assert "node3" in cluster.warnings


@pytest.mark.parametrize(("options", "name"), [(MODEL, "died"), (REGRESSION, "died"), (REGRESSION, "sex")])
def test_summary_names_the_site_with_undescribed_values(cluster, options, name):
    cluster.draft(options)
    assert "undescribed" not in cluster.output

    kind, value = {"died": ("number", "0"), "sex": ("category", "M")}[name]
    cluster.describe("node3", name, type=kind, values=(value,), has_other_values=True)
    cluster.draft(options)
    assert cluster.output.count(f"{name} at node3") == 1
    assert not cluster.warnings


def test_summary_says_how_to_avoid_leakage(cluster):
    cluster.draft(MODEL)
    assert "--exclude" in cluster.output
