"""Drafts, descriptions and analyses of a table with several rows for each person."""

import random
from pathlib import Path

import pandas as pd
import pytest
from msgspec.structs import replace

from appliance.cli.shared import job_terminal
from appliance.cli.study.new_options import NewOptions
from appliance.common.data_problems import DataError
from appliance.config.config import load
from appliance.consent.publications import Publications
from appliance.protocol.settings import Data
from appliance.readiness.review_job import ReviewJob
from appliance.trainer.process.analysis_loader import load_rows
from appliance.trainer.tabular.cohort_values import IdentifierError
from tests.unit.drafting.new_helpers import CONFIG, _in_empty_directory, run  # noqa: F401 - a fixture
from tests.unit.drafting.new_persons_helpers import draft

TABLE = Data("table", Path("t.csv"))
STATISTICS = "--template statistics"

pytestmark = pytest.mark.slow


def write_visits(person="patient_id"):
    """Write twelve visits of each of 60 patients. One has Fabry disease, and half of them die at the last visit."""
    rng = random.Random(0)
    rows = [
        {
            "record_id": 12 * patient + visit + 1,
            person: 7 * patient,
            "day": 30.5 * visit,
            "disease": ("flu", "gout", "copd")[patient % 3] if patient else "Fabry",
            "weight": round(rng.gauss(80, 5), 3) if patient else 161.3,
            "died": int(visit == 11 and patient % 2),
        }
        for patient in range(60)
        for visit in range(12)
    ]
    frame = pd.DataFrame(rows)
    frame.to_csv("t.csv", index=False)
    return frame


def init(*options):
    run("init", "c", "--nodes", "3", "--data", "table:t.csv", *options)
    return load(Path(CONFIG[1]))


def kept(study, column="record_id", data=TABLE):
    return sorted(load_rows(study.task, data).numbers(column))


def answer(monkeypatch, *answers):
    remaining = list(answers)
    parse = NewOptions.parse

    def parse_at_terminal(values):
        with monkeypatch.context() as patch:
            patch.setattr("sys.stdin.isatty", lambda: True)
            return parse(values)

    monkeypatch.setattr(NewOptions, "parse", parse_at_terminal)
    monkeypatch.setattr(job_terminal, "prompt_choice", lambda *_: remaining.pop(0))
    monkeypatch.setattr("click.confirm", lambda *_, **__: True)


@pytest.mark.parametrize(("options", "group"), [(["--id", "ZPER"], "zper"), (["--id", ""], None), ([], "record_id")])
def test_drafts_and_descriptions_use_the_same_identifier(options, group):
    write_visits("zper")
    [name] = init(*options).data
    assert draft("--label died")[0].task.options["split"].get("group") == group
    assert draft(STATISTICS)[0].task.options.get("per_person", {}).get("id") == group

    run("data", "publish", name, "--yes", *CONFIG)
    columns = Publications(Path(CONFIG[1])).read(name).description.columns
    assert next((column.name for column in columns if column.is_group), None) == group
    assert ("Fabry" in str(columns)) == (group != "zper")


@pytest.mark.parametrize(("name", "first"), [("study_id", 1), ("case", 10_000)])
def test_description_counts_an_undeclared_key_with_many_visits(name, first):
    frame = write_visits(name)
    frame.assign(**{name: frame[name] + first}).to_csv("t.csv", index=False)
    [dataset] = init().data
    output = run("data", "publish", dataset, *CONFIG, status=1).output  # the preview
    assert ("gout" in output, "Fabry" in output) == (True, False)


def test_init_rejects_an_identifier_that_the_table_lacks():
    write_visits()
    assert "typo" in run("init", "c", "--data", "table:t.csv", "--id", "typo", status=1).output


def test_draft_names_the_other_candidate_or_asks(monkeypatch):
    write_visits()
    study, result = draft("--label died")
    assert study.task.options["split"] == {"group": "patient_id"}
    assert "--group: record_id" in result.output

    answer(monkeypatch, "record_id")
    assert draft("--label died")[0].task.options["split"] == {"group": "record_id"}


@pytest.mark.parametrize("options", ["--label died", "--label died --no-group", STATISTICS, f"{STATISTICS} --no-group"])
def test_draft_lists_no_value_of_one_person(options):
    write_visits()
    draft(options)
    assert "Fabry" not in Path("s.toml").read_text()


