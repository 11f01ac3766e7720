"""Weights, robust standard errors, exposures, subgroups and sites that differ."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from lifelines import CoxPHFitter
from numpy.testing import assert_allclose
from statsmodels.stats.meta_analysis import combine_effects

from appliance.analysis.display.tables import display_table
from appliance.analysis.statistics import likelihoods
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.common.errors import OperatorError
from tests.unit.analysis.statistics.sites import CURVES, DECLARED, OUTCOMES, analyze, model, patients

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning:lifelines")]
RANDOM = np.random.default_rng(3)
PATIENTS = patients().assign(w=RANDOM.uniform(0.2, 3, 600), years=RANDOM.uniform(0.1, 5, 600))
COLUMNS = DECLARED | {"numbers": [*DECLARED["numbers"], "w", "years"]}
FAMILIES = {"linear": sm.families.Gaussian(), "logistic": sm.families.Binomial(), "poisson": sm.families.Poisson()}
TERMS = ["x", "z", "arm"]


def estimates(outcome, name):
    return outcome.frame(name)[["estimate", "std_error"]].to_numpy().T


@pytest.mark.parametrize("robust", [False, True])
@pytest.mark.parametrize("by_site", [False, True])
@pytest.mark.parametrize("method", FAMILIES)
def test_weighted_regression_equals_statsmodels(method, by_site, robust):
    exposure = {"exposure": "years"} if method == "poisson" else {}
    outcome = analyze(PATIENTS, model(method, weights="w", robust=robust, by_site=by_site, **exposure), **COLUMNS)
    design = pd.get_dummies(PATIENTS.site if by_site else PATIENTS.site * 0, dtype=float).join(PATIENTS[TERMS])
    offset = np.log(PATIENTS.years) if exposure else None
    glm = sm.GLM(
        PATIENTS[OUTCOMES[method]["outcome"]], design.to_numpy(), FAMILIES[method], offset, var_weights=PATIENTS.w
    )
    fit = glm.fit(glm.fit(tol=1e-12).params, maxiter=2, cov_type="HC0" if robust else "nonrobust")
    assert_allclose(estimates(outcome, method), np.array([fit.params, fit.bse])[:, by_site - 4 :], rtol=1e-7)


@pytest.mark.parametrize("has_ties", [False, True])
def test_weighted_cox_equals_lifelines(has_ties):
    """Its robust errors ignore ties."""
    frame = PATIENTS if has_ties else PATIENTS.assign(time=PATIENTS.time + PATIENTS.index / 1000)
    outcome = analyze(frame, model("cox", weights="w", robust=not has_ties), **COLUMNS)
    options = {"strata": "site", "weights_col": "w", "fit_options": {"precision": 1e-13, "r_precision": 1e-30}}
    fit = CoxPHFitter().fit(frame[[*TERMS, "time", "dead", "site", "w"]], "time", "dead", robust=True, **options)
    errors = np.sqrt(np.diag(fit.variance_matrix_)) if has_ties else fit.standard_errors_
    assert_allclose(estimates(outcome, "cox"), [fit.params_, errors], rtol=1e-7)


def test_cox_score_residuals_with_ties_are_the_influence_of_each_row_on_the_gradient():
    rows = (
        PATIENTS[:40]
        .assign(time=PATIENTS.time // 50, dead=PATIENTS.dead | (PATIENTS.time < 50))
        .sort_values("time", kind="stable")
    )

    def evaluate(weights):
        return likelihoods.cox(rows[TERMS].to_numpy(), rows.time.to_numpy(), rows.dead.to_numpy() == 1, weights)(
            np.array([0.3, -0.2, 0.5])
        )

    weights = rows.w.to_numpy()
    influence = [
        (evaluate(weights * (1 + x)).score - evaluate(weights * (1 - x)).score) / 2e-5 for x in 1e-5 * np.eye(40)
    ]
    assert_allclose(evaluate(weights).score_residuals(), influence, atol=1e-7)


@pytest.mark.parametrize("method", OUTCOMES)
def test_subgroups_equal_separate_analyses_and_have_cochrans_test(method):
    separate = [model(method, name=f"stage{stage}", where={"stage": [stage]}) for stage in range(3)]
    outcome = analyze(PATIENTS, model(method, by="stage"), *separate, **COLUMNS)
    rows = outcome.frame(f"{method}-subgroups").query("term == 'x'")
    keys = ["estimate", "std_error", "lower", "p"]
    assert_allclose(rows[keys], pd.concat(outcome.frame(x["name"]).query("term == 'x'") for x in separate)[keys])
    test = with_inference(outcome.tables[f"{method}-subgroups"]).tests[0]
    expected = combine_effects(rows.estimate.to_numpy(), rows.std_error.to_numpy() ** 2).test_homogeneity()
    assert (test.statistic, test.p) == pytest.approx((expected.statistic, expected.pvalue), rel=1e-7)


def test_version_2_names_a_site_with_too_few_rows_and_withholds_no_other():
    frame = PATIENTS.assign(site=np.searchsorted([290, 580], PATIENTS.index, "right"))
    by_site = model("linear", ["x", "z", "time"], site_estimates=True)
    table = analyze(frame, by_site, **COLUMNS, version=2).tables["linear-sites"]
    assert (set(table.columns["group"]), table.rows, table.sites) == ({"site-0", "site-1"}, 580, 2)
    assert any("site-2" in each for each in table.warnings)


def test_table_states_the_sites_that_it_rests_on():
    outcome = analyze(
        PATIENTS.assign(z=PATIENTS.z.where(PATIENTS.site == 0)), {"method": "summary"}, model("linear"), **COLUMNS
    )
    assert (outcome.tables["summary"].sites, outcome.tables["linear"].sites) == (5, 1)
    assert display_table("linear", with_inference(outcome.tables["linear"]), "abcdef").facts.startswith("1 of 6 sites")
    assert all("z has values at only 1 of 6 sites." in each.warnings for each in outcome.tables.values())


@pytest.mark.parametrize("factor", [1, 1 / 30.4, 1 / 12, 365.25])
def test_follow_up_in_another_unit_is_reported(factor):
    frame = PATIENTS.assign(time=PATIENTS.time * np.where(PATIENTS.site == 1, factor, 1))
    for table in analyze(frame, CURVES, model("cox"), **COLUMNS).tables.values():
        assert any(each.startswith("time stands apart") for each in table.warnings) == (factor != 1)


def test_unit_that_two_sites_share_is_reported():
    frame = PATIENTS.assign(w=PATIENTS.w * np.where(PATIENTS.site.isin([1, 2]), 88.4, 1))
    assert any(
        each.startswith("w stands apart")
        for each in analyze(frame, model("cox", ["w"]), **COLUMNS).tables["cox"].warnings
    )


def test_poisson_without_exposure_is_no_rate_ratio():
    table = with_inference(analyze(PATIENTS, model("poisson"), **COLUMNS).tables["poisson"])
    assert "rate ratio" not in display_table("poisson", table, ()).headings


def test_undefined_derived_value_is_an_error_even_if_where_would_drop_it():
    options = {"derived": {"log": {"of": "x", "transform": "log"}}, "where": {"log": {"to": 9}}}
    with pytest.raises(OperatorError, match="undefined"):
        analyze(PATIENTS, model("linear", ["log"]), **COLUMNS, **options)


@pytest.mark.parametrize(
    ("derived", "key"),
    [
        ({"of": "x"}, "of"),
        ({"of": "stage", "per": 10}, "of"),
        ({"of": "x", "cuts": [2, 1]}, "cuts"),
        ({"of": "x", "cuts": ["soon"]}, "cuts"),
        ({"of": "x", "cuts": [1], "names": ["a"]}, "names"),
        ({"of": "x", "transform": "__import__"}, "transform"),
        ({"of": "stage", "merge": [[0], [1]]}, "merge"),
        ({"of": "stage", "merge": [[0, 1], [1, 2]]}, "merge"),
    ],
)
def test_invalid_derived_column_is_named(derived, key):
    with pytest.raises(OperatorError, match=rf"derived\.d\.{key}"):
        parse_options(COLUMNS | {"derived": {"d": derived}, "analyses": [CURVES]})


@pytest.mark.parametrize("by_site", [False, True])
@pytest.mark.parametrize("divisor", [0.3, 7, 10_000])
def test_robust_poisson_regression_of_fractions_equals_statsmodels(divisor, by_site):
    name = OUTCOMES["poisson"]["outcome"]
    frame = PATIENTS.assign(**{name: PATIENTS[name] / divisor})
    outcome = analyze(frame, model("poisson", robust=True, by_site=by_site), **COLUMNS)

    design = pd.get_dummies(frame.site if by_site else frame.site * 0, dtype=float).join(frame[TERMS])
    fit = sm.GLM(frame[name], design.to_numpy(), FAMILIES["poisson"]).fit(tol=1e-14, cov_type="HC0")
    assert_allclose(estimates(outcome, "poisson"), np.array([fit.params, fit.bse])[:, by_site - 4 :], rtol=1e-6)


@pytest.mark.parametrize(("value", "advice"), [(0.5, "robust = true"), (-1, "linear")])
def test_invalid_poisson_outcome_is_not_advised_to_be_excluded(value, advice):
    name = OUTCOMES["poisson"]["outcome"]
    frame = PATIENTS.assign(**{name: PATIENTS[name].where(PATIENTS.index > 0, value)})
    with pytest.raises(OperatorError, match=advice) as caught:
        analyze(frame, model("poisson"), **COLUMNS)
    assert "task.options.where" not in str(caught.value)
