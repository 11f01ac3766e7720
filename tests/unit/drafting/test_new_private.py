"""``study new --epsilon``."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.study_setup.study_file import load_study

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def tables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    for name, rows in (("large", 4000), ("small", 300), ("tiny", 100)):
        x = rng.normal(size=rows)
        label = np.where(x > rng.normal(size=rows), "yes", "no")
        columns = {"x": x, "job": rng.choice(["clerk", "nurse"], rows), "y": label, "cost": 50 * rng.random(rows)}
        pd.DataFrame(columns).to_csv(f"{name}.csv", index=False)


def invoke(command):
    return CliRunner().invoke(main, command.split(), catch_exceptions=False)


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "options",
    ["--label y --model trees", "--label y", "--label cost --range 0 50"],
    ids=["trees", "network", "regression"],
)
def test_private_study_runs_unedited(options):
    assert invoke(f"study new s --data large.csv --epsilon 3 --yes {options}").exit_code == 0
    assert load_study(Path("s.toml")).privacy.epsilon == 3

    result = invoke("simulate s.toml --data table:large.csv --data table:small.csv --data table:tiny.csv")
    assert result.exit_code == 0, result.output


def test_summary_has_copied_values_and_warning_names_only_the_small_site():
    result = invoke("study new s --label y --data large.csv --data small.csv --epsilon 3 --yes")
    warnings = result.stderr
    assert "nurse" in result.stdout
    assert "small.csv" in warnings
    assert "large.csv" not in warnings


@pytest.mark.parametrize(("table", "is_warned"), [("tiny.csv", True), ("large.csv", False)])
def test_sites_that_are_too_small_for_their_columns_are_warned(table, is_warned):
    warnings = invoke(f"study new s --label y --model trees --data {table} --epsilon 1 --yes").stderr
    assert ("numeric" in warnings) == is_warned


def test_format_that_needs_a_setting_with_privacy_is_named():
    table = pd.read_csv("large.csv")
    days = pd.date_range("2000-01-01", periods=400).strftime("%d/%m/%Y")
    table.assign(opened=np.random.default_rng(0).choice(days, len(table))).to_csv("large.csv", index=False)
    assert "date_format" in invoke("study new s --label y --data large.csv --epsilon 3 --yes").stderr


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("--label cost --epsilon 3", "--range"),
        ("--label cost --epsilon 3 --model trees", "--model network"),
        ("--label cost --range 5 1", "--range"),
        ("--label y --range 0 1", "--regression"),
        ("--label y --epsilon nan", "--epsilon"),
        ("--label y --epsilon 0", "--epsilon"),
        ("--label y --epsilon 3 --where x>=0", "--where"),
        ("--label y --epsilon 3 --time x", "--time"),
        ("--template statistics --epsilon 3", "--template"),
    ],
)
def test_study_that_could_not_run_is_not_written(options, remedy):
    result = invoke(f"study new s --data large.csv --yes {options}")
    assert result.exit_code != 0
    assert remedy in " ".join(result.stderr.split())
    assert not Path("s.toml").exists()
