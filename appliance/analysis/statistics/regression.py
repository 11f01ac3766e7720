"""Linear, logistic and Poisson regression, and Cox regression stratified by site."""

import itertools
import math
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from appliance.analysis.interface import AnalysisError, Sums, together
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics import likelihoods
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan, RowSet, column_families
from appliance.analysis.statistics.methods import Cox, Glm, Linear, Logistic, Poisson, Regression, outcome_column
from appliance.analysis.statistics.model_counts import (
    ModelCounts,
    count_findings,
    count_model_rows,
    find_coded_numbers,
    find_count_error,
)
from appliance.analysis.statistics.model_tests import (
    ph_test_slices,
    poisson_dispersion,
    proportional_hazards_tests,
    sandwich,
    wald_tests,
)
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
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.suppression import HIDDEN
from appliance.analysis.statistics.validation import fit_and_validate
from appliance.analysis.versions import (
    COLLINEAR_TERMS_VERSION,
    DIAGNOSTICS_VERSION,
    WITHHOLDING_VERSION,
)
from appliance.common.small_counts import MIN_ROWS

_LOG_2 = 0.6931471805599453
_LARGE_MEAN_COUNT = 2
_KEEP_ROWS = "move it from terms to require, or remove it if it is an interaction. That keeps the rows, as it must"


class FitError(AnalysisError):
    """A model can't be fitted. ``kind`` is the usual name of the cause, such as ``separation``."""

    def __init__(self, kind: str, detail: str) -> None:
        super().__init__(f"{kind}: {detail}")
        self.kind = kind


@dataclass(frozen=True, slots=True, kw_only=True)
class RegressionPlan(Plan):
    """The plan of one fit, with the counts that have admitted it."""

    counts: ModelCounts


def plan_regression(
    analysis: Regression, columns: Columns, scope: str = "", present: tuple[str, ...] = ()
) -> Sums[RegressionPlan]:
    """Count a regression's rows, and plan its fit. Raises AnalysisError if the counts reject the regression.

    For a subgroup, ``scope`` and ``present`` describe its rows, as in ``RowSet``.
    """
    assert isinstance(analysis, Cox | Glm)  # noqa: S101 - there is no other regression
    parts: dict[str, Sums[Any]] = {
        "counts": count_model_rows(analysis, columns),
        "coded": find_coded_numbers(analysis, columns),
    }
    results = yield from together(parts)
    counts: ModelCounts = results["counts"]
    coded = results["coded"]
    if problem := find_count_error(analysis, columns.options, counts):
        raise AnalysisError(problem)

    sets = list(_summed_sets(analysis, columns, counts.rows, coded, scope=scope or analysis.name, present=present))
    if isinstance(analysis, Cox):
        compute = partial(_cox_table, analysis, columns, counts)
    else:
        compute = partial(_glm_table, analysis, columns, counts, is_group=bool(scope))
    findings = count_findings(analysis, columns, counts)
    return RegressionPlan(sets=sets, compute=compute, findings=findings, counts=counts)


def _summed_sets(
    analysis: Cox | Glm,
    columns: Columns,
    rows: int,
    coded: dict[str, tuple[int, ...]],
    *,
    scope: str,
    present: tuple[str, ...],
) -> Iterator[RowSet]:
    """Yield the sets of rows over which a fit sums values: all rows, and the rows of each level of each term.

    A required column counts as a term, because it may have been a term in an earlier study whose fit has failed.
    """
    options = columns.options
    if isinstance(analysis, Cox):
        terms = [*analysis.terms, *analysis.require]
        # Risk sets mix the levels, so only models of the same number of rows give their difference.
        same_size_family = ("cox", rows)
        table_families: tuple[Hashable, ...] = ("cox", same_size_family)
        level_families: tuple[Hashable, ...] = (same_size_family,)
    else:
        terms = [analysis.outcome, *analysis.terms, *analysis.require]
        table_families = column_families(columns, [*options.used_columns(analysis), *analysis.require])
        level_families = table_families

    if isinstance(analysis, Cox) and analysis.ph_test:  # the test sums the times of the events
        time_families = column_families(columns, [analysis.time])
        event_level = (analysis.event, 1)
        yield RowSet(columns=columns, families=time_families, scope=scope, levels=(event_level,), present=present)

    if isinstance(analysis, Poisson) and options.version >= WITHHOLDING_VERSION:
        # The gradient sums each column times the outcome, to which the other rows add nothing.
        positive_rows = columns.subset(columns[analysis.outcome] > 0)
        products = tuple((options.sources(analysis.outcome), family) for family in table_families)
        positive_scope = f"{analysis.outcome} above 0 in {scope}"
        yield RowSet(columns=positive_rows, families=products, scope=positive_scope, present=present)

    yield RowSet(columns=columns, families=table_families, scope=scope, levels=(), present=present)
    for term in terms:
        levels_by_factor = [_levels(column, options, coded) for column in options.factors(term)]
        for levels in itertools.product(*levels_by_factor):
            yield RowSet(columns=columns, families=level_families, scope=scope, levels=levels, present=present)


