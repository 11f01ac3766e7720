"""The results equal those of statsmodels, lifelines and NumPy on the pooled rows."""

import json
import os
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from lifelines import CoxPHFitter, KaplanMeierFitter, datasets
from lifelines.statistics import multivariate_logrank_test
from numpy.testing import assert_allclose

from appliance.analysis.statistics.inference import with_inference
from appliance.common.errors import OperatorError
from tests.unit.analysis.statistics.sites import CURVES, DECLARED, OUTCOMES, analyze, model, patients, with_sites

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning:lifelines")]
FAMILIES = {"logistic": sm.families.Binomial(), "poisson": sm.families.Poisson()}
PATIENTS = patients()
COMPARISONS = 3
"""The sums that compare a first study with earlier ones."""


def design_of(frame, terms, categories):
    columns = {}
    for term in terms:
        values = categories.get(term)
        columns |= {f"{term}={value}": frame[term] == value for value in values[1:]} if values else {term: frame[term]}
    return pd.DataFrame(columns).astype(float)


def assert_equals_pooled(frame, analysis, numbers, categories):
    outcome = analyze(frame, analysis, numbers=numbers, categories=categories)
    method = analysis["method"]
    table, frame = outcome.frame(method), frame.dropna(subset=[*numbers, *categories])
    design = design_of(frame, analysis["terms"], categories)
    if method == "cox":
        pooled = design.assign(t=frame[analysis["time"]], e=frame[analysis["event"]], site=frame.site)
        pooled["e"] = pooled.e == categories[analysis["event"]][1]
        fit = CoxPHFitter().fit(pooled, "t", "e", strata="site", fit_options={"precision": 1e-13, "r_precision": 1e-20})
        estimates, errors, likelihood = fit.params_, fit.standard_errors_, fit.log_likelihood_
        limits, p = fit.confidence_intervals_, fit.summary.p
    else:
        if analysis.get("by_site"):
            full = design.join(pd.get_dummies(frame.site, dtype=float))
        else:
            full = design = sm.add_constant(design).rename(columns={"const": "intercept"})
        y = frame[analysis["outcome"]]
        if method == "linear":
            fit = sm.OLS(y, full).fit()
        else:
            # statsmodels takes the errors from the weights before its last step.
            glm = sm.GLM(y, full, FAMILIES[method])
            fit = glm.fit(start_params=glm.fit(tol=1e-10, maxiter=20).params, maxiter=2)
        estimates, errors, limits, p = (
            x.loc[design.columns] for x in (fit.params, fit.bse, fit.conf_int(), fit.pvalues)
        )
        likelihood = fit.llf
    assert list(table.term) == list(design)
    assert_allclose(table[["estimate", "std_error"]], np.transpose([estimates, errors]), rtol=1e-7)
    assert_allclose(table[["lower", "upper"]], limits, rtol=1e-6)
    assert_allclose(table.p, p, rtol=1e-5, atol=1e-200)
    assert outcome.tables[method].details.get("log_likelihood", likelihood) == pytest.approx(likelihood, rel=1e-6)
    assert outcome.tables[method].rows == len(frame)
    assert len(outcome.transcript.sums) <= 13 + COMPARISONS


@pytest.mark.parametrize("by_site", [False, True])
@pytest.mark.parametrize("method", ["linear", "logistic", "poisson"])
@pytest.mark.parametrize("name", ["randhie", "fair"])
def test_regression_on_public_table_equals_statsmodels(name, method, by_site):
    frame = getattr(sm.datasets, name).load_pandas().data
    if name == "randhie":
        count, numbers, categories = (
            frame.mdvis,
            ["lncoins", "lpi", "physlm", "disea"],
            {"idp": [0, 1], "hlthp": [0, 1]},
        )
    else:
        count, numbers, categories = frame.affairs.round(), ["age", "yrs_married"], {"rate_marriage": [5, 4, 3, 2, 1]}
    analysis = {"method": method, "outcome": "y", "terms": [*numbers, *categories], "by_site": by_site}
    frame = with_sites(frame.assign(y=(count > 0) * 1 if method == "logistic" else count), numbers[0])
    if method == "logistic":
        assert_equals_pooled(frame, analysis, numbers, categories | {"y": [0, 1]})
    else:
        assert_equals_pooled(frame, analysis, [*numbers, "y"], categories)


