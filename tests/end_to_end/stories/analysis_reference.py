"""Compares the result of an analysis with statsmodels and lifelines on the pooled rows."""

import numpy as np

SHARES = (0.5, 0.28, 0.15, 0.07)


def split_into_sites(table, skewed_by):
    """Return a DataFrame with a ``site`` column: four uneven sites, whose values of one column differ."""
    key = table[skewed_by].to_numpy(float)
    ranks = np.argsort(np.argsort(key + key.std() * np.random.default_rng(0).normal(size=len(key))))
    return table.assign(site=np.searchsorted(np.cumsum(SHARES)[:-1] * len(key), ranks))


def largest_differences(tables, options, pooled):
    """Return the largest relative difference of each regression, curve and log-rank test, by name."""
    differences = {}
    for analysis in options["analyses"]:
        method = analysis["method"]
        if method == "survival":
            differences |= _survival_differences(tables[method], analysis, pooled)
        elif "terms" in analysis:
            columns = tables[method].columns
            estimates, errors = _fit(analysis, options["categories"], pooled)
            assert sorted(columns["term"]) == sorted(estimates.index)
            expected = [estimates[columns["term"]], errors[columns["term"]]]
            differences[method] = _relative([columns["estimate"], columns["std_error"]], expected)
    return differences


def _relative(actual, expected):
    actual, expected = np.array(actual, float), np.array(expected, float)
    assert actual.shape == expected.shape
    assert np.isfinite(actual).all()
    return float((np.abs(actual - expected) / np.maximum(np.abs(expected), 1e-300)).max())


def _fit(analysis, categories, pooled):
    import lifelines  # noqa: PLC0415 - a test that lacks it is skipped
    import statsmodels.api as sm  # noqa: PLC0415 - as above

    x = pooled[[term for term in analysis["terms"] if term not in categories]].astype(float)
    for term in (term for term in analysis["terms"] if term in categories):
        x = x.assign(**{f"{term}={value}": (pooled[term] == value).astype(float) for value in categories[term][1:]})
    if analysis["method"] == "cox":
        time, event = analysis["time"], analysis["event"]
        # The default precision stops Newton's method before the seventh digit.
        settings = {"precision": 1e-13, "r_precision": 1e-30, "step_size": 1.0}
        rows = x.join(pooled[[time, event, "site"]])
        fit = lifelines.CoxPHFitter().fit(rows, time, event, strata="site", fit_options=settings)
        return fit.params_, fit.standard_errors_
    model = {"linear": sm.OLS, "logistic": sm.Logit, "poisson": sm.Poisson}[analysis["method"]]
    settings = {} if model is sm.OLS else {"disp": False, "tol": 1e-12}
    fit = model(pooled[analysis["outcome"]], x.assign(intercept=1.0)).fit(**settings)
    return fit.params, fit.bse


def _survival_differences(table, analysis, pooled):
    """Compare on the analysis's time grid: times are rounded up to ``step``, and censored at ``until``."""
    import lifelines  # noqa: PLC0415 - a test that lacks it is skipped

    step, groups = analysis["step"], analysis["by"] + "=" + pooled[analysis["by"]].astype(str)
    times, until = pooled[analysis["time"]], analysis["until"]
    events = (pooled[analysis["event"]] == 1) & (times <= until)
    times = (np.ceil(times / step) * step).clip(upper=until)
    fits = {
        name: lifelines.KaplanMeierFitter().fit(times[groups == name], events[groups == name]) for name in set(groups)
    }
    points = [row for row in table.records() if row["survival"] is not None]
    assert {point["group"] for point in points if point["time"]} == set(fits)
    expected = [round(fits[point["group"]].predict(point["time"]), table.details["decimals"]) for point in points]
    log_rank = lifelines.statistics.multivariate_logrank_test(times, groups, events).test_statistic
    return {
        "survival": _relative([point["survival"] for point in points], expected),
        "log-rank": _relative(table.details["log_rank"], float(f"{log_rank:.3g}")),
    }
