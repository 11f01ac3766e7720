"""What follows from a fitted regression: its robust covariance, its dispersion, and chi-squared tests of its terms."""

import contextlib
import math
from collections.abc import Iterator, Mapping

import numpy as np

from appliance.analysis.interface import Sums
from appliance.analysis.result import Cell, ResultTable, TermTest
from appliance.analysis.statistics.methods import Poisson
from appliance.analysis.statistics.newton import Fit, Floats, Likelihood, SingularError, dot, invert, multiply
from appliance.analysis.versions import DIAGNOSTICS_VERSION

WALD = "Wald"
PROPORTIONAL_HAZARDS = "proportional hazards"
ALL_TERMS = "all terms"
_MAX_DISPERSION = 1.2
"""Up to this dispersion, the true standard errors are at most about 10 % larger than the reported ones."""


def sandwich(likelihood: Likelihood, fit: Fit) -> Sums[Floats]:
    """Return the robust covariance, by the estimator of Huber and White (HC0), or for a Cox model of Lin and Wei."""
    residuals = likelihood(fit.estimates).score_residuals()
    (meat,) = yield [residuals.T @ residuals]

    bread = fit.covariance
    bread_and_meat = np.array([multiply(meat, row) for row in bread])
    return np.array([multiply(bread, row) for row in bread_and_meat])


def wald_tests(estimates: Floats, covariance: Floats, slices: Mapping[str, slice]) -> Iterator[TermTest]:
    """Yield the joint test of each term that has several coefficients. ``slices`` has each term's coefficients."""
    joint_slices = {term: indices for term, indices in slices.items() if indices.stop - indices.start > 1}
    return _tests(WALD, estimates, covariance, joint_slices)


def ph_test_slices(slices: Mapping[str, slice]) -> dict[str, slice]:
    """Return the coefficients of each test of proportional hazards: each term's, and for several terms, all."""
    tested = dict(slices)
    if len(slices) > 1:
        coefficients = max(indices.stop for indices in slices.values())
        tested[ALL_TERMS] = slice(0, coefficients)
    return tested


def proportional_hazards_tests(
    likelihood: Likelihood, fit: Fit, events: int, slices: Mapping[str, slice], version: int
) -> Sums[list[TermTest]]:
    """Test the coefficients for a linear trend in time (Grambsch and Therneau, 1994). Omit a test that is undefined."""
    own = likelihood(fit.estimates)
    times, residuals = own.schoenfeld()
    (total_time,) = yield [times.sum()]

    centered = times - float(total_time) / events
    sum_of_squares, trend = yield [centered @ centered, centered @ residuals]
    rounding_error = 1e-20 * total_time * total_time / events
    times_vary = sum_of_squares > rounding_error
    if not times_vary:
        return []

    if version < DIAGNOSTICS_VERSION:  # an approximation, which assumes the same covariance in all risk sets
        scaled_trend = multiply(fit.covariance, trend)
        trend_covariance = fit.covariance * (sum_of_squares / events)
        return list(_tests(PROPORTIONAL_HAZARDS, scaled_trend, trend_covariance, slices))

    # The test does not depend on the unit of time. Standardized times keep the sums within the range of a total.
    time_sd = math.sqrt(float(sum_of_squares) / events)
    standardized = centered / time_sd
    plain, by_time, by_squared_time = yield [own.weighted_information(standardized**power) for power in range(3)]
    information = np.block([[plain, by_time], [by_time, by_squared_time]])
    return list(_score_tests(trend / time_sd, information, slices))


def _score_tests(trend: Floats, information: Floats, slices: Mapping[str, slice]) -> Iterator[TermTest]:
    """Yield for each term the score test of adding its product with time to the fitted model.

    ``information`` has the model's coefficients, and then their products with time, whose score is ``trend``.
    """
    size = len(trend)
    for term, indices in slices.items():
        score = trend[indices]
        kept = [*range(size), *range(size + indices.start, size + indices.stop)]
        with contextlib.suppress(SingularError):
            covariance = invert(information[np.ix_(kept, kept)])
            statistic = dot(score, multiply(covariance[size:, size:], score))
            yield TermTest(kind=PROPORTIONAL_HAZARDS, term=term, statistic=statistic, df=len(score))


def poisson_dispersion(likelihood: Likelihood, fit: Fit, residual_df: int, mean_weight: float) -> Sums[dict[str, Cell]]:
    """Return the details of a Poisson fit: its residual deviance, and Pearson's estimate of the dispersion.

    Both are for weights with a mean of 1, because the scale of sampling weights says nothing about the variance.
    """
    deviance, pearson = yield likelihood(fit.estimates).goodness_of_fit()
    return {
        "deviance": max(float(deviance), 0.0) / mean_weight,
        "residual_df": residual_df,
        "dispersion": float(pearson) / mean_weight / residual_df,
    }


def overdispersion_warnings(analysis: Poisson, table: ResultTable) -> Iterator[str]:
    """Yield a warning if a table's standard errors ignore a dispersion that is too large for chance, and matters."""
    dispersion = table.details.get("dispersion")
    residual_df = table.details.get("residual_df")
    if analysis.is_robust or not isinstance(dispersion, float) or not isinstance(residual_df, int):
        return

    null_std_error = math.sqrt(2 / residual_df)
    limit = max(_MAX_DISPERSION, 1 + 2 * null_std_error)
    if dispersion > limit:
        yield (
            f"{analysis.outcome} is overdispersed: its variance is {dispersion:.1f} times what the Poisson model "
            "assumes, so the intervals are too narrow and the p-values too small. Set robust = true."
        )


def _tests(kind: str, values: Floats, covariance: Floats, slices: Mapping[str, slice]) -> Iterator[TermTest]:
    """Yield for each term the chi-squared test of whether its slice of ``values`` is 0."""
    for term, indices in slices.items():
        term_values = values[indices]
        with contextlib.suppress(SingularError):  # a perfect fit has no test
            precision = invert(covariance[indices, indices])
            statistic = dot(term_values, multiply(precision, term_values))
            yield TermTest(kind=kind, term=term, statistic=statistic, df=len(term_values))
