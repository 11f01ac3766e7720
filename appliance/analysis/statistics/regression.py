"""Linear, logistic and Poisson regression, and Cox regression stratified by site."""

import itertools
import math
from collections.abc import Hashable, Iterator
from functools import partial
from typing import Any

import numpy as np

from appliance.analysis.interface import AnalysisError, Sums, together
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics import likelihoods
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan, RowSet, column_families
from appliance.analysis.statistics.methods import Cox, Glm, Linear, Logistic, Regression
from appliance.analysis.statistics.model_counts import count_model_rows, find_coded_numbers
from appliance.analysis.statistics.model_tests import proportional_hazards_tests, sandwich, wald_tests
from appliance.analysis.statistics.newton import (
    DivergenceError,
    Fit,
    Floats,
    Likelihood,
    SingularError,
    dot,
    least_squares,
    maximize,
    multiply,
)
from appliance.analysis.statistics.options import MIN_ROWS, Options
from appliance.analysis.statistics.suppression import HIDDEN

_LOG_2 = 0.6931471805599453
_LARGE_MEAN_COUNT = 2
_KEEP_ROWS = "move it from terms to require, or remove it if it is an interaction. That keeps the rows, as it must"


def plan_regression(
    analysis: Regression, columns: Columns, scope: str = "", present: tuple[str, ...] = ()
) -> Sums[Plan]:
    """``scope`` and ``present`` describe the rows of a subgroup, as in ``RowSet``."""
    assert isinstance(analysis, Cox | Glm)  # noqa: S101 - there is no other regression
    parts: dict[str, Sums[Any]] = {
        "counts": count_model_rows(analysis, columns),
        "coded": find_coded_numbers(analysis, columns),
    }
    (rows, events), coded = (yield from together(parts)).values()
    sets = [*_summed_sets(analysis, columns, rows, coded, scope=scope or analysis.name, present=present)]
    if isinstance(analysis, Cox):
        return Plan(sets, partial(_cox_table, analysis, columns, rows, events))
    return Plan(sets, partial(_glm_table, analysis, columns, rows, events))


def _summed_sets(
    analysis: Cox | Glm,
    columns: Columns,
    rows: int,
    coded: dict[str, tuple[int, ...]],
    *,
    scope: str,
    present: tuple[str, ...],
) -> Iterator[RowSet]:
    """A required column counts as a term: it may have been one in a study whose fit has failed."""
    options = columns.options
    whole = families = column_families(columns, [*options.used_columns(analysis), *analysis.require])
    terms = [getattr(analysis, "outcome", ""), *analysis.terms, *analysis.require]
    codes = {column: range(len(options.levels(column))) for column in options.categories}
    levels = {column: [(column, code) for code in each] for column, each in codes.items()}
    for column in options.numbers:
        if len(sources := options.sources(column)) == 1 and sources[0] in coded:
            levels[column] = [(sources[0], code) for code in coded[sources[0]]]
    if isinstance(analysis, Cox):
        # Risk sets mix the levels, so only models of the same number of rows give their difference.
        same_rows: Hashable = "cox", rows
        whole, families = ("cox", same_rows), (same_rows,)
        if analysis.ph_test:
            yield RowSet(columns, column_families(columns, [analysis.time]), scope, ((analysis.event, 1),), present)
    yield RowSet(columns, whole, scope, (), present)
    for factors in map(options.factors, terms):
        for cell in itertools.product(*(levels.get(column, ()) for column in factors)):
            yield RowSet(columns, families, scope, cell, present)


def _weights(analysis: Regression, columns: Columns) -> Floats:
    return columns[analysis.weights] if analysis.weights else np.ones(len(columns))


