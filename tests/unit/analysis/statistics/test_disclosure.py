"""The disclosure rules: what the totals of a transcript contain, and what a result shows."""

import itertools
from functools import partial

import numpy as np
import pandas as pd
import pytest
from scipy.optimize import Bounds, LinearConstraint, milp

from appliance.analysis.statistics.disclosure import describe_totals, describe_where
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.statistics.suppression import suppress_margin, suppress_table
from tests.unit.analysis.statistics.sites import CURVES, DECLARED, OUTCOMES, analyze, model, patients

pytestmark = pytest.mark.slow

PATIENTS = patients()
BY_ARM, BY_STAGE = {"method": "summary", "by": "arm"}, {"method": "summary", "by": "stage"}
SMALL_STUDY = {"numbers": ["x", "y"], "categories": DECLARED["categories"]}
analyze_1 = partial(analyze, version=1)
"""For the tests that know each sum's position. ``test_differencing`` has those of version 2."""


def changed(frame, rows, **values):
    frame = frame.astype(dict.fromkeys(values, float))
    frame.loc[rows, list(values)] = list(values.values())
    return frame


def discloses_sum(outcome, values):
    """Return whether one of the plain sums, less up to three others, is the sum of these values."""
    sums = [floats for totals in outcome.transcript.sums if len(floats := np.frombuffer(totals.floats))]
    totals = np.concatenate([[0], *(each if len(each) < 9 else [] for each in sums[:3])])
    rests = np.array([sum(each) for each in itertools.combinations_with_replacement(totals, 3)])
    return np.isclose(totals[:, None] - rests, values.sum(), rtol=0, atol=1e-10).any()


@pytest.mark.parametrize("size", [1, 9, 10])
def test_small_group_is_summed_neither_directly_nor_as_the_rest_of_the_overall_group(size):
    frame = changed(PATIENTS.assign(stage=PATIENTS.stage % 2), range(size), stage=2)
    outcome = analyze(frame, BY_STAGE, numbers=["x"], categories={"stage": [0, 1, 2]})
    assert discloses_sum(outcome, frame.x[:size]) == (size == 10)
    means = outcome.frame("summary").query("variable == 'x'")["mean"]
    assert list(means.notna()) == [True, True, size == 10, size == 10]


@pytest.mark.parametrize("size", [9, 10])
def test_number_with_few_values_other_than_0_is_not_summed(size):
    frame = changed(PATIENTS, range(size, 600), x=0)
    outcome = analyze(frame, {"method": "summary"}, model("linear", ["x"]), **SMALL_STUDY)
    assert discloses_sum(outcome, frame.x) == (size == 10)


@pytest.mark.parametrize("size", [1, 9, 10])
@pytest.mark.parametrize("column", ["y", "arm"])
def test_few_incomplete_rows_or_rows_without_a_group_affect_no_total(column, size):
    frame = changed(PATIENTS, range(size), **{column: np.nan})
    analyses = {"method": "summary", "by": "arm"}, {"method": "count", "by": "stage"}, model("cox", ["x", "y"])
    a, b = (analyze(each, *analyses, **DECLARED) for each in (frame, changed(frame, range(size), x=7, stage=0, dead=1)))
    assert (a.transcript == b.transcript) == (size < 10)
    if size < 10:
        assert {(table.rows, table.rows_left_out) for table in a.tables.values()} == {(600 - size, "<10")}
    else:
        assert a.tables["summary"].rows == 600


@pytest.mark.parametrize("size", [3, 10])
def test_summary_and_regression_never_differ_by_few_rows_of_a_group(size):
    treated, controls = PATIENTS.index[PATIENTS.arm == 1][:size], PATIENTS.index[PATIENTS.arm == 0][:30]
    frame = changed(PATIENTS, [*treated, *controls], y=np.nan)
    outcome = analyze_1(frame, BY_ARM, model("linear", ["x", "arm"]), **SMALL_STUDY)
    summed_by_both = frame.x[(frame.arm == 1) & frame.y.notna()].sum()
    assert np.isclose(outcome.floats, summed_by_both + frame.x[treated].sum()).any() == (size == 10)
    assert outcome.tables["summary"].rows_left_out == (0 if size == 10 else 33)
    assert ("note" in outcome.tables["summary"].details) == (size < 10)


