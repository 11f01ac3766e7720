"""Linear, logistic and Poisson regression, and Cox regression stratified by site."""

import math

import numpy as np

from appliance.analysis.interface import AnalysisError, Sums
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics import likelihoods
from appliance.analysis.statistics.cohort import Columns
from appliance.analysis.statistics.model_counts import count_model_rows
from appliance.analysis.statistics.newton import (
    DivergenceError,
    Fit,
    Floats,
    SingularError,
    dot,
    least_squares,
    maximize,
    multiply,
)
from appliance.analysis.statistics.options import MIN_ROWS, Cox, Glm, Linear, Logistic, Options
from appliance.analysis.statistics.suppression import HIDDEN

_LOG_2 = 0.6931471805599453
_LARGE_MEAN_COUNT = 2


def cox_table(analysis: Cox, columns: Columns) -> Sums[ResultTable]:
    rows, events = yield from count_model_rows(analysis, columns)
    names = columns.options.coefficients(analysis.terms)
    likelihood = likelihoods.cox(_design(columns, analysis.terms), columns[analysis.time], columns[analysis.event] == 1)
    fit = yield from _explain_errors(maximize(likelihood, np.zeros(len(names)), events), names, has_intercept=False)
    details: dict[str, Cell] = {"time": analysis.time, "event": analysis.event}
    details |= {"events": events if rows - events >= MIN_ROWS else HIDDEN, "log_likelihood": fit.likelihood}
    details |= _coding(columns.options, analysis.event, analysis.terms)
    return _table(names, fit.estimates, fit.covariance.diagonal(), details)


def glm_table(analysis: Glm, columns: Columns) -> Sums[ResultTable]:
    """Fit on centered columns, so that a large offset costs no digits, and transform the intercept back."""
    rows, events = yield from count_model_rows(analysis, columns)
    names, by_site = columns.options.coefficients(analysis.terms), analysis.by_site
    design, outcome = _design(columns, analysis.terms), columns[analysis.outcome].astype(np.float64)
    if by_site:
        total, sites = yield [outcome.sum(), np.array(len(columns) > 0)]
        design, means, intercepts = likelihoods.center(design), np.empty(0), int(sites)
    else:
        total, sums = yield [outcome.sum(), design.sum(axis=0)]
        means, intercepts = sums / rows, 1
        design = np.column_stack([np.ones(len(design)), design - means])
    mean = float(total) / rows
    fit = yield from _explain_errors(_fit_glm(analysis, design, outcome, rows, mean), names, has_intercept=not by_site)
    estimates, variances = fit.estimates.copy(), fit.covariance.diagonal().copy()
    if not by_site:
        origin = np.concatenate([[1.0], -means])
        estimates[0] = dot(origin, estimates) + (mean if isinstance(analysis, Linear) else 0)
        variances[0] = dot(origin, multiply(fit.covariance, origin))
    details: dict[str, Cell] = {"outcome": analysis.outcome, "by_site": by_site}
    if isinstance(analysis, Linear):
        if (df := rows - len(names) - intercepts) < 1:
            raise AnalysisError("too few complete rows for an intercept at each site; remove by_site")
        variance = -2 * fit.likelihood / df
        variances *= variance
        details |= {"residual_df": df, "residual_sd": math.sqrt(variance)}
    else:
        details |= {"events": events} if isinstance(analysis, Logistic) else {}
        details["log_likelihood"] = fit.likelihood
    details |= _coding(columns.options, analysis.outcome, analysis.terms)
    return _table(names if by_site else ["intercept", *names], estimates, variances, details)


def _fit_glm(analysis: Glm, design: Floats, outcome: Floats, rows: int, mean: float) -> Sums[Fit]:
    by_site, start = analysis.by_site, np.zeros(design.shape[1])
    if isinstance(analysis, Linear):
        centered = likelihoods.center(outcome) if by_site else outcome - mean
        return least_squares(likelihoods.linear(design, centered), len(start))
    if isinstance(analysis, Logistic):
        start[0] = 0 if by_site else _approximate_log(mean / (1 - mean))
        return maximize(likelihoods.logistic(design, outcome, by_site), start, rows * mean * (1 - mean))
    start[0] = 0 if by_site else _approximate_log(mean)
    approximation = likelihoods.poisson_approximation(design, outcome, by_site) if mean > _LARGE_MEAN_COUNT else None
    return maximize(likelihoods.poisson(design, outcome, by_site), start, rows * mean, approximation)


def _coding(options: Options, outcome: str, terms: list[str]) -> dict[str, Cell]:
    """Return a note that names the event and the references, without which the estimates can't be read."""
    sentences = [f"Event: {options.labels(outcome)[1]}."] if outcome in options.categories else []
    if references := [options.labels(term)[0] for term in terms if term in options.categories]:
        sentences.append(f"Reference: {', '.join(references)}.")
    return {"note": " ".join(sentences)} if sentences else {}


def _approximate_log(value: float) -> float:
    """Return a starting value that has the same bits on every machine, which ``math.log`` does not promise."""
    mantissa, exponent = math.frexp(value)
    ratio = (mantissa - 1) / (mantissa + 1)
    return exponent * _LOG_2 + 2 * ratio * (1 + ratio * ratio / 3)


def _design(columns: Columns, terms: list[str]) -> Floats:
    options, design = columns.options, []
    for term in terms:
        is_number = term in options.numbers
        design += (
            [columns[term]] if is_number else [columns[term] == code for code in range(1, len(options.levels(term)))]
        )
    return np.array(design, np.float64).T


def _explain_errors(fit: Sums[Fit], names: list[str], *, has_intercept: bool) -> Sums[Fit]:
    try:
        return (yield from fit)
    except SingularError as error:
        scope = "" if has_intercept else " within every site"
        raise AnalysisError(
            f"collinearity: {names[error.index - has_intercept]} is constant{scope}, or (almost) a linear combination "
            "of the terms before it; remove it"
        ) from None
    except DivergenceError as error:
        name = names[int(np.argmax(error.growth[int(has_intercept) :]))]
        raise AnalysisError(
            f"separation: the estimate of {name} grows without limit. Alone or with other terms, it predicts the "
            "outcome of some rows perfectly; remove it, or check it for extreme values"
        ) from None


def _table(names: list[str], estimates: Floats, variances: Floats, details: dict[str, Cell]) -> ResultTable:
    columns = {"term": names, "estimate": estimates.tolist(), "std_error": np.sqrt(variances).tolist()}
    return ResultTable(columns, details=details)