SURVIVAL_TABLES = {
    "rossi": ("week", "arrest", ["age", "prio"], {"fin": [0, 1], "race": [0, 1], "mar": [0, 1]}),
    "gbsg2": ("time", "cens", ["age", "pnodes", "progrec"], {"tgrade": ["I", "II", "III"], "horTh": ["no", "yes"]}),
    "lung": ("time", "status", ["age", "ph.karno", "meal.cal"], {"sex": [1, 2]}),
}


@pytest.mark.parametrize("name", SURVIVAL_TABLES)
def test_cox_on_public_table_equals_lifelines(name):
    time, event, numbers, categories = SURVIVAL_TABLES[name]
    analysis = {"method": "cox", "time": time, "event": event, "terms": [*numbers, *categories]}
    frame = with_sites(getattr(datasets, f"load_{name}")(), "age")
    assert_equals_pooled(frame, analysis, [time, *numbers], categories | {event: [0, 1]})


@pytest.mark.parametrize(("name", "step", "until"), [("rossi", 1, 52), ("gbsg2", 30, 2000), ("lung", 1, 1100)])
def test_curves_and_log_rank_equal_lifelines(name, step, until):
    time, event, _, categories = SURVIVAL_TABLES[name]
    frame, by = getattr(datasets, f"load_{name}")(), next(iter(categories))
    analysis = {"method": "survival", "time": time, "event": event, "by": by, "step": step, "until": until}
    outcome = analyze(frame, analysis, numbers=[time], categories=categories | {event: [0, 1]})
    times, events = np.minimum(np.ceil(frame[time] / step) * step, until), frame[event] * (frame[time] <= until)
    for value in categories[by]:
        curve, rows = outcome.frame("survival").query(f"group == '{by}={value}'"), frame[by] == value
        fit = KaplanMeierFitter().fit(times[rows], events[rows], timeline=curve.time)
        assert_allclose(curve.survival, fit.survival_function_.iloc[:, 0], rtol=1e-9)
        assert_allclose(curve[["lower", "upper"]], fit.confidence_interval_, rtol=1e-7)
        at_risk = [(frame[time][rows] >= each).sum() for each in curve.time]
        assert list(curve.at_risk) == [count if count >= 10 else "<10" for count in at_risk]
    test, details = (
        multivariate_logrank_test(times, frame[by], events),
        with_inference(outcome.tables["survival"]).details,
    )
    assert_allclose([details["log_rank"], details["log_rank_p"]], [test.test_statistic, test.p_value], rtol=1e-7)


def test_time_that_is_a_multiple_of_a_decimal_step_stays_in_its_step():
    frame = pd.DataFrame({"time": [0.0, 2.1, 2.7, 5.0] * 10, "dead": 1})
    analysis = {"method": "survival", "time": "time", "event": "dead", "step": 0.3, "until": 2.7}
    curve = analyze(frame, analysis, numbers=["time"], categories={"dead": [0, 1]}).frame("survival")
    assert list(curve.survival) == [0.75] * 7 + [0.5, 0.5, 0.25]
    assert curve.time.iloc[-1] == 2.7


@pytest.mark.parametrize(("offset", "unit"), [(0, 1), (1e9, 1), (0, 1e-12), (-5e15, 1e13)])
def test_summary_equals_numpy_in_any_unit(offset, unit):
    frame = PATIENTS.assign(x=(offset + unit * PATIENTS.x).mask(PATIENTS.index < 80), constant=0.1)
    categories = {"arm": [0, 1], "stage": [0, 1, 2]}
    summary = {"method": "summary", "by": "arm"}
    table = analyze(frame, summary, numbers=["x", "visits", "constant"], categories=categories).frame("summary")
    for row in table[table.variable != "rows"].itertuples():
        values = (frame if row.group == "all" else frame[frame.arm == int(row.group[-1])])[row.variable]
        if row.variable == "stage":
            assert (row.count, row.missing) == ((values == int(row.level)).sum(), 0)
            assert row.percent == pytest.approx(100 * row.count / len(values))
        else:
            assert (row.count, row.missing) == (values.count(), values.isna().sum())
            expected = [values.mean(), (values - values.min()).std(), *values.quantile([0.25, 0.5, 0.75])]
            assert_allclose([row.mean, row.sd, row.q1, row.median, row.q3], expected, rtol=2e-9)


