"""``check`` and ``simulate`` with analyses, and the example plug-in."""

import json
import sys
from datetime import date, timedelta
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.trainer.loading.task_code import code_digest

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[3] / "examples"
EXAMPLE = EXAMPLES / "correlation.toml"
VALUES = np.random.default_rng(0).normal(size=(90, 3)).cumsum(axis=1) + 50
FAULTY = """
def own_rows(rows, options):
    age = rows.numbers("age")
    (total,) = yield [age.sum()]
    return {"mean": {"mean": [total / max(len(age), 1)]}}

def raises(rows, options):
    yield [1]
    return options["absent"]

def no_generator(rows, options):
    return {}
"""
STATISTICS = """
name = "cohort"
privacy.exchange = "sum"
[task]
kind = "analysis"
name = "statistics"
data = "table"
options = { numbers = ["age", "weight"], analyses = [{ method = "linear", outcome = "weight", terms = ["age"] }] }
"""


def run(*arguments):
    return CliRunner().invoke(main, [*map(str, arguments)])


def write_table(path, values):
    np.savetxt(path, values, "%.17g", ",", header="age,weight,pressure", comments="")
    return f"table:{path}"


@pytest.fixture(autouse=True)
def _own_modules(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    for name in ("correlation", "faulty"):
        sys.modules.pop(name, None)


@pytest.fixture
def check(tmp_path):
    """Return a function that checks a study's text at a site with some of the rows."""

    def check(study, rows=90, settings="", sections=""):
        tables = [("--data", write_table(tmp_path / f"{n}.csv", VALUES[:rows] + n)) for n in range(3)]
        (tmp_path / "correlation.py").write_bytes((EXAMPLES / "correlation.py").read_bytes())
        made = run("init", tmp_path / "c", "--task-folder", tmp_path, *(part for each in tables for part in each))
        assert made.exit_code == 0, made.output
        config = tmp_path / "c" / "node0" / "node.toml"
        config.write_text(config.read_text().replace("[data.table]\n", f"[data.table]\n{settings}\n") + sections)
        (tmp_path / "study.toml").write_text(study)
        return run("check", "--config", config, tmp_path / "study.toml")

    return check


@pytest.mark.parametrize("rows", [5, 90])
@pytest.mark.parametrize("study", [EXAMPLE.read_text(), STATISTICS], ids=["plug-in", "statistics"])
def test_check_passes_also_with_too_few_rows_at_this_site(check, study, rows):
    result = check(study, rows)
    assert result.exit_code == 0, result.output
    assert f"age: {rows} values" in result.output
    assert ("alone" in result.output) == (rows == 5)
    assert "model" not in result.output


@pytest.mark.parametrize(
    ("function", "cause"), [("own_rows", "own rows"), ("raises", "faulty.py, line 9"), ("no_generator", "generator")]
)
def test_check_fails_on_a_faulty_plug_in(check, tmp_path, function, cause):
    (tmp_path / "faulty.py").write_text(FAULTY)
    task = f'name = "faulty:{function}"\ncode = "{code_digest("faulty:x", tmp_path)}"'
    result = check(STATISTICS.replace('name = "statistics"', task))
    assert result.exit_code == 1
    assert cause in " ".join(result.output.split())


@pytest.mark.parametrize(
    ("study", "settings", "cause"),
    [(STATISTICS.replace("weight", "height"), "", "no column height"), (STATISTICS, "epsilon = 3.0", "epsilon")],
    ids=["column", "budget"],
)
def test_check_fails_on_unusable_data(check, study, settings, cause):
    result = check(study, settings=settings)
    assert result.exit_code == 1
    assert cause in " ".join(result.output.split())


def test_check_applies_the_budget_of_another_name_for_the_data(check, tmp_path):
    result = check(STATISTICS, sections=f'\n[data.limited]\nsource = "table"\npath = "{tmp_path}/0.csv"\nepsilon = 1.0')
    assert result.exit_code == 1
    assert "[data.limited]" in result.output


def test_check_at_a_site_outside_the_analysis_reads_no_data(check):
    sites = 'privacy.sites = ["node1", "node2"]\nprivacy.trusted_sites = true\n[task]'
    assert check(STATISTICS.replace("weight", "height").replace("[task]", sites)).exit_code == 0


@pytest.mark.release
@pytest.mark.parametrize("parts", [1, 3])
def test_simulated_example_equals_the_pooled_correlations(tmp_path, parts):
    tables = [write_table(tmp_path / f"{n}.csv", part) for n, part in enumerate(np.array_split(VALUES, parts))]
    data = [part for table in tables for part in ("--data", table)]
    result = run("simulate", EXAMPLE, "--code", EXAMPLES, *data, "--plots", tmp_path / "out")
    assert result.exit_code == 0, result.output
    assert "Pearson" in result.output
    columns = json.loads((tmp_path / "out" / "result.json").read_text())["tables"]["correlation"]["columns"]
    np.testing.assert_allclose([columns[name] for name in columns["variable"]], np.corrcoef(VALUES.T), rtol=1e-12)


@pytest.mark.release
def test_simulation_with_too_few_rows_fails(tmp_path):
    result = run("simulate", EXAMPLE, "--code", EXAMPLES, "--data", write_table(tmp_path / "t.csv", VALUES[:20]))
    assert result.exit_code == 1
    assert "fewer than 30" in " ".join(result.output.split())


@pytest.mark.parametrize(
    "flags", ["--rounds 2", "--alpha 1", "--strategy mean", "--data table:a", "--sites 3 --data table:b"]
)
def test_simulate_rejects_a_flag_without_effect(flags):
    result = run("simulate", EXAMPLE, "--data", "table:a", *flags.split())
    assert result.exit_code == 1
    assert flags.split()[0] in result.output


def test_dates_select_rows_and_are_printed_as_dates(tmp_path):
    days = [date(2020, 12, 1) + timedelta(row) for row in range(300)]
    (tmp_path / "t.csv").write_text("day\n" + "".join(f"{day} 12:00\n" for day in days))

    def simulate(where):
        (tmp_path / "dates.toml").write_text(
            'name = "dates"\nprivacy.exchange = "sum"\n[task]\nkind = "analysis"\nname = "statistics"\ndata = "table"\n'
            f'[task.options]\nnumbers = ["day"]\nwhere.day = {where}\nanalyses = [{{ method = "summary" }}]'
        )
        return CliRunner().invoke(main, ["simulate", str(tmp_path / "dates.toml"), f"--data=table:{tmp_path}/t.csv"])

    output = simulate('{ from = "2021-01-01", to = "2021-01-31" }').output
    assert ("31 rows" in output, "2021-01-16" in output) == (True, True), output
    assert simulate("{ from = 2021 }").exit_code == 1