def _cox_table(analysis: Cox, columns: Columns, rows: int, events: int) -> Sums[ResultTable]:
    options, weights = columns.options, _weights(analysis, columns)
    names, design = options.coefficients(analysis.terms), _design(columns, analysis.terms)
    likelihood = likelihoods.cox(design, columns[analysis.time], columns[analysis.event] == 1, weights)
    scale = float((yield [weights.sum()])[0]) / rows if analysis.weights else 1
    fit = yield from _explain_errors(
        maximize(likelihood, np.zeros(len(names)), events * scale), names, options, has_intercept=False
    )
    details: dict[str, Cell] = {"time": analysis.time, "event": analysis.event}
    details |= {"events": events if rows - events >= MIN_ROWS else HIDDEN, "log_likelihood": fit.likelihood}
    covariance = (yield from sandwich(likelihood, fit)) if analysis.is_robust else fit.covariance
    table = _table(analysis, options, fit.estimates, covariance, details)
    if analysis.ph_test:
        table.tests.extend((yield from proportional_hazards_tests(likelihood, fit, events, _places(analysis, options))))
    return table


def _glm_table(analysis: Glm, columns: Columns, rows: int, events: int) -> Sums[ResultTable]:
    """Fit on centered columns, so that a large offset costs no digits, and transform the intercept back."""
    options, by_site, weights = columns.options, analysis.by_site, _weights(analysis, columns)
    names = options.coefficients(analysis.terms)
    design, outcome = _design(columns, analysis.terms), columns[analysis.outcome].astype(np.float64)
    if by_site:
        total, sites = yield [outcome.sum(), np.array(len(columns) > 0)]
        design, means, intercepts = likelihoods.center(design, weights), np.empty(0), int(sites)
    else:
        total, sums = yield [outcome.sum(), design.sum(axis=0)]
        means, intercepts = sums / rows, 1
        design = np.column_stack([np.ones(len(design)), design - means])
    mean = float(total) / rows
    likelihood, fitting = yield from _prepare_glm(analysis, columns, design, rows, mean)
    fit = yield from _explain_errors(fitting, names, options, has_intercept=not by_site)
    covariance = ((yield from sandwich(likelihood, fit)) if analysis.is_robust else fit.covariance).copy()
    estimates = fit.estimates.copy()
    if not by_site:
        origin = np.concatenate([[1.0], -means])
        estimates[0] = dot(origin, estimates) + (mean if isinstance(analysis, Linear) else 0)
        covariance[0] = covariance[:, 0] = column = multiply(covariance, origin)
        covariance[0, 0] = dot(origin, column)
    details: dict[str, Cell] = {"outcome": analysis.outcome, "by_site": by_site}
    if isinstance(analysis, Linear):
        if (df := rows - len(names) - intercepts) < 1:
            raise AnalysisError("too few complete rows for an intercept at each site; remove by_site")
        variance = -2 * fit.likelihood / df
        covariance *= 1 if analysis.is_robust else variance
        details |= {"residual_df": df, "residual_sd": math.sqrt(variance)}
    else:
        details |= {"events": events} if isinstance(analysis, Logistic) else {}
        details["log_likelihood"] = fit.likelihood
    if exposure := getattr(analysis, "exposure", None):
        details["exposure"] = exposure
    return _table(analysis, options, estimates, covariance, details)


def _prepare_glm(
    analysis: Glm, columns: Columns, design: Floats, rows: int, mean: float
) -> Sums[tuple[Likelihood, Sums[Fit]]]:
    """Return this site's share of the likelihood, and the generator that maximizes the total."""
    by_site, start, weights = analysis.by_site, np.zeros(design.shape[1]), _weights(analysis, columns)
    outcome = columns[analysis.outcome].astype(np.float64)
    if isinstance(analysis, Linear):
        likelihood = likelihoods.linear(
            design, likelihoods.center(outcome, weights) if by_site else outcome - mean, weights
        )
        return likelihood, least_squares(likelihood, len(start))
    size = float((yield [weights.sum()])[0]) if analysis.weights else rows
    if isinstance(analysis, Logistic):
        start[0] = 0 if by_site else _approximate_log(mean / (1 - mean))
        likelihood = likelihoods.logistic(design, outcome, weights, by_site)
        return likelihood, maximize(likelihood, start, size * mean * (1 - mean))
    rate, offset = mean, np.zeros(len(columns))
    if exposure := getattr(analysis, "exposure", None):
        rate, offset = mean * rows / float((yield [columns[exposure].sum()])[0]), np.log(columns[exposure])
    start[0] = 0 if by_site else _approximate_log(rate)
    arguments = design, outcome, weights, offset, by_site
    approximation = likelihoods.poisson_approximation(*arguments) if mean > _LARGE_MEAN_COUNT else None
    likelihood = likelihoods.poisson(*arguments)
    return likelihood, maximize(likelihood, start, size * mean, approximation)


