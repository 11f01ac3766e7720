"""One study file gives the textbook analysis of each public table, as statsmodels or lifelines do when pooled."""

import json

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from click.testing import CliRunner
from lifelines import KaplanMeierFitter
from lifelines.statistics import multivariate_logrank_test
from numpy.testing import assert_allclose

from appliance.cli.main import main
from tests.unit.analysis.statistics.public_tables import write_sites
from tests.unit.analysis.statistics.textbook_analyses_helpers import assert_cox, assert_fit, assert_mayo_model

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning:lifelines")]


def simulate(name, folder):
    pooled, files = write_sites(name, folder)
    data = [f"--data=table:{file}" for file in files]
    done = CliRunner().invoke(main, ["simulate", str(folder / "paper.toml"), *data, "--plots", str(folder / "out")])
    assert done.exit_code == 0, done.output
    assert "Warning" not in done.output
    return pooled, json.loads((folder / "out/result.json").read_text())["tables"]


def test_pbc_has_the_mayo_model_its_estimates_by_site_and_labelled_files(tmp_path):
    pooled, tables = simulate("pbc", tmp_path)
    assert_mayo_model(tables, pooled, "abcd")
    curve = pd.DataFrame(tables["survival"]["columns"]).query("group == 'trt=1'").set_index("time")
    treated = pooled[pooled.trt == 1]
    expected = KaplanMeierFitter().fit(treated.time / 365.25, treated.status == 2).predict([3, 5, 10])
    assert_allclose(curve.survival[[3, 5, 10]], expected, rtol=2e-3)  # times are rounded to 3.65 days
    assert ((treated.time <= 365.25) & (treated.status == 2)).sum() < 10
    assert np.isnan(curve.survival[1])
    printed = (tmp_path / "out/summary.printed.csv").read_text(encoding="utf-8-sig").splitlines()
    assert printed[0].startswith('"variable","all","Placebo","D-penicillamine"')
    assert "Years since registration" in (plot := (tmp_path / "out/survival.svg").read_text())
    assert "death by trt" not in plot


@pytest.mark.release
def test_lung_keeps_all_patients_in_its_curves_beside_an_adjusted_model(tmp_path):
    pooled, tables = simulate("lung", tmp_path)
    rows = pooled.assign(event=pooled.status == 2)
    ecog = rows["ph.ecog"].clip(upper=2)
    coded = rows.assign(**{f"ecog{x}": (ecog == x).where(ecog.notna()) for x in (1, 2)})
    assert_cox(tables["cox"], coded, ["sex", "age", "ecog1", "ecog2", "meal.cal", "wt.loss"])
    assert tables["summary"]["rows"] == tables["survival"]["rows"] == 228
    test = multivariate_logrank_test(rows.time, rows.sex, rows.event)
    assert tables["survival"]["details"]["log_rank"] == float(f"{test.test_statistic:.3g}")
    curve, men = pd.DataFrame(tables["survival"]["columns"]).query("group == 'sex=1'"), rows[rows.sex == 1]
    expected = KaplanMeierFitter().fit(men.time, men.event)
    points = curve.dropna(subset="survival")
    assert len(points) >= 8
    assert_allclose(points.survival, expected.predict(points.time).round(3), rtol=1e-7)
    assert curve["median"].iloc[0] == expected.median_survival_time_


def test_birthwt_has_categories_an_interaction_and_a_joint_test(tmp_path):
    pooled, tables = simulate("birthwt", tmp_path)
    fit = smf.logit("low ~ age + lwt + C(race) + smoke + I(ptl > 0) + ht + ui + lwt:smoke", pooled).fit(
        tol=1e-13, disp=0
    )
    race = ["C(race)[T.2]", "C(race)[T.3]"]
    order = ["Intercept", "age", "lwt", *race, "smoke", "I(ptl > 0)[T.True]", "ht", "ui", "lwt:smoke"]
    estimates = pd.DataFrame(tables["logistic"]["columns"], index=order)
    shown = estimates.dropna(subset="estimate")
    assert list(estimates.term.drop(shown.index)) == ["intercept", "ht=1"]  # the summary hides the 7 events of ht=1
    assert_fit({"columns": shown}, fit.params[shown.index], fit.bse[shown.index])
    assert not tables["logistic"].get("covariance")
    (test,) = tables["logistic"]["tests"]
    assert test["p"] == pytest.approx(fit.wald_test([f"{each} = 0" for each in race], scalar=True).pvalue, rel=1e-7)


@pytest.mark.release
def test_insurance_has_rate_ratios(tmp_path):
    pooled, tables = simulate("insurance", tmp_path)
    levels = {name: pd.Categorical(pooled[name], pooled[name].unique()) for name in ("District", "Group", "Age")}
    fit = smf.poisson("Claims ~ District + Group + Age", pooled.assign(**levels), exposure=pooled.Holders).fit(
        tol=1e-13, disp=0
    )
    assert_fit(tables["poisson"], fit.params, fit.bse)
    assert "rate ratio" in (tmp_path / "out/poisson.printed.csv").read_text()