def test_where_selects_ranges_and_values_and_removes_excluded_levels():
    frame = PATIENTS.assign(z=PATIENTS.z.mask(PATIENTS.index < 30))
    where = {"z": {"from": -9, "to": 0.5}, "stage": [2, 1], "visits": [0, 1, 2]}
    outcome = analyze(frame, {"method": "count", "by": "stage"}, model("linear", ["stage"]), where=where, **DECLARED)
    stages = frame.query("-9 <= z <= 0.5 and stage > 0 and visits <= 2").stage
    expected = {"group": ["all", "stage=1", "stage=2"], "count": [len(stages), *np.bincount(stages)[1:]]}
    assert outcome.tables["count"].columns == expected
    assert outcome.tables["linear"].columns["term"] == ["intercept", "stage=2"]


@pytest.mark.parametrize(("offset", "unit"), [(1e9, 1), (0, 1e-12), (1e18, 1e15)])
def test_offset_and_unit_of_a_term_change_only_its_scale(offset, unit):
    models = [*map(model, OUTCOMES), *(model(each, by_site=True, name=f"{each}-site") for each in FAMILIES)]
    moved = PATIENTS.assign(x=offset + unit * PATIENTS.x)
    expected, outcome = (
        analyze(each, *models, **DECLARED) for each in (moved.assign(x=(moved.x - offset) / unit), moved)
    )
    for name in outcome.tables:
        a, b = (each.frame(name).set_index("term")[["estimate", "std_error"]] for each in (expected, outcome))
        assert_allclose(b.loc[["x", "z"]] * np.array([[unit], [1]]), a.loc[["x", "z"]], rtol=1e-8)
    assert len(outcome.transcript.sums) == len(expected.transcript.sums)


@pytest.mark.parametrize("unit", [1e-15, 1e17])
def test_linear_regression_with_outcome_in_any_unit_equals_statsmodels(unit):
    assert_equals_pooled(PATIENTS.assign(y=unit * (PATIENTS.y + 100)), model("linear"), **DECLARED)


def test_perfect_fit_has_exact_estimates_and_no_p_value():
    table = analyze(PATIENTS.assign(y=3 + 2 * PATIENTS.x), model("linear", ["x"]), **DECLARED).frame("linear")
    assert table[["estimate", "std_error", "p"]].to_numpy().tolist() == [[3, 0, None], [2, 0, None]]


@pytest.mark.parametrize("by_site", [False, True])
@pytest.mark.parametrize(("rows", "rate", "slope"), [(600, 1e7, 0.5), (600, 5, 3), (600, 0.1, 2), (30_000, 0.002, 1)])
def test_poisson_with_large_counts_or_rare_events_equals_statsmodels(rows, rate, slope, by_site):
    frame = patients(rows)
    frame["visits"] = np.random.default_rng(2).poisson(rate * np.exp(slope * frame.x + frame.arm))
    assert_equals_pooled(frame, model("poisson", by_site=by_site), **DECLARED)


@pytest.mark.parametrize("method", FAMILIES)
def test_site_whose_outcome_is_always_0_does_not_affect_a_fit_by_site(method):
    frame = PATIENTS.copy()
    frame.loc[frame.site == 3, ["dead", "visits"]] = 0
    a, b = (analyze(each, model(method, by_site=True), **DECLARED) for each in (frame, frame[frame.site != 3]))
    assert_allclose(a.frame(method).estimate, b.frame(method).estimate, rtol=1e-9)


def test_cox_with_hazard_ratios_beyond_the_range_of_floats_is_not_clipped():
    extreme = pd.DataFrame({"x": [3000, -3000], "z": 0, "arm": 0, "time": [0, 1e6], "dead": 1, "site": 0})
    a, b = (analyze(each, model("cox"), **DECLARED).frame("cox") for each in (pd.concat([PATIENTS, extreme]), PATIENTS))
    assert_allclose(a[["estimate", "std_error"]], b[["estimate", "std_error"]], rtol=1e-7)


FAILURES = [
    *((method, "collinearity", "2 * x - z + 1e6") for method in OUTCOMES),
    *((method, "collinearity", "x * 0 + 0.1") for method in OUTCOMES),
    ("cox", "collinearity", "site * 0.1"),
    ("logistic", "separation", "dead * 10 + y"),
    ("logistic", "separation", "dead * (y > 1) * y"),
    ("logistic", "separation", "(2 * dead - 1) * (y > 1) * y + x"),
    ("logistic", "separation", "dead * (y > 1)"),
    ("poisson", "separation", "(visits == 0) * (y > 0) * y"),
    ("poisson", "separation", "(visits == 0) * (y > 0) * 1"),
    ("cox", "separation", "-time"),
    ("cox", "separation", "(time < 20) * 1"),
    ("cox", "separation", "(1 - dead) * (y > 0) * y"),
    ("cox", "separation", "(1 - dead) * (y > 0)"),
]