def test_counts_of_two_tables_do_not_reveal_a_small_count():
    incomplete = [*PATIENTS.index[PATIENTS.dead == 1][:2], *PATIENTS.index[PATIENTS.dead == 0][:30]]
    frame = changed(changed(PATIENTS, incomplete, z=np.nan), [599], stage=np.nan)
    tables = analyze(frame, BY_STAGE, model("cox"), **DECLARED).tables
    assert (tables["summary"].rows_left_out, tables["cox"].rows_left_out) == ("<10", "hidden")
    assert tables["cox"].details["events"] == "hidden"


NINE = range(9)
REFUSALS = {
    "x, z, arm need 25": (PATIENTS[:24], OUTCOMES),
    "arm=1 has": (changed(PATIENTS.assign(arm=0), NINE, arm=1), OUTCOMES),
    "arm=0 has": (changed(PATIENTS.assign(arm=1), NINE, arm=0), OUTCOMES),
    "z=1;": (changed(PATIENTS.assign(z=1), NINE, z=0), OUTCOMES),
    "dead=1 has": (changed(PATIENTS.assign(dead=0), NINE, dead=1), ["logistic", "cox"]),
    "dead=0 has": (changed(PATIENTS.assign(dead=1), NINE, dead=0), ["logistic"]),
    "visits is": (changed(PATIENTS.assign(visits=0), NINE, visits=4), ["poisson"]),
    "differ in": (PATIENTS.assign(z=PATIENTS.arm ^ (PATIENTS.index < 9)), OUTCOMES),
}


@pytest.mark.parametrize("cause", REFUSALS)
def test_regression_with_too_few_rows_is_refused_before_any_value_is_summed(cause):
    frame, methods = REFUSALS[cause]
    outcome = analyze(frame, *map(model, methods), **DECLARED)
    assert all(cause in table.error for table in outcome.tables.values())
    assert not len(outcome.floats)


def test_rare_combination_of_values_is_accepted():
    """Most clinical models have one. The approver is told of its risk."""
    frame = changed(PATIENTS.assign(z=(PATIENTS.y > 1) * (1 - PATIENTS.arm)), [0, 1], z=1, arm=1)
    assert not any(table.error for table in analyze(frame, *map(model, OUTCOMES), **DECLARED).tables.values())


def test_summary_group_and_regression_never_differ_by_a_row_if_the_group_is_no_term():
    """All complete rows are in one group, as with a test that only men have."""
    frame = PATIENTS.assign(z=PATIENTS.z.where(PATIENTS.arm == 1))
    frame = changed(frame, frame.index[frame.arm == 1][:1], z=np.nan)
    outcome = analyze_1(frame, BY_ARM, {"method": "logistic", "outcome": "dead", "terms": ["x", "z"]}, **DECLARED)
    assert discloses_sum(outcome, frame.dropna().x)
    assert not discloses_sum(outcome, frame.x[frame.arm == 1])


def test_fewer_than_ten_rows_give_only_counts():
    outcome = analyze_1(PATIENTS[:9], {"method": "count", "by": "arm"}, BY_ARM, CURVES, model("cox"), **DECLARED)
    assert outcome.tables["count"].columns["count"] == ["<10"] * 3
    assert [name for name, table in outcome.tables.items() if not table.error] == ["count"]
    assert (len(outcome.transcript.sums), len(outcome.floats)) == (2, 0)


