"""What ``test_textbook_analyses.py`` shares with other tests."""

import numpy as np
import pandas as pd
from lifelines import CoxPHFitter
from numpy.testing import assert_allclose

EXACT = {"precision": 1e-13, "r_precision": 1e-30, "step_size": 1.0}


def assert_fit(table, estimates, errors):
    assert_allclose([table["columns"]["estimate"], table["columns"]["std_error"]], [estimates, errors], rtol=1e-7)


def assert_cox(table, rows, terms):
    rows = rows[[*terms, "time", "event", "site"]].dropna().astype(float).sort_values(["site", "time"])
    fit = CoxPHFitter().fit(rows, "time", "event", strata="site", fit_options=EXACT)
    assert_fit(table, fit.params_, fit.standard_errors_)
    assert_allclose(table["covariance"], fit.variance_matrix_, rtol=1e-6)
    tests = [each for each in table["tests"] if each["kind"] == "proportional hazards" and each["df"] == 1]
    assert len(tests) >= 4
    assert (table["rows"], table["sites"]) == (len(rows), 4)


def assert_mayo_model(tables, pooled, sites):
    logs = {f"log_{name}": np.log(pooled[name]) for name in ("bili", "albumin", "protime")}
    rows = pooled.assign(event=pooled.status == 2, decades=pooled.age / 10, **logs)
    terms = ["log_bili", "decades", "edema", "log_albumin", "log_protime"]
    assert_cox(tables["cox"], rows, terms)
    by_site = pd.DataFrame(tables["cox-sites"]["columns"])
    for site, name in enumerate(sites):
        own = rows[rows.site == site][[*terms, "time", "event"]].dropna()
        fit = CoxPHFitter().fit(own, "time", "event", fit_options=EXACT | {"step_size": 0.9})
        assert_fit({"columns": by_site[by_site.group == name]}, fit.params_, fit.standard_errors_)
