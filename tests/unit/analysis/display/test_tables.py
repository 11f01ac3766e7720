"""Result tables as text and as charts."""

import math
import random

import msgspec
import pytest
from msgspec.structs import replace

from appliance.analysis.display.numbers import format_estimate, format_p, format_percent
from appliance.analysis.display.tables import MAX_ROWS, display_table
from appliance.analysis.result import ResultTable
from appliance.node.api.results import add_inference
from tests.unit.node.api.results import EXTREME, SITES, TYPICAL, survival


def _display(table, name="name"):
    return display_table(name, add_inference(table), SITES)


def test_cox_table_shows_hazard_ratios_and_plots_their_logarithms():
    shown = _display(TYPICAL["cox"], "cox")
    assert (shown.title, shown.facts) == ("cox: death", "3 sites, 2982 rows, 0 left out, 1272 events")
    assert shown.rows[1:] == [
        ["grade", "1.513", "1.319 to 1.735", "<0.001"],
        ["hormon=1", "0.989", "0.830 to 1.178", "0.90"],
    ]
    assert shown.forest.terms[1].estimate == 0.414
    assert all(math.exp(position) == pytest.approx(float(label)) for position, label in shown.forest.ticks)


def test_forest_omits_the_intercept_and_limits_its_axis():
    forest = _display(EXTREME["logistic"]).forest
    assert "intercept" not in [term.name for term in forest.terms]
    assert forest.high < 10 < forest.terms[-1].lower


def test_summary_has_a_column_for_each_group_and_keeps_suppressed_counts():
    shown = _display(TYPICAL["summary"])
    assert shown.headings[1:] == ["all", "hormon=0", "hormon=1"]
    assert [(row[0].strip(), row[2]) for row in shown.rows] == [
        ("rows", "1491"),
        ("age", ""),
        ("mean (SD)", "55.1 (12.9)"),
        ("median [Q1, Q3]", "54.5 [45, 65]"),
        ("grade, n (%)", ""),
        ("2", "794 (53.7)"),
        ("missing", "<10"),
        ("(missing)", "12"),
    ]


def test_survival_is_short_and_has_medians_and_the_test():
    shown = _display(survival({"low": 0.0001, "high": math.log(2) / 999.5}, step=1))
    assert len(shown.rows) <= 16
    assert [curve.median(1) for curve in shown.survival.curves] == ["", "1000"]
    assert "p < 0.001" in shown.survival.test


def test_hidden_number_at_risk_is_marked_as_a_bound():
    chart = _display(TYPICAL["survival"]).survival
    at_risk = dict(zip((time for time, _ in chart.ticks), chart.curves[0].at_risk, strict=True))
    assert (at_risk[600], at_risk[1200]) == ("1346", "≤1215")
    assert chart.note


@pytest.mark.parametrize("is_ratio", [False, True])
@pytest.mark.parametrize(("estimate", "error"), [(2.5e-8, 3e-9), (0.01, 1e-5), (-7.0, 0.01), (12.0, 9.0), (0.3, 5.0)])
def test_rounded_interval_keeps_its_order_and_size(estimate, error, is_ratio):
    bounds = estimate - 2 * error, estimate + 2 * error
    _, interval = format_estimate(estimate, *bounds, is_ratio=is_ratio)
    lower, upper = map(float, interval.split(" to "))
    assert lower < upper
    assert [lower, upper] == pytest.approx([math.exp(each) if is_ratio else each for each in bounds], rel=0.01)


def test_rounding_never_gives_a_false_zero_or_one():
    assert [format_p(1e-30), format_p(0.0496), format_p(0.9999)] == ["<0.001", "0.050", ">0.99"]
    assert [format_percent(each) for each in (0, 1e-5, 0.99999, 1)] == ["0.0", "<0.1", ">99.9", "100.0"]


def test_table_with_further_columns_is_shown_whole():
    table = replace(TYPICAL["cox"], columns=TYPICAL["cox"].columns | {"own": [1, 2, 3]})
    assert "own" in _display(table).headings


def test_long_table_of_a_plug_in_says_that_it_is_cut():
    shown = _display(ResultTable({"x": list(range(1000))}))
    assert len(shown.rows) == MAX_ROWS
    assert "1,000" in shown.notes[0]


@pytest.mark.slow
def test_any_columns_and_details_under_any_method_can_be_displayed():
    generator = random.Random(0)
    values = [None, True, "", "text", "hidden", 0, -1, 0.5, 5e-324, 1.7e308, -1.7e308, 10**400]
    tables = [TYPICAL["cox"], TYPICAL["summary"], EXTREME["linear"], survival({"a": 1e-4, "b": 1e-3}, step=1200)]
    for _ in range(1500):
        table = generator.choice(tables)
        columns = {key: list(cells) for key, cells in table.columns.items() if generator.random() > 0.03}
        for cells in columns.values():
            if generator.random() < 0.2:
                cells[generator.randrange(len(cells))] = generator.choice(values)
        details = table.details | {generator.choice([*table.details, "note", "log_rank_p"]): generator.choice(values)}
        method = generator.choice([table.method] * 6 + ["cox", "linear", "survival", "summary", "count"])
        shown = _display(replace(table, columns=columns, details=details, method=method))
        assert all(len(row) == len(shown.headings) for row in shown.rows)
        assert msgspec.json.decode(msgspec.json.encode(shown), type=type(shown)) == shown
