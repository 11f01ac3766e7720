"""Harrell's C of a Cox or logistic model, with each site left out of the fit. Rows are compared within their site.

An exact refit without a site would reveal that site's gradient, as the difference of two totals. Instead, each site
approximates the refit by one Newton step, and keeps these estimates to itself.
"""

import itertools
import math
from typing import Any

import numpy as np

from appliance.analysis.interface import Sums, together
from appliance.analysis.result import Cell
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.concordance import Pairs
from appliance.analysis.statistics.likelihoods import merge_near_ties
from appliance.analysis.statistics.methods import Cox, Glm, is_validated, outcome_column
from appliance.analysis.statistics.model_counts import ModelCounts, find_separated_terms
from appliance.analysis.statistics.newton import Evaluation, Fit, Floats, Likelihood
from appliance.common.small_counts import MIN_ROWS

_MIN_SITES = 3
"""Of two sites, each could subtract its own pairs from the totals."""
_MAX_ROW_SHARE = 2 / 3
_MAX_INFORMATION_SHARE = 0.9
"""The limit of a site's share of the information on any combination of the coefficients."""
_MAX_RISK_CHANGE = 0.75
"""The limit of the step's standard deviation in the linear predictor, relative to the predictor's own, or to 1."""
_LARGE_STEP = 2.5
"""In standard errors. Chance rarely gives such a step, and the exact refit may end well before or beyond it."""
_STEP_FACTORS = (0.8, 1.4)
_MAX_CHANGE = 0.035
"""The limit of the change in C if the large steps have these other lengths. All three values are empirical."""
_DECIMALS = 5
"""With all digits, a reader could recover the number of pairs from the fraction."""


def fit_and_validate(
    fitting: Sums[Fit],
    analysis: Cox | Glm,
    columns: Columns,
    counts: ModelCounts,
    *,
    likelihood: Likelihood,
    design: Floats,
) -> Sums[tuple[Fit, dict[str, Cell]]]:
    """Run a fit, and validate it in one more sum if the analysis asks for that. Return it and its table's details."""
    if not is_validated(analysis):
        return (yield from fitting), {}

    times = np.zeros(len(columns))
    if isinstance(analysis, Cox):
        times = merge_near_ties(columns[analysis.time])
    pairs = Pairs(times, is_event=columns[outcome_column(analysis)] == 1)

    parts: dict[str, Sums[Any]] = {"fit": fitting, "problem": _find_count_problem(analysis, columns, counts, pairs)}
    results = yield from together(parts)
    fit: Fit = results["fit"]
    if results["problem"]:
        return fit, _not_validated(results["problem"])

    coefficients = len(columns.options.coefficients(analysis.terms))
    details = yield from _validate(fit, likelihood(fit.estimates), design, pairs, coefficients)
    return fit, details


def _not_validated(reason: str) -> dict[str, Cell]:
    return {"validation_note": f"Not validated: {reason}."}


def _find_count_problem(analysis: Cox | Glm, columns: Columns, counts: ModelCounts, pairs: Pairs) -> Sums[str]:
    """Return why no pairs may be summed; "" if they may be."""
    has_pairs = bool(pairs.outlived.any())
    is_separated = find_separated_terms(analysis, columns, counts)
    paired_rows, sites, large_sites, separating_sites = yield [
        np.array([np.count_nonzero(pairs.outliving), np.count_nonzero(pairs.outlived)]),
        has_pairs,
        has_pairs and len(columns) > _MAX_ROW_SHARE * counts.rows,
        (is_separated & has_pairs).astype(np.int64),
    ]

    if sites < _MIN_SITES:
        return f"fewer than {_MIN_SITES} sites have both an event and a row to compare it with"
    if paired_rows.min() < MIN_ROWS:
        return f"the sites' pairs have fewer than {MIN_ROWS} events, or fewer than {MIN_ROWS} rows to compare them with"
    if large_sites:
        return "one site has more than two thirds of the rows"
    if separating_sites.any():
        terms = ", ".join(itertools.compress(analysis.terms, separating_sites))
        return f"one site has all rows of a category value, or all of them with one outcome; merge or remove: {terms}"
    return ""