def _levels(column: str, options: Options, coded: dict[str, tuple[int, ...]]) -> list[tuple[str, int]]:
    """Return a column's levels as pairs of a column and a code.

    A numeric column has levels only if its single source is in ``coded``, the result of ``find_coded_numbers``.
    """
    if column in options.categories:
        return [(column, code) for code in options.codes(column)]

    sources = options.sources(column)
    if len(sources) > 1:
        return []
    (source,) = sources
    return [(source, code) for code in coded.get(source, ())]


def _weights(analysis: Regression, columns: Columns) -> Floats:
    return columns[analysis.weights] if analysis.weights else np.ones(len(columns))


def _total_weight(analysis: Regression, columns: Columns, rows: int) -> Sums[float]:
    """Return the sum of all sites' weights. A linear model does not need it, and gets the number of rows."""
    if not analysis.weights or isinstance(analysis, Linear):
        return float(rows)
    (total,) = yield [columns[analysis.weights].sum()]
    return float(total)


def _cox_table(analysis: Cox, columns: Columns, counts: ModelCounts) -> Sums[ResultTable]:
    rows = counts.rows
    events = counts.events
    options = columns.options
    weights = _weights(analysis, columns)
    names = options.coefficients(analysis.terms)
    design = _design(columns, analysis.terms)
    is_event = columns[analysis.event] == 1
    times = likelihoods.merge_near_ties(columns[analysis.time])
    likelihood = likelihoods.cox(design, times=times, is_event=is_event, weights=weights)

    total_weight = yield from _total_weight(analysis, columns, rows)
    mean_weight = total_weight / rows

    fitting = maximize(likelihood, start=np.zeros(len(names)), weight=events * mean_weight)
    fitting = _explain_errors(fitting, names, options, has_intercept=False)
    fit, validation = yield from fit_and_validate(
        fitting, analysis, columns, counts, likelihood=likelihood, design=design
    )
    covariance = fit.covariance
    if analysis.is_robust:
        covariance = yield from sandwich(likelihood, fit)

    censored = rows - events
    details: dict[str, Cell] = {
        "time": analysis.time,
        "event": analysis.event,
        "events": events if censored >= MIN_ROWS else HIDDEN,
        "log_likelihood": fit.likelihood,
    }
    table = _table(analysis, options, fit.estimates, covariance, details | validation)

    if not analysis.ph_test:
        return table

    slices = ph_test_slices(_term_slices(analysis, options))
    tests = yield from proportional_hazards_tests(likelihood, fit, events, slices, options.version)
    table.tests.extend(tests)

    if options.version >= DIAGNOSTICS_VERSION:
        table.details["ph_time_transform"] = "identity"
        tested = {test.term for test in tests}
        if untested := [term for term in slices if term not in tested]:
            table.warnings.append(
                f"No test of proportional hazards for {', '.join(untested)}: the events have too few different times."
            )
    return table