def describe_model(analysis: Regression, options: Options) -> str:
    """Return what was modelled, without which the estimates can't be read."""
    outcome = getattr(analysis, "outcome", getattr(analysis, "event", ""))
    sentences = [f"Event: {options.labels(outcome)[1]}."] if outcome in options.categories else []
    if references := [options.labels(term)[0] for term in analysis.terms if term in options.categories]:
        sentences.append(f"Reference: {', '.join(references)}.")
    if options.version > 1:
        facts = {
            "Per unit": ", ".join(term for term in analysis.terms if term in options.numbers),
            **{key.capitalize(): getattr(analysis, key, None) for key in ("time", "exposure", "weights")},
            "Standard errors": "robust" * analysis.is_robust,
        }
        sentences += [f"{heading}: {text}." for heading, text in facts.items() if text]
    return " ".join(sentences)


def _approximate_log(value: float) -> float:
    """Return a starting value that has the same bits on every machine, which ``math.log`` does not promise."""
    mantissa, exponent = math.frexp(value)
    ratio = (mantissa - 1) / (mantissa + 1)
    return exponent * _LOG_2 + 2 * ratio * (1 + ratio * ratio / 3)


def _design(columns: Columns, terms: list[str]) -> Floats:
    def coded(name: str) -> list[Floats]:
        if name in options.numbers:
            return [columns[name]]
        return [columns[name] == code for code in range(1, len(options.levels(name)))]

    options = columns.options
    products = (each for term in terms for each in itertools.product(*map(coded, options.factors(term))))
    return np.array([math.prod(each) for each in products], np.float64).T


def _places(analysis: Regression, options: Options) -> dict[str, slice]:
    """Return each term's coefficients among those without the intercept."""
    ends = [0, *itertools.accumulate(len(options.coefficients([term])) for term in analysis.terms)]
    return {term: slice(*place) for term, place in zip(analysis.terms, itertools.pairwise(ends), strict=True)}


def _explain_errors(fit: Sums[Fit], names: list[str], options: Options, *, has_intercept: bool) -> Sums[Fit]:
    """Values have been summed by then, so the advice must not change the rows."""
    remedies = "remove it", "remove it, or check it for extreme values"
    if options.version > 1:
        remedies = (_KEEP_ROWS,) * 2
    try:
        return (yield from fit)
    except SingularError as error:
        scope = "" if has_intercept else " within every site"
        raise AnalysisError(
            f"collinearity: {names[error.index - has_intercept]} is constant{scope}, or (almost) a linear combination "
            f"of the terms before it; {remedies[0]}"
        ) from None
    except DivergenceError as error:
        name = names[int(np.argmax(error.growth[int(has_intercept) :]))]
        raise AnalysisError(
            f"separation: the estimate of {name} grows without limit. Alone or with other terms, it predicts the "
            f"outcome of some rows perfectly; {remedies[1]}"
        ) from None


def _table(
    analysis: Regression, options: Options, estimates: Floats, covariance: Floats, details: dict[str, Cell]
) -> ResultTable:
    names = options.coefficients(analysis.terms)
    first, errors = len(estimates) - len(names), np.sqrt(covariance.diagonal().clip(0))
    columns = {"term": ["intercept"] * first + names, "estimate": estimates.tolist(), "std_error": errors.tolist()}
    if note := describe_model(analysis, options):
        details["note"] = note
    if options.version == 1:
        return ResultTable(columns, details=details)
    tests = [*wald_tests(estimates[first:], covariance[first:, first:], _places(analysis, options))]
    return ResultTable(columns, details=details, covariance=covariance.tolist(), tests=tests)
