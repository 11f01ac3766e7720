"""Generated studies give the right result on public tables, without an edit."""

import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from appliance.aggregation.share_comparison import compare_outcome
from bench.public_tables import load
from tests.unit.drafting.unedited_commands import run_commands, run_paths
from tests.unit.drafting.uneven_sites import write_sites

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draft(frame, *options):
    frame.to_csv("t.csv", index=False)
    has_run, printed = run_commands(["study", "new", "s", "--data=t.csv", "--yes", *options])
    assert has_run, printed
    return tomllib.loads(Path("s.toml").read_text())["task"]["options"], " ".join(printed.split())


def simulate(*frames):
    for site, frame in enumerate(frames):
        frame.to_csv(f"{site}.csv", index=False)
    sites = [f"--data=table:{site}.csv" for site in range(len(frames))]
    return run_commands(["simulate", "s.toml", *sites, "--plots=out"])


@pytest.mark.release
@pytest.mark.parametrize("table", ["stevedata/ESSBE5", "causaldata/Mroz"])
def test_public_table_runs_on_every_path(table, tmp_path):
    outputs = run_paths(tmp_path, write_sites(table, tmp_path), rounds=3)
    assert not [printed for has_run, printed in outputs.values() if not has_run]


def test_none_is_a_category_among_words_and_missing_among_numbers():
    frame = load("DAAG/nassCDS").head(2000)
    frame["age"] = frame.ageOFocc.astype(str).mask(frame.index % 9 == 0, "None")
    options, _ = draft(frame[["dead", "seatbelt", "age"]], "--template=statistics", "--label=dead")
    assert set(options["categories"]["seatbelt"]) == {"belted", "none"}
    assert options["numbers"] == ["age"]


def test_none_is_no_class_beside_yes_and_no():
    options, _ = draft(pd.DataFrame({"x": np.arange(300) / 7, "died": ["yes", "no", "None"] * 100}), "--label=died")
    assert options["classes"] == ["no", "yes"]


@pytest.mark.parametrize("options", [(), ("--template=statistics", "--event=Y")])
def test_none_beside_two_other_outcomes_is_reported_with_a_remedy(options):
    frame = pd.DataFrame({"x": np.arange(300) / 7, "died": ["Y", "N", "None"] * 100})
    assert "means unknown" in draft(frame, "--label=died", *options)[1]
    drafted, _ = draft(frame, "--label=died", *options[:1], "--class=N", "--class=Y", "--force")
    assert "None" not in str(drafted)


def test_day_of_diagnosis_is_a_number():
    options, _ = draft(load("MASS/Aids2"), "--label=status", "--exclude=death")
    assert "diag" in options["numbers"]


def test_follow_up_time_is_no_feature_and_suggests_a_survival_model():
    options, printed = draft(load("survival/gbsg"), "--label=status", "--time=rfstime")
    assert "rfstime" not in options["numbers"]
    assert "--template statistics --label status --time rfstime" in printed


def men_by_site():
    """Return three sites, of which the first lacks a region and a year."""
    frame = load("plm/Males").dropna()
    first, *others = (frame[frame.nr % 3 == site][["residence", "year", "wage"]] for site in range(3))
    return first.query("residence != 'south' and year < 1987"), *others


def test_table_one_counts_the_values_of_other_sites():
    sites = men_by_site()
    options, _ = draft(sites[0], "--template=statistics")
    assert "year" in options["numbers"]
    assert simulate(*sites)[0]

    other = pd.read_csv("out/summary.csv").query("level == 'other'")
    assert other["count"].tolist() == [(pd.concat(sites).residence == "south").sum()]


@pytest.mark.parametrize("terms", [(), ("--term=union", "--term=residence", "--term=wage")])
def test_table_one_without_other_values_equals_that_of_a_strict_study(terms):
    frame = load("plm/Males")[["union", "residence", "married", "wage"]]
    sites = [frame[site::3] for site in range(3)]
    draft(sites[0], "--template=statistics", *terms)
    assert simulate(*sites)[0]
    tolerant = Path("out").rename("tolerant") / "summary.csv"

    study = Path("s.toml")
    study.write_text(study.read_text().replace('unlisted = "other"', 'unlisted = "error"'))
    assert simulate(*sites)[0]
    assert tolerant.read_text() == Path("out/summary.csv").read_text()
    assert "hidden" not in tolerant.read_text()


def test_regression_term_stays_strict():
    sites = men_by_site()
    draft(sites[0], "--template=statistics", "--label=wage", "--term=residence")
    study = Path("s.toml")
    study.write_text(study.read_text().replace("[task.options]\n", '[task.options]\nunlisted = "other"\n'))
    has_run, printed = simulate(*sites)
    assert not has_run
    assert "south" in printed


@pytest.mark.parametrize("is_linked", [True, False])
def test_site_without_deaths_is_warned(is_linked):
    months = np.random.default_rng(6).exponential(100, (4, 300)).round() + 1
    if not is_linked:
        months[2] = 99
    sites = [pd.DataFrame({"months": each.clip(0, 60), "dead": (each <= 60).astype(int)}) for each in months]
    draft(sites[0], "--template=statistics", "--label=dead", "--time=months")
    has_run, printed = simulate(*sites)
    assert has_run
    assert ("0 of 300" in " ".join(printed.split())) is not is_linked


@pytest.mark.parametrize(("events", "warns"), [(0, True), (1, True), (7, False), (60, False)])
def test_rare_outcome_is_compared_without_alarms_for_case_mix(events, warns):
    findings = compare_outcome("fraud", ["no", "yes"], [2000 - events, events], [9900, 100])
    assert bool(list(findings)) is warns


@pytest.mark.parametrize(("own", "warns"), [([300, 0, 0], True), ([240, 60, 0], False)])
def test_causes_of_death_are_compared_together(own, warns):
    assert bool(list(compare_outcome("status", ["alive", "cardiac", "other"], own, [720, 140, 140]))) is warns
