"""What follows from a fitted regression: its robust covariance, and chi-squared tests of its terms."""

import contextlib
from collections.abc import Iterator, Mapping

import numpy as np

from appliance.analysis.interface import Sums
from appliance.analysis.result import TermTest
from appliance.analysis.statistics.newton import Fit, Floats, Likelihood, SingularError, dot, invert, multiply

WALD = "Wald"
PROPORTIONAL_HAZARDS = "proportional hazards"
ALL_TERMS = "all terms"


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


def proportional_hazards_tests(
    likelihood: Likelihood, fit: Fit, events: int, slices: Mapping[str, slice]
) -> Sums[list[TermTest]]:
    """Test the scaled Schoenfeld residuals for a linear trend in time (Grambsch and Therneau, 1994)."""
    times, residuals = likelihood(fit.estimates).schoenfeld()
    (total_time,) = yield [times.sum()]

    centered = times - float(total_time) / events
    sum_of_squares, trend = yield [centered @ centered, centered @ residuals]
    rounding_error = 1e-20 * total_time * total_time / events
    times_vary = sum_of_squares > rounding_error
    if not times_vary:
        return []

    if len(slices) > 1:
        slices = {**slices, ALL_TERMS: slice(0, len(trend))}
    scaled_trend = multiply(fit.covariance, trend)
    trend_covariance = fit.covariance * (sum_of_squares / events)
    return list(_tests(PROPORTIONAL_HAZARDS, scaled_trend, trend_covariance, slices))


def _tests(kind: str, values: Floats, covariance: Floats, slices: Mapping[str, slice]) -> Iterator[TermTest]:
    """Yield for each term the chi-squared test of whether its slice of ``values`` is 0."""
    for term, indices in slices.items():
        term_values = values[indices]
        with contextlib.suppress(SingularError):  # a perfect fit has no test
            precision = invert(covariance[indices, indices])
            statistic = dot(term_values, multiply(precision, term_values))
            yield TermTest(kind=kind, term=term, statistic=statistic, df=len(term_values))