@pytest.mark.parametrize(("method", "kind", "formula"), FAILURES)
def test_model_without_estimate_names_the_term_and_spares_other_tables(method, kind, formula):
    frame, declared = PATIENTS.assign(bad=PATIENTS.eval(formula)), DECLARED | {"numbers": [*DECLARED["numbers"], "bad"]}
    tables = analyze(frame, model(method, ["x", "z", "bad"]), {"method": "count"}, **declared).tables
    assert tables[method].error.startswith(kind)
    assert " bad" in tables[method].error
    assert tables["count"].columns["count"] == [len(frame)]


@pytest.mark.parametrize("method", OUTCOMES)
@pytest.mark.parametrize(("version", "named"), [(3, "twice"), (4, "each of twice, fixed, both")])
def test_error_names_all_collinear_terms_from_version_4(method, version, named):
    frame = PATIENTS.assign(twice=2 * PATIENTS.x, fixed=0.1, both=PATIENTS.x - PATIENTS.z)
    declared = DECLARED | {"numbers": [*DECLARED["numbers"], "twice", "fixed", "both"]}
    analysis = model(method, ["x", "twice", "fixed", "z", "both", "arm"])
    table = analyze(frame, analysis, **declared, version=version).tables[method]
    assert table.error.startswith(f"collinearity: {named} is ")


@pytest.mark.parametrize("method", ["linear", "logistic", "poisson"])
def test_term_that_is_constant_within_sites_is_refused_by_site(method):
    table = analyze(PATIENTS.assign(z=PATIENTS.site * 0.1), model(method, by_site=True), **DECLARED).tables[method]
    assert table.error.startswith("collinearity: z ")


def test_without_events_curves_stay_at_1_and_models_fail():
    frame = PATIENTS.assign(dead=0, visits=0)
    outcome = analyze(frame, CURVES, **DECLARED)
    assert set(outcome.frame("survival").survival) == {1}
    assert with_inference(outcome.tables["survival"]).details["log_rank_p"] is None
    tables = analyze(frame, *map(model, OUTCOMES), **DECLARED).tables
    assert [name for name, table in tables.items() if "fewer than 10" in table.error] == ["logistic", "poisson", "cox"]


@pytest.mark.parametrize(
    ("analysis", "column", "value"),
    [
        (CURVES, "time", -1),
        (model("cox"), "time", -1),
        (model("poisson"), "visits", -1),
        (model("poisson"), "visits", 0.5),
        (model("linear"), "x", 1e30),
    ],
)
def test_invalid_value_raises_at_its_site_unless_where_excludes_it(analysis, column, value):
    frame = PATIENTS.assign(**{column: PATIENTS[column].astype(float).mask(PATIENTS.index == 7, value)})
    with pytest.raises(OperatorError, match=f"^{column} "):
        analyze(frame, analysis, **DECLARED)
    analyze(frame, analysis, where={column: {"from": 1, "to": 99}}, **DECLARED)


REPLAY = """
import json, sys
from appliance.analysis.run import recompute
from appliance.analysis.statistics.analysis import statistics
from appliance.protocol.transcript import Transcript
sys.stdout.buffer.write(recompute(statistics, json.loads(sys.argv[1]), Transcript.decode(sys.stdin.buffer.read())))
"""


@pytest.mark.slow
def test_replay_with_other_cpu_kernels_gives_the_same_bytes():
    analyses = [{"method": "summary", "by": "arm"}, CURVES, *(model(each, ["x", "z", "stage"]) for each in OUTCOMES)]
    transcript = analyze(PATIENTS, *analyses, **DECLARED).transcript
    features = " ".join(np.show_config("dicts")["SIMD Extensions"].get("found", []))
    kernels = {"OPENBLAS_CORETYPE": "Nehalem", "NPY_DISABLE_CPU_FEATURES": features}
    command = [sys.executable, "-c", REPLAY, json.dumps(DECLARED | {"analyses": analyses})]
    replay = subprocess.run(
        command, input=transcript.encode(), env=os.environ | kernels, capture_output=True, check=True
    )
    assert replay.stdout == transcript.result
    assert len(transcript.sums) <= 12 + COMPARISONS
