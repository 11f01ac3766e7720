"""No sums of values differ by 1 to 9 rows, within a study or after following its advice."""

import numpy as np
import pytest

from appliance.analysis.statistics.differencing import find_short_combination
from appliance.analysis.statistics.disclosure import describe_risks
from appliance.analysis.statistics.option_parsing import parse_options
from tests.unit.analysis.statistics.sites import CURVES, DECLARED, OUTCOMES, analyze, model, patients

pytestmark = pytest.mark.slow
PATIENTS = patients().assign(age=np.arange(600) // 3)
COLUMNS = DECLARED | {"numbers": [*DECLARED["numbers"], "age"]}
SUMMARY = {"method": "summary", "variables": ["x", "y"]}


def cut(**cuts):
    return {"derived": {name: {"of": "age", "cuts": each} for name, each in cuts.items()}}


def studies(gap):
    """Yield studies in which groups differ by the rows of ``gap`` years, of three rows each."""
    near, ranges = cut(a=[65], b=[65 + gap]), [{"age": {"from": age}} for age in (65, 65 + gap)]
    yield [SUMMARY | {"by": "a"}, SUMMARY | {"by": "b"}], near
    yield [{"method": "summary"}], near
    yield [{"method": "count", "by": "a"}, {"method": "count", "by": "b"}], near
    yield [CURVES | {"by": "a"}, model("cox", ["b"])], near
    yield [SUMMARY | {"by": "a"}], cut(a=[65, 65 + gap])
    yield [SUMMARY | {"by": "a"}, SUMMARY | {"by": "b"}], cut(a=[30, 65, 150], b=[15, 65 + gap, 120])
    yield [model("linear", by="a"), model("linear", where=ranges[1])], cut(a=[65])
    yield [SUMMARY, SUMMARY | {"where": {"age": {"from": gap}}}], {}
    yield [SUMMARY, SUMMARY | {"where": {"age": {"to": 64}}}, SUMMARY | {"where": ranges[1]}], {}
    for analysis in (CURVES, *map(model, OUTCOMES)):
        yield [analysis | {"where": each} for each in ranges], {}


@pytest.mark.parametrize("number", range(len([*studies(1)])))
@pytest.mark.parametrize("gap", [1, 3, 20])
def test_groups_that_differ_by_few_rows_are_refused_before_any_value_is_summed(gap, number):
    analyses, more = [*studies(gap)][number]
    outcome = analyze(PATIENTS, *analyses, **COLUMNS, **more)
    assert {bool(table.error) for table in outcome.tables.values()} == {gap < 20}
    assert gap == 20 or not len(outcome.floats)


@pytest.mark.parametrize("method", OUTCOMES)
def test_version_2_refuses_site_estimates_if_the_rest_would_be_a_small_site(method):
    frame = PATIENTS.assign(site=np.searchsorted([300, 595], PATIENTS.index, "right"))
    outcome = analyze(frame, model(method, site_estimates=True), **COLUMNS, version=2)
    assert all(table.error for table in outcome.tables.values())
    assert not len(outcome.floats)
    assert not analyze(frame, model(method), **COLUMNS).tables[method].error


def test_review_says_when_results_by_site_are_released():
    for is_released in (False, True):
        lines = describe_risks(parse_options(COLUMNS | {"analyses": [model("cox", site_estimates=is_released)]}))
        assert any("results by site are released" in line for line in lines) == is_released


def test_rare_value_leaves_no_mean_behind_and_merging_it_keeps_the_rows():
    frame = PATIENTS.assign(stage=np.where(PATIENTS.index, PATIENTS.stage % 2, 2))
    first = analyze(frame, SUMMARY, CURVES, model("cox", ["stage"]), **COLUMNS)
    assert not len(first.floats)
    assert "derived" in first.tables["cox"].error
    assert "where" not in first.tables["cox"].error
    merged = {"s": {"of": "stage", "merge": [[0], [1, 2]]}}
    second = analyze(frame, {"method": "summary"}, CURVES, model("cox", ["s"]), **COLUMNS, derived=merged)
    assert {table.rows for table in second.tables.values()} == {600}


def test_advice_after_a_failed_fit_keeps_the_rows():
    frame = PATIENTS.assign(z=2 * PATIENTS.x.where(PATIENTS.index > 0))
    first = analyze(frame, SUMMARY, model("linear"), **COLUMNS)
    assert "require" in first.tables["linear"].error
    second = analyze(frame, SUMMARY, model("linear", ["x", "arm"], require=["z"]), **COLUMNS)
    assert first.tables["summary"].columns == second.tables["summary"].columns
    assert second.tables["linear"].rows == 599


def test_summary_group_and_regression_never_differ_by_a_row_if_the_group_is_no_term():
    frame = PATIENTS.assign(z=PATIENTS.z.where(PATIENTS.arm == 1))
    frame.loc[frame.index[frame.arm == 1][0], "z"] = np.nan
    floats = analyze(frame, SUMMARY | {"by": "arm"}, model("logistic", ["x", "z"]), **COLUMNS).floats
    assert np.isclose(floats, frame.dropna().x.sum()).any()
    assert not np.isclose(floats, frame.x[frame.arm == 1].sum()).any()


@pytest.mark.parametrize("size", [3, 10])
@pytest.mark.parametrize(
    "options",
    [
        {"terms": ["x", "arm"]},
        {"terms": ["x"], "require": ["arm"]},
        {"terms": ["x", "flag"]},
        {"terms": ["x", "code"]},
        {"terms": ["x"], "require": ["flag"]},
    ],
)
def test_summary_keeps_its_rows_and_withholds_only_a_mean_that_differs_from_a_models_sum_by_few(options, size):
    frame = PATIENTS.assign(flag=PATIENTS.arm, code=PATIENTS.arm + 1)
    frame.loc[[*frame.index[frame.arm == 1][:size], *frame.index[frame.arm == 0][:30]], "y"] = np.nan
    summary = {"method": "summary", "by": "arm", "variables": ["x", "z"]}
    outcome = analyze(
        frame, summary, model("linear") | options, **COLUMNS | {"numbers": ["x", "y", "z", "flag", "code"]}
    )
    table = outcome.frame("summary").set_index("variable")
    assert (outcome.tables["summary"].rows, table["median"].notna().sum()) == (600, 6)
    assert table["mean"]["z"].notna().all()
    assert list(table["mean"]["x"].notna()) == [True, size == 10, size == 10]
    assert np.isclose(outcome.floats, frame.x[frame.arm == 1].sum()).any() == (size == 10)


@pytest.mark.parametrize(("derived", "usual"), [({"of": "x", "minus": "age"}, 0), ({"of": "age", "per": 10}, 1)])
def test_number_is_not_summed_if_its_source_differs_from_0_or_1_in_few_rows(derived, usual):
    frame = PATIENTS.assign(age=np.where(PATIENTS.index, usual, 37.25))
    for analysis in ({"method": "summary", "variables": ["d"]}, model("linear", ["d"])):
        assert not len(analyze(frame, analysis, **COLUMNS, derived={"d": derived}).floats)


def test_proportional_hazards_are_tested_if_few_rows_are_censored():
    outcome = analyze(PATIENTS.assign(dead=(PATIENTS.index > 8) * 1), model("cox", ph_test=True), **COLUMNS)
    assert outcome.tables["cox"].tests
    assert not np.isclose(outcome.floats, PATIENTS.time.sum()).any()


def test_search_finds_close_cuts_of_two_partitions_and_nothing_else():
    random, rows = np.random.default_rng(0), np.arange(400)
    for _ in range(300):
        cuts = [np.sort(random.choice(rows[1:], random.integers(1, 6), replace=False)) for _ in range(2)]
        sets = np.array(
            [np.searchsorted(each, rows, "right") == code for each in cuts for code in range(len(each) + 1)], int
        )
        is_close = np.diff(np.unique([0, *cuts[0], *cuts[1], 400])).min() < 10
        assert bool(find_short_combination(sets @ sets.T)) == is_close, cuts


def test_search_that_does_not_end_clears_no_set(monkeypatch):
    gram = np.array([[100, 60], [60, 60]])
    assert not find_short_combination(gram)
    monkeypatch.setattr("appliance.analysis.statistics.differencing._MAX_SWEEPS", 1)
    assert find_short_combination(gram) == [0, 1]