def _glm_table(analysis: Glm, columns: Columns, counts: ModelCounts, *, is_group: bool) -> Sums[ResultTable]:
    """Fit on centered columns, so that a large offset costs no digits, and transform the intercept back.

    ``is_group`` means a subgroup's or a site's fit, of which only the estimates are shown.
    """
    rows = counts.rows
    options = columns.options
    by_site = analysis.by_site
    weights = _weights(analysis, columns)
    names = options.coefficients(analysis.terms)
    design = _design(columns, analysis.terms)
    outcome = columns[analysis.outcome].astype(np.float64)

    if by_site:
        has_rows = len(columns) > 0
        outcome_total, sites_with_rows = yield [outcome.sum(), np.array(has_rows)]
        design = likelihoods.center(design, weights)
        column_means = np.empty(0)
        intercepts = int(sites_with_rows)
    else:
        outcome_total, column_totals = yield [outcome.sum(), design.sum(axis=0)]
        column_means = column_totals / rows
        intercepts = 1
        design = np.column_stack([np.ones(len(design)), design - column_means])
    outcome_mean = float(outcome_total) / rows

    total_weight = yield from _total_weight(analysis, columns, rows)
    likelihood, fitting = yield from _prepare_glm(
        analysis, columns, design, rows, mean=outcome_mean, total_weight=total_weight
    )
    fitting = _explain_errors(fitting, names, options, has_intercept=not by_site)
    fit, validation = yield from fit_and_validate(
        fitting, analysis, columns, counts, likelihood=likelihood, design=design
    )
    estimates = fit.estimates.copy()
    covariance = fit.covariance.copy()
    if analysis.is_robust:
        covariance = yield from sandwich(likelihood, fit)

    if not by_site:
        outcome_shift = outcome_mean if isinstance(analysis, Linear) else 0
        _uncenter_intercept(estimates, covariance, column_means, outcome_shift)

    details: dict[str, Cell] = {"outcome": analysis.outcome, "by_site": by_site}
    residual_df = rows - len(names) - intercepts
    if isinstance(analysis, Linear):
        if residual_df < 1:
            raise AnalysisError("too few complete rows for an intercept at each site; remove by_site")

        variance = -2 * fit.likelihood / residual_df  # the likelihood is minus half the residual sum of squares
        if not analysis.is_robust:
            covariance *= variance
        details["residual_df"] = residual_df
        details["residual_sd"] = math.sqrt(variance)
    else:
        if isinstance(analysis, Logistic):
            details["events"] = counts.events
        details["log_likelihood"] = fit.likelihood

    if isinstance(analysis, Poisson) and analysis.exposure:
        details["exposure"] = analysis.exposure

    has_dispersion = isinstance(analysis, Poisson) and options.version >= DIAGNOSTICS_VERSION and not is_group
    if has_dispersion and residual_df > 0:
        details |= yield from poisson_dispersion(likelihood, fit, residual_df, mean_weight=total_weight / rows)
    return _table(analysis, options, estimates, covariance, details | validation)


def _uncenter_intercept(estimates: Floats, covariance: Floats, column_means: Floats, outcome_shift: float) -> None:
    """Transform, in place, the intercept of a fit on centered columns to the intercept of the original columns."""
    origin = np.concatenate([[1.0], -column_means])  # the centered row in which all original columns are 0
    estimates[0] = dot(origin, estimates) + outcome_shift

    intercept_covariances = multiply(covariance, origin)
    covariance[0] = intercept_covariances
    covariance[:, 0] = intercept_covariances
    covariance[0, 0] = dot(origin, intercept_covariances)


def _prepare_glm(
    analysis: Glm, columns: Columns, design: Floats, rows: int, *, mean: float, total_weight: float
) -> Sums[tuple[Likelihood, Sums[Fit]]]:
    """Return this site's share of the likelihood, and the generator that maximizes the total.

    ``rows``, the ``mean`` outcome and ``total_weight`` are those of all sites.
    """
    by_site = analysis.by_site
    start = np.zeros(design.shape[1])
    weights = _weights(analysis, columns)
    outcome = columns[analysis.outcome].astype(np.float64)

    if isinstance(analysis, Linear):
        if by_site:
            centered_outcome = likelihoods.center(outcome, weights)
        else:
            centered_outcome = outcome - mean
        likelihood = likelihoods.linear(design, centered_outcome, weights)
        return likelihood, least_squares(likelihood, size=len(start))

    if isinstance(analysis, Logistic):
        if not by_site:
            start[0] = _approximate_log(mean / (1 - mean))
        likelihood = likelihoods.logistic(design, outcome, weights, by_site)
        return likelihood, maximize(likelihood, start, weight=total_weight * mean * (1 - mean))

    rate = mean
    offset = np.zeros(len(columns))
    if isinstance(analysis, Poisson) and analysis.exposure:
        exposures = columns[analysis.exposure]
        (total_exposure,) = yield [exposures.sum()]
        rate = mean * rows / float(total_exposure)
        offset = np.log(exposures)
    if not by_site:
        start[0] = _approximate_log(rate)

    approximation = None
    if mean > _LARGE_MEAN_COUNT:
        approximation = likelihoods.poisson_approximation(design, outcome, weights, offset, by_site)
    likelihood = likelihoods.poisson(design, outcome, weights, offset, by_site)
    return likelihood, maximize(likelihood, start, weight=total_weight * mean, approximation=approximation)


