"""The test of proportional hazards and the dispersion equal those of R 4.5.3 with survival 3.8-12."""

import numpy as np
import pytest

from appliance.analysis.display.tables import display_table
from appliance.analysis.statistics.disclosure import describe_totals
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.statistics.model_tests import PROPORTIONAL_HAZARDS
from appliance.analysis.statistics.option_parsing import parse_options
from tests.unit.analysis.statistics.diagnostic_tables import in_thirds, mgus2, unequal_sites
from tests.unit.analysis.statistics.sites import DECLARED, analyze, model, patients

pytestmark = pytest.mark.slow
VETERAN = {
    "numbers": ["time", "karno"],
    "categories": {"status": [0, 1], "trt": [1, 2], "celltype": ["adeno", "large", "smallcell", "squamous"]},
}


def cox(time, event, *terms, **more):
    return {"method": "cox", "time": time, "event": event, "terms": list(terms), "ph_test": True, **more}


def ph_tests(outcome):
    return [test for test in with_inference(outcome.tables["cox"]).tests if test.kind == PROPORTIONAL_HAZARDS]


def statistics_of(outcome):
    return [test.statistic for test in ph_tests(outcome)]


@pytest.mark.parametrize("unit", [1, 1e-12, 1e12])
def test_proportional_hazards_of_mgus2_equal_cox_zph_in_any_unit_of_time(unit):
    # cox.zph(coxph(Surv(futime, death) ~ sex + age + hgb + creat + mspike + strata(site)), transform = "identity")
    expected = [0.39024179, 17.010793, 3.202035, 4.8164991, 5.6749004, 34.288194]
    frame = mgus2()
    numbers = ["age", "hgb", "creat", "mspike"]
    outcome = analyze(
        frame.assign(futime=frame.futime * unit),
        cox("futime", "death", "sex", *numbers),
        numbers=[*numbers, "futime"],
        categories={"sex": ["F", "M"], "death": [0, 1]},
    )
    assert statistics_of(outcome) == pytest.approx(expected, rel=1e-6)
    assert outcome.tables["cox"].details["ph_time_transform"] == "identity"


def test_proportional_hazards_of_a_category_with_several_coefficients_equal_cox_zph():
    # cox.zph(coxph(Surv(time, status) ~ factor(trt) + celltype + karno + strata(site)), transform = "identity")
    outcome = analyze(in_thirds("survival", "veteran"), cox("time", "status", "trt", "celltype", "karno"), **VETERAN)
    assert statistics_of(outcome) == pytest.approx([0.10334887, 12.764589, 3.9714378, 16.497344], rel=1e-6)
    assert [test.df for test in ph_tests(outcome)] == [1, 3, 1, 5]


def test_proportional_hazards_with_many_ties_and_an_interaction_equal_cox_zph():
    # cox.zph(coxph(Surv(ceiling(time / 60), status) ~ factor(trt) + celltype + karno + factor(trt):karno
    #               + strata(site), ties = "efron"), transform = "identity")
    expected = [0.00020882852, 9.2715286, 3.6430044, 0.0058037603, 12.53703]
    frame = in_thirds("survival", "veteran")
    frame = frame.assign(time=np.ceil(frame.time / 60))
    outcome = analyze(frame, cox("time", "status", "trt", "celltype", "karno", "trt:karno"), **VETERAN)
    assert statistics_of(outcome) == pytest.approx(expected, rel=1e-5)


def test_proportional_hazards_of_a_robust_model_equal_cox_zph():
    # cox.zph(coxph(Surv(time, status) ~ celltype + strata(site), robust = TRUE), transform = "identity")
    outcome = analyze(in_thirds("survival", "veteran"), cox("time", "status", "celltype", robust=True), **VETERAN)
    assert statistics_of(outcome) == pytest.approx([7.7025598], rel=1e-6)


@pytest.mark.release
def test_proportional_hazards_are_rejected_as_rarely_as_in_r_if_sites_differ():
    # For each seed: cox.zph(coxph(Surv(time, dead) ~ arm + strata(site)), transform = "identity")
    columns = {"numbers": ["time"], "categories": {"arm": [0, 1], "dead": [0, 1]}}
    tests = []
    for seed in range(100):
        tests += ph_tests(analyze(unequal_sites(seed), cox("time", "dead", "arm"), **columns))

    assert [seed for seed, test in enumerate(tests) if test.p < 0.05] == [35, 36, 37, 48, 61, 84]
    assert sum(test.statistic for test in tests) == pytest.approx(93.7551569, rel=1e-6)


@pytest.mark.parametrize("time", ["1", "site + 1"])
def test_undefined_test_of_proportional_hazards_is_reported(time):
    frame = patients().eval(f"time = {time}")
    frame["x"] *= frame.site == 0  # x varies at only one site, whose events all have the same time
    outcome = analyze(frame, model("cox", ["x"], ph_test=True), **DECLARED)
    assert not ph_tests(outcome)
    assert any("proportional hazards" in warning for warning in outcome.tables["cox"].warnings)