def test_small_count_is_in_the_totals_but_hidden_alike_in_every_table():
    frame = changed(PATIENTS.assign(stage=PATIENTS.stage % 2), range(3), stage=2)
    outcome = analyze_1(frame, {"method": "count", "by": "stage"}, BY_STAGE, BY_ARM, **SMALL_STUDY)
    assert list(outcome.integers[1][:4]) == [*frame.stage.value_counts(sort=False).sort_index(), 0]
    expected = [(frame.stage == 0).sum(), "hidden", "<10"]
    by_stage, by_arm = outcome.frame("summary"), outcome.frame("summary-2").query("variable == 'stage'")
    assert outcome.tables["count"].columns["count"] == [600, *expected]
    assert list(by_stage.query("variable in ('rows', 'x')")["count"]) == [600, *expected] * 2
    assert list(by_arm.query("group == 'all'")["count"]) == expected
    crossed = by_stage.query("variable == 'arm' and group != 'all'")["count"].to_numpy().reshape(2, 3)
    assert crossed.T.ravel().tolist() == list(by_arm.query("group != 'all'")["count"])
    assert by_arm.percent[by_arm["count"].isin(["<10", "hidden"])].isna().all()


def test_few_missing_values_follow_from_no_count_or_percentage():
    frame = changed(PATIENTS, range(2), x=np.nan, stage=np.nan)
    table = analyze(frame, {"method": "summary"}, **SMALL_STUDY).frame("summary").set_index("variable")
    assert list(table.loc["x", ["count", "missing"]]) == ["hidden", "<10"]
    assert "hidden" in list(table.loc["stage", "count"])
    assert list(table.loc["stage", "percent"].dropna()) == pytest.approx(list(table.loc["stage", "count"][:2] / 6))


def can_differ(values, shown, cell):
    """Return whether another table of integers, with the same published cells, differs in ``cell``."""
    rows, columns = values.shape
    sums = [np.r_[np.ones(size - 1), -1] for size in values.shape]
    margins = LinearConstraint(np.vstack([np.kron(np.eye(rows), sums[1]), np.kron(sums[0], np.eye(columns))]), 0, 0)
    limits = [{"<10": (0, 9), "hidden": (0, np.inf)}.get(each, (each, each)) for row in shown for each in row]
    objective, bounds = np.eye(values.size)[cell], Bounds(*np.transpose(limits))
    return any(
        abs(milp(sign * objective, constraints=margins, bounds=bounds, integrality=1).fun) != values.flat[cell]
        for sign in (1, -1)
    )


def test_no_small_cell_follows_from_the_published_cells_and_margins():
    random = np.random.default_rng(0)
    for _ in range(40):
        counts = random.choice([0, 0, 1, 9, 10, 11, 25, 40, 70, 300], random.integers(1, 5, 2))
        values = np.pad(counts, (0, 1))
        values[-1] = values.sum(axis=0)
        values[:, -1] = values.sum(axis=1)
        shown = suppress_table(counts.tolist())
        cells = [each for row in shown for each in row]
        assert all(
            each in {"hidden", value if value >= 10 else "<10"} for each, value in zip(cells, values.flat, strict=True)
        )
        assert all(can_differ(values, shown, cell) for cell, each in enumerate(cells) if each == "<10"), counts


@pytest.mark.parametrize(
    ("counts", "shown"),
    [
        ([50, 20, 30], [50, 20, 30]),
        ([50, 20, 0], [50, "hidden", "<10"]),
        ([50, 0, 1, 20], [50, "<10", "<10", "hidden"]),
        ([50, 10, 0], ["hidden", "hidden", "<10"]),
        ([9, 9], ["hidden", "hidden"]),
    ],
)
def test_margin_hides_a_second_cell(counts, shown):
    assert suppress_margin(counts) == shown


def test_result_depends_on_no_minimum_or_maximum_and_totals_on_no_time_within_a_step():
    extremes = changed(changed(PATIENTS, [PATIENTS.time.idxmax()], time=1e6), [PATIENTS.time.idxmin()], time=0.25)
    a, b = (analyze_1(each, CURVES | {"until": 2000}, **DECLARED).frame("survival") for each in (PATIENTS, extremes))
    assert a.equals(b)
    rounded = PATIENTS.assign(time=np.ceil(PATIENTS.time / 10) * 10)
    assert analyze_1(rounded, CURVES, **DECLARED).transcript == analyze_1(PATIENTS, CURVES, **DECLARED).transcript
    summary = analyze_1(PATIENTS, BY_ARM, **SMALL_STUDY)
    published = summary.frame("summary")[["mean", "sd", "q1", "median", "q3"]].to_numpy(float).ravel()
    assert not np.isclose(np.r_[published, summary.floats][:, None], [PATIENTS.x.min(), PATIENTS.x.max()]).any()