def describe_model(analysis: Regression, options: Options) -> str:
    """Return what was modelled, without which the estimates can't be read."""
    sentences = []
    outcome = outcome_column(analysis)
    if outcome in options.categories:
        event = options.labels(outcome)[1]
        sentences.append(f"Event: {event}.")

    references = [options.labels(term)[0] for term in analysis.terms if term in options.categories]
    if references:
        sentences.append(f"Reference: {', '.join(references)}.")
    if options.version == 1:
        return " ".join(sentences)

    numbers = [term for term in analysis.terms if term in options.numbers]
    if numbers:
        sentences.append(f"Per unit: {', '.join(numbers)}.")
    if isinstance(analysis, Cox):
        sentences.append(f"Time: {analysis.time}.")
    if isinstance(analysis, Poisson) and analysis.exposure:
        sentences.append(f"Exposure: {analysis.exposure}.")
    if analysis.weights:
        sentences.append(f"Weights: {analysis.weights}.")
    if analysis.is_robust:
        sentences.append("Standard errors: robust.")
    return " ".join(sentences)


def _approximate_log(value: float) -> float:
    """Return a starting value that has the same bits on every machine, which ``math.log`` does not promise."""
    mantissa, exponent = math.frexp(value)
    ratio = (mantissa - 1) / (mantissa + 1)
    log_mantissa = 2 * ratio * (1 + ratio * ratio / 3)  # the first two terms of the series of 2 * atanh(ratio)
    return exponent * _LOG_2 + log_mantissa


def _design(columns: Columns, terms: list[str]) -> Floats:
    """Return the design matrix without an intercept, of shape (rows, coefficients)."""
    design_columns = []
    for term in terms:
        encoded_factors = [_encode_factor(columns, name) for name in columns.options.factors(term)]
        for combination in itertools.product(*encoded_factors):
            design_columns.append(math.prod(combination))
    return np.array(design_columns, np.float64).T


def _encode_factor(columns: Columns, name: str) -> list[Floats]:
    """Return a number as it is, and a category as an indicator for each level after the reference level."""
    if name in columns.options.numbers:
        return [columns[name]]

    codes = columns.options.codes(name)
    return [columns[name] == code for code in codes[1:]]


def _term_slices(analysis: Regression, options: Options) -> dict[str, slice]:
    """Return the indices of each term's coefficients. The intercept is not counted."""
    slices = {}
    start = 0
    for term in analysis.terms:
        end = start + len(options.coefficients([term]))
        slices[term] = slice(start, end)
        start = end
    return slices


def _explain_errors(fit: Sums[Fit], names: list[str], options: Options, *, has_intercept: bool) -> Sums[Fit]:
    """Run a fit, and turn its failure into an AnalysisError that names the coefficient and a remedy."""
    if options.version > 1:  # a failed fit has already summed values, so the remedy must not change the rows
        collinearity_remedy = _KEEP_ROWS
        separation_remedy = _KEEP_ROWS
    else:
        collinearity_remedy = "remove it"
        separation_remedy = "remove it, or check it for extreme values"

    intercepts = 1 if has_intercept else 0
    try:
        return (yield from fit)
    except SingularError as error:
        collinear = [names[index - intercepts] for index in error.indices]
        scope = "" if has_intercept else " within every site"
        if len(collinear) > 1 and options.version >= COLLINEAR_TERMS_VERSION:
            raise FitError(
                "collinearity",
                f"each of {', '.join(collinear)} is constant{scope}, or (almost) a linear combination "
                f"of the terms before it; for each, {collinearity_remedy}",
            ) from None
        raise FitError(
            "collinearity",
            f"{collinear[0]} is constant{scope}, or (almost) a linear combination "
            f"of the terms before it; {collinearity_remedy}",
        ) from None
    except DivergenceError as error:
        fastest_growing = int(np.argmax(error.growth[intercepts:]))
        name = names[fastest_growing]
        raise FitError(
            "separation",
            f"the estimate of {name} grows without limit. Alone or with other terms, it predicts the "
            f"outcome of some rows perfectly; {separation_remedy}",
        ) from None


def _table(
    analysis: Regression, options: Options, estimates: Floats, covariance: Floats, details: dict[str, Cell]
) -> ResultTable:
    names = options.coefficients(analysis.terms)
    intercepts = len(estimates) - len(names)  # 0 or 1
    if intercepts:
        names = ["intercept", *names]

    variances = covariance.diagonal().clip(min=0)
    columns = {"term": names, "estimate": estimates.tolist(), "std_error": np.sqrt(variances).tolist()}
    if note := describe_model(analysis, options):
        details["note"] = note
    if options.version == 1:
        return ResultTable(columns=columns, details=details)

    term_estimates = estimates[intercepts:]
    term_covariance = covariance[intercepts:, intercepts:]
    slices = _term_slices(analysis, options)
    tests = list(wald_tests(term_estimates, term_covariance, slices))
    return ResultTable(columns=columns, details=details, covariance=covariance.tolist(), tests=tests)