@pytest.mark.parametrize("unit", [1, 1e-12, 1e12])
def test_times_that_differ_only_by_rounding_are_tied(unit):
    frame = patients()
    years = np.ceil(frame.time / 10) / 10 * unit
    entry = np.random.default_rng(0).uniform(40, 80, len(frame)).round(1) * unit
    exact, rounded = (
        analyze(frame.assign(time=time), model("cox", ph_test=True), **DECLARED)
        for time in (years, (entry + years) - entry)
    )
    assert list(rounded.frame("cox").estimate) == pytest.approx(list(exact.frame("cox").estimate), rel=1e-8)
    assert statistics_of(rounded) == pytest.approx(statistics_of(exact), rel=1e-6)


@pytest.mark.parametrize("version", [2, 3])
def test_only_the_approximate_test_of_proportional_hazards_is_shown_as_such(version):
    outcome = analyze(patients(), model("cox", ["x"], ph_test=True), **DECLARED, version=version)
    shown = display_table("cox", with_inference(outcome.tables["cox"]), ())
    assert any("approximation" in note for note in shown.notes) == (version == 2)


def visits(**more):
    analysis = {"method": "poisson", "outcome": "visits", "terms": ["age", "health"], **more}
    categories = {"health": ["average", "excellent", "poor"], "gender": ["female", "male"]}
    return analyze(in_thirds("AER", "NMES1988"), analysis, numbers=["visits", "age"], categories=categories)


def goodness_of_fit(table):
    return [table.details[key] for key in ("dispersion", "deviance", "residual_df")]


def advises_robust(table):
    return any("robust = true" in warning for warning in table.warnings)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [7.447179659, 25705.43686, 4402]),
        ({"by_site": True}, [7.454240511, 25700.76326, 4400]),  # with + factor(site)
        # visits ~ health, weights = age / mean(age)
        ({"terms": ["health"], "weights": "age"}, [54.72834472 / 7.402405810, 189456.3951 / 7.402405810, 4403]),
    ],
)
def test_dispersion_and_deviance_equal_r(options, expected):
    # fit <- glm(visits ~ age + health, quasipoisson); summary(fit)$dispersion; deviance(fit); df.residual(fit)
    assert goodness_of_fit(visits(**options).tables["poisson"]) == pytest.approx(expected, rel=1e-7)


@pytest.mark.parametrize("robust", [False, True])
def test_overdispersed_model_and_its_subgroups_advise_robust_errors(robust):
    tables = visits(by="gender", robust=robust).tables
    assert [advises_robust(table) for table in tables.values()] == [not robust, not robust]
    shown = display_table("poisson", with_inference(tables["poisson"]), ())
    assert any("dispersion = 7.447" in note for note in shown.notes)


def test_rates_without_overdispersion_get_no_advice():
    # glm(Claims ~ factor(District) + Group + Age + offset(log(Holders)), quasipoisson)
    frame = in_thirds("MASS", "Insurance")
    terms = ["District", "Group", "Age"]
    analysis = {"method": "poisson", "outcome": "Claims", "exposure": "Holders", "terms": terms}
    categories = {term: frame[term].unique().tolist() for term in terms}
    table = analyze(frame, analysis, numbers=["Claims", "Holders"], categories=categories).tables["poisson"]
    assert goodness_of_fit(table) == pytest.approx([0.9005432458, 51.42003275, 54], rel=1e-7)
    assert not advises_robust(table)


@pytest.mark.parametrize("weight", [0.02, 100])
def test_dispersion_does_not_depend_on_the_scale_of_the_weights(weight):
    frame = patients().assign(y=weight)
    plain = analyze(frame, model("poisson"), **DECLARED).tables["poisson"]
    weighted = analyze(frame, model("poisson", weights="y", robust=False), **DECLARED).tables["poisson"]
    assert goodness_of_fit(weighted) == pytest.approx(goodness_of_fit(plain))


def test_dispersion_is_finite_if_a_fitted_count_underflows():
    frame = patients()
    frame.loc[0, ["x", "visits"]] = -1e4, 0
    assert 0.8 < analyze(frame, model("poisson"), **DECLARED).tables["poisson"].details["dispersion"] < 1.2


@pytest.mark.parametrize(
    ("analysis", "total"), [(model("poisson"), "Pearson"), (model("cox", ph_test=True), "weighted by time")]
)
def test_review_lists_the_further_totals_only_for_the_version_that_sums_them(analysis, total):
    for version in (2, 3):
        lines = describe_totals(parse_options(DECLARED | {"analyses": [analysis]}, version))
        assert any(total in line for line in lines) == (version == 3)