def test_survival_counts_are_exact_in_the_totals_and_suppressed_in_the_result():
    outcome = analyze_1(PATIENTS, CURVES, **DECLARED)
    observed = PATIENTS[PATIENTS.time <= 300]
    expected = np.zeros((2, 31, 2), int)
    np.add.at(expected, (observed.arm, np.ceil(observed.time / 10).astype(int), observed.dead), 1)
    assert [list(each) for each in outcome.integers] == [
        [600, 600],
        list(np.bincount(PATIENTS.arm)),
        list(expected.flat),
    ]
    assert 1 in expected
    for _, curve in outcome.frame("survival").groupby("group"):
        counts = curve[["at_risk", "events", "censored"]].apply(pd.to_numeric, errors="coerce")
        assert counts.min(axis=None) >= 10
        assert counts.at_risk.dropna().diff().max() <= -10
        assert counts.events.isna().equals(counts.censored.isna())


ANALYSES = [{"method": "count", "by": "arm"}, BY_ARM, CURVES, *map(model, OUTCOMES), model("linear", by_site=True)]


@pytest.mark.parametrize("analysis", ANALYSES, ids=lambda each: each["method"])
def test_description_names_exactly_the_columns_that_affect_the_totals(analysis):
    words = " ".join(describe_totals(parse_options(DECLARED | {"analyses": [analysis]}))[:2]).translate(
        {44: 32, 46: 32}
    )
    frame = PATIENTS[:200].assign(site=0)
    totals = analyze(frame, analysis, **DECLARED).transcript.sums
    for column in (*DECLARED["numbers"], *DECLARED["categories"]):
        other = analyze(frame.assign(**{column: PATIENTS[column][200:400].to_numpy()}), analysis, **DECLARED)
        assert (other.transcript.sums != totals) == (column in [word.strip("():;") for word in words.split()]), column


@pytest.mark.parametrize("method", OUTCOMES)
def test_regression_has_the_described_totals_and_no_others(method):
    outcome = analyze_1(PATIENTS, model(method, ["x", "stage"]), **DECLARED)
    sizes = [(len(totals.integers) // 8, len(totals.floats) // 8) for totals in outcome.transcript.sums]
    rows, pairs, sums = (2, 0), (1 + (2 + 2 + 3) ** 2, 0), (0, 1 + 3)
    coefficients = 3 if method == "cox" else 4
    iteration = (0, 1 + coefficients + coefficients * (coefficients + 1) // 2)
    if method == "linear":
        assert sizes == [rows, pairs, sums, iteration, (0, 1 + coefficients)]
    else:
        before = [rows, pairs] if method == "cox" else [rows, pairs, sums]
        assert sizes[: len(before)] == before
        assert set(sizes[len(before) :]) == {iteration, (0, 3 * iteration[1])}


def test_summary_has_the_described_totals_and_no_others():
    outcome = analyze_1(PATIENTS, {"method": "summary"}, numbers=["visits"], categories={"stage": [0, 1, 2]})
    visits, (rows, counts, *searches) = PATIENTS.visits, outcome.integers
    assert [*rows, *counts] == [600] * 4 + [(visits != 0).sum(), (visits != 1).sum(), *np.bincount(PATIENTS.stage)]
    assert outcome.floats == pytest.approx([visits.sum(), 0, 599 * visits.var()], abs=1e-9)
    assert [len(each) % 63 for each in searches] == [0] * 7
    assert set(np.concatenate(searches)) <= {0, *np.bincount(visits).cumsum()}


def test_where_is_described_with_escapes():
    where = {"x": {"from": 18, "to": 65.5}, "a\x1b": [True]}
    options = {"numbers": ["x"], "categories": {"a\x1b": [False, True]}, "analyses": [{"method": "summary"}]}
    assert describe_where(parse_options(options)) == "all rows"
    text = describe_where(parse_options(options | {"where": where}))
    assert text.endswith(" is true, and x from 18 to 65.5")
    assert all(map(str.isprintable, [text, *describe_totals(parse_options(options))]))