@pytest.mark.parametrize(("option", "is_disclosed"), [("", False), ("--no-group", True)])
def test_table_1_shows_one_patients_weight_only_if_the_review_has_warned(option, is_disclosed):
    write_visits()
    config = init()
    study, _ = draft(f"{STATISTICS} --term disease --term weight {option}")

    assert ("161" in run("simulate", "s.toml", "--data", "table:t.csv").output) == is_disclosed
    assert bool(ReviewJob(config=config, study=study, bundle=None).run(None).repeated_persons) == is_disclosed


def test_kept_rows_depend_on_neither_the_study_nor_the_order_nor_the_shards():
    frame = write_visits()
    study, _ = draft(f"{STATISTICS} --term weight")
    expected = kept(study, "weight")
    assert len(expected) == 60
    assert len(set(kept(study, "day"))) > 6

    frame.sample(frac=1, random_state=0).assign(record_id=range(1, 721)).to_csv("t.csv", index=False)
    other, _ = draft(f"{STATISTICS} --term day")
    shards = [kept(other, "weight", replace(TABLE, shard=shard, shards=2)) for shard in range(2)]
    assert sorted(shards[0] + shards[1]) == expected


@pytest.mark.parametrize(
    ("options", "day"), [("--first day", 0), ("--last day", 335.5), ("--first day --where day>=40", 61)]
)
def test_first_or_last_row_is_chosen_within_the_cohort(options, day):
    write_visits()
    study, _ = draft(f"{STATISTICS} --label died --term weight {options}")
    low = 40 if "where" in options else 0
    assert [value for value in kept(study, "day") if value >= low] == [day] * 60


def test_varying_outcome_keeps_one_row_with_a_warning_unless_the_user_chooses(monkeypatch):
    write_visits()
    study, result = draft(f"{STATISTICS} --label died --term weight --yes")
    assert len(kept(study)) == 60
    assert "--last" in result.stderr
    assert "per_person" in draft(f"{STATISTICS} --label died --where day>=330")[0].task.options

    answer(monkeypatch, "patient_id", "last", "day")
    assert sum(kept(draft(f"{STATISTICS} --label died --term weight")[0], "died")) == 30


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ("--term disease --term weight", True),
        ("", True),
        ("--term disease --term weight --first day", False),
        ("--term disease --term weight --where day<=0", False),
        ("--term disease --where disease=flu --where disease=gout", False),
        ("--count", False),
    ],
)
def test_draft_and_review_warn_if_any_column_of_an_analysis_varies(options, warns):
    write_visits()
    study, result = draft(f"{STATISTICS} {options} --yes")
    assert ("--first" in result.stderr) == warns
    assert "60 persons in 720 rows" in result.stdout

    report = "\n".join(load_rows(study.task, TABLE).report)
    assert ("first or last" in report) == warns
    assert "60 persons in 720 rows" in report


@pytest.mark.parametrize("options", [f"{STATISTICS} --count", "--label died"])
@pytest.mark.parametrize(("declaration", "warnings"), [((), 1), (("--id", "nr"), 0), (("--id", ""), 0)])
def test_draft_asks_for_the_identifier_once_until_it_is_declared(options, declaration, warnings):
    write_visits("nr")
    init(*declaration)
    _, result = draft(f"{options} --yes")
    assert result.stderr.count("[data.table]") == warnings


@pytest.mark.parametrize("options", [STATISTICS, f"{STATISTICS} --count", "--label died"])
@pytest.mark.parametrize("name", ["account", "patient_id"])
def test_long_identifier_that_no_study_reads_as_a_number_loses_no_digits(options, name):
    rows = {name: 4000125000001 + 7 * pd.RangeIndex(200), "age": pd.RangeIndex(200) % 61, "died": [0, 1] * 100}
    pd.DataFrame(rows).assign(claim_id=9000125000001 + 3 * pd.RangeIndex(200)).to_csv("t.csv", index=False)
    init("--id", name)
    assert "digits" not in draft(f"{options} --yes")[1].stderr


def test_sites_declaration_applies_whatever_the_study_calls_a_person():
    write_visits()
    by_patient, _ = draft(STATISTICS)
    by_visit, _ = draft(f"{STATISTICS} --group record_id")
    write_visits("zper")

    for study in (by_patient, by_visit):
        assert len(kept(study, data=replace(TABLE, id="zper"))) == 60
    assert len(kept(by_patient, data=replace(TABLE, id=False))) == 720
    with pytest.raises(DataError, match="id = "):
        kept(by_patient)
    with pytest.raises(IdentifierError):
        kept(draft(f"{STATISTICS} --where zper=7")[0], data=replace(TABLE, id="zper"))