def _validate(fit: Fit, own: Evaluation, design: Floats, pairs: Pairs, coefficients: int) -> Sums[dict[str, Cell]]:
    comparable = pairs.comparable()
    step = _step_without_site(fit, own, design) if comparable.any() else np.zeros_like(fit.estimates)
    # A site without a step repeats its apparent sums. With zeros, the difference of the totals would show its share.
    estimates = fit.estimates if step is None else fit.estimates + step

    varied = [pairs.concordant(_risks(design, other)).sum() for other in _vary_step(fit, estimates)]
    pair_totals, apparent_totals, validated_totals, varied_totals, failed_sites = yield [
        np.array([comparable.sum(), comparable @ comparable]),
        _concordance_sums(pairs, _risks(design, fit.estimates)),
        _concordance_sums(pairs, _risks(design, estimates)),
        np.array(varied),
        step is None,
    ]
    changed_pairs = np.abs(varied_totals - validated_totals[0]).max()
    if failed_sites or changed_pairs > _MAX_CHANGE * pair_totals[0]:
        return _not_validated("the estimates depend so much on one site that the fit without it can't be approximated")
    if pair_totals[0] < 1:
        return _not_validated("the sites' counts of pairs contradict each other")

    apparent, apparent_variance = _concordance(pair_totals, apparent_totals)
    validated, validated_variance = _concordance(pair_totals, validated_totals)
    # Each site's rows are in the other sites' fits, so the sites' errors are correlated. To second order, the optimism
    # is the trace of a matrix, and this covariance is the trace of its square. The eigenvalues are taken as equal.
    optimism = apparent - validated
    validated_variance += optimism * optimism / coefficients
    return {
        "c_index_apparent": round(apparent, _DECIMALS),
        "c_index_apparent_std_error": round(math.sqrt(apparent_variance), _DECIMALS),
        "c_index_validated": round(validated, _DECIMALS),
        "c_index_validated_std_error": round(math.sqrt(validated_variance), _DECIMALS),
        "validation_note": "The fit without each site is approximate. Rows are compared only within a site.",
    }


def _step_without_site(fit: Fit, own: Evaluation, design: Floats) -> Floats | None:
    """Return one Newton step on the total likelihood less this site's share; None if the step is unreliable."""
    scales = np.sqrt(fit.covariance.diagonal())  # makes the linear algebra independent of the terms' units
    products = np.outer(scales, scales)
    correlation = fit.covariance / products
    own_share = correlation @ (own.information * products)
    if np.linalg.eigvals(own_share).real.max() > _MAX_INFORMATION_SHARE:
        return None

    others_share = np.eye(len(scales)) - own_share
    others_score = -own.score * scales  # the total score is 0
    step: Floats = scales * np.linalg.solve(others_share, correlation @ others_score)

    spread = max(1.0, _risks(design, fit.estimates).std())
    if _risks(design, step).std() > _MAX_RISK_CHANGE * spread:
        return None
    return step


def _vary_step(fit: Fit, estimates: Floats) -> list[Floats]:
    """Return the estimates after a shorter and a longer step. A small step is accurate, and stays as it is."""
    step = estimates - fit.estimates
    standard_errors = np.sqrt(fit.covariance.diagonal())
    if (np.abs(step) <= _LARGE_STEP * standard_errors).all():
        return [estimates for _ in _STEP_FACTORS]
    return [fit.estimates + factor * step for factor in _STEP_FACTORS]


def _risks(design: Floats, estimates: Floats) -> Floats:
    """Return the linear predictor. A matrix product could round equal rows differently, and so break their tie."""
    risks = np.zeros(len(design))
    for column, estimate in zip(design.T, estimates, strict=True):
        risks += column * estimate
    return risks


def _concordance_sums(pairs: Pairs, risks: Floats) -> Floats:
    concordant = pairs.concordant(risks)
    return np.array([concordant.sum(), concordant @ pairs.comparable(), concordant @ concordant])


def _concordance(pair_totals: Floats, concordance_totals: Floats) -> tuple[float, float]:
    """Return C, and its variance for fixed estimates, by the infinitesimal jackknife."""
    comparable, squared_comparable = pair_totals.tolist()
    concordant, products, squared_concordant = concordance_totals.tolist()
    value = concordant / comparable
    squared_influence = squared_concordant - 2 * value * products + value * value * squared_comparable
    pairs = comparable / 2  # both rows have counted each pair
    return value, max(squared_influence, 0) / (pairs * pairs)
