"""The options of ``statistics`` are validated with the study file, and errors name the key."""

import re
from pathlib import Path

import pytest

from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.common.errors import ConfigurationError
from appliance.study_setup.study_file import parse_valid_study, render_study

STUDY = """
name = "breast"

[task]
kind = "analysis"
name = "statistics"
data = "patients"

[task.options]
numbers = ["age", "nodes", "grade", "dtime"]
categories = { hormon = [0, 1], death = [0, 1] }
where = { age = { from = 18 } }     # ranges and lists of values
analyses = [
  { method = "summary", by = "hormon" },
  { method = "logistic", outcome = "death", terms = ["age", "nodes", "hormon"] },
  { method = "survival", time = "dtime", event = "death", by = "hormon", step = 30, until = 3650 },
  { method = "cox", time = "dtime", event = "death", terms = ["age", "nodes", "grade", "hormon"] },
]

[privacy]
exchange = "sum"
"""
PATH = Path("study.toml")


def test_example_is_accepted_and_rendered():
    study = parse_valid_study(STUDY, PATH)
    assert parse_valid_study(render_study(study), PATH) == study


def test_tables_are_named_after_their_method_unless_they_have_a_name():
    analyses = [{"method": "count"}, {"method": "count", "name": "Total"}, {"method": "count"}]
    parsed = parse_options({"numbers": ["age"], "analyses": analyses})
    assert [each.name for each in parsed.analyses] == ["count", "Total", "count-2"]


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [
        ("numbers =", "number =", "number"),
        ('["age", "nodes", "grade", "dtime"]', '["age", 1]', "numbers"),
        ('"grade", "dtime"]', '"grade", "dtime", "death"]', "numbers"),
        ("hormon = [0, 1]", "hormon = 2", "categories.hormon"),
        ("hormon = [0, 1]", "hormon = [1, 1.0]", "categories.hormon"),
        ("hormon = [0, 1]", 'hormon = ["no", "no "]', "categories.hormon"),
        ("hormon = [0, 1]", f"hormon = {list(range(21))}", "analyses[0].by"),
        ("hormon = [0, 1]", "hormon = [0]", "analyses[1].terms"),
        ("death = [0, 1]", "death = [0, 1, 2]", "analyses[1].outcome"),
        ("age = { from = 18 }", "weight = { to = 1 }", "where.weight"),
        ("age = { from = 18 }", "hormon = [2]", "where.hormon"),
        ("age = { from = 18 }", "hormon = { to = 1 }", "where.hormon"),
        ("age = { from = 18 }", 'age = ["old"]', "where.age"),
        ("age = { from = 18 }", "age = 18", "where.age"),
        ("from = 18", "min = 18", "where.age.min"),
        ("from = 18", 'from = "18"', "where.age.from"),
        ("from = 18", "from = 18, to = 17", "where.age"),
        ('"summary"', '"anova"', "analyses[0].method"),
        ('"summary",', '"summary", name = "COX",', "analyses[3].name"),
        ('"summary",', '"summary", name = "../a",', "analyses[0].name"),
        ('"summary", by = "hormon"', '"summary", by = "age"', "analyses[0].by"),
        ('"logistic"', '"linear"', "analyses[1].outcome"),
        ('["age", "nodes", "hormon"]', '["age", "age"]', "analyses[1].terms"),
        ('["age", "nodes", "hormon"]', '["death"]', "analyses[1].terms"),
        ('["age", "nodes", "hormon"]', '["weight"]', "analyses[1].terms"),
        ('["age", "nodes", "hormon"]', "[]", "analyses[1].terms"),
        ('event = "death", by', 'event = "grade", by', "analyses[2].event"),
        ("step = 30, ", "", "analyses[2].step"),
        ("step = 30", "step = 0", "analyses[2].step"),
        ("step = 30", "step = 0.01", "analyses[2].step"),
        ('"cox",', '"cox", by_site = true,', "analyses[3].by_site"),
    ],
)
def test_invalid_option_is_named(old, new, key):
    with pytest.raises(ConfigurationError, match=re.escape(f"task.options.{key}: ")):
        parse_valid_study(STUDY.replace(old, new), PATH)


def test_statistics_without_kind_is_rejected():
    with pytest.raises(ConfigurationError, match=r"task\.kind"):
        parse_valid_study(STUDY.replace('kind = "analysis"', ""), PATH)


@pytest.mark.parametrize("method", ["linear", "cox", "survival"])
def test_inference_on_any_cells_gives_finite_numbers_or_none(method):
    cells = [None, "text", 0, -1, 0.5, 1e-320, 1e299, 10**400]
    values, errors = [a for a in cells for _ in cells], cells * len(cells)
    columns = {"estimate": values, "survival": values, "std_error": errors}
    table = with_inference(ResultTable(columns, method=method, details={"residual_df": 3, "log_rank": "text"}))
    assert all(cell is None or abs(cell) < 1e308 for cell in table.columns["lower"] + table.columns.get("p", []))
