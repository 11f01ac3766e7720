"""What follows from a fitted regression: its robust covariance, and chi-squared tests of its terms."""

import contextlib
from collections.abc import Iterator, Mapping

import numpy as np

from appliance.analysis.interface import Sums
from appliance.analysis.result import TermTest
from appliance.analysis.statistics.newton import Fit, Floats, Likelihood, SingularError, dot, invert, multiply

WALD, PROPORTIONAL_HAZARDS, ALL_TERMS = "Wald", "proportional hazards", "all terms"


def sandwich(likelihood: Likelihood, fit: Fit) -> Sums[Floats]:
    """Return the covariance of Huber and White (HC0); for a Cox model, that of Lin and Wei."""
    residuals = likelihood(fit.estimates).score_residuals()
    (meat,) = yield [residuals.T @ residuals]
    half = np.array([multiply(meat, row) for row in fit.covariance])
    return np.array([multiply(fit.covariance, row) for row in half])


def wald_tests(estimates: Floats, covariance: Floats, places: Mapping[str, slice]) -> Iterator[TermTest]:
    """Yield the joint test of each term that has several coefficients."""
    several = {term: place for term, place in places.items() if place.stop - place.start > 1}
    return _tests(WALD, estimates, covariance, several)


def proportional_hazards_tests(
    likelihood: Likelihood, fit: Fit, events: int, places: Mapping[str, slice]
) -> Sums[list[TermTest]]:
    """Test the scaled Schoenfeld residuals for a linear trend in time (Grambsch and Therneau, 1994)."""
    times, residuals = likelihood(fit.estimates).schoenfeld()
    (total,) = yield [times.sum()]
    centered = times - float(total) / events
    spread, trend = yield [centered @ centered, centered @ residuals]
    if not spread > 1e-20 * total * total / events:
        return []
    places = {**places, ALL_TERMS: slice(0, len(trend))} if len(places) > 1 else places
    return [*_tests(PROPORTIONAL_HAZARDS, multiply(fit.covariance, trend), fit.covariance * (spread / events), places)]


def _tests(kind: str, values: Floats, covariance: Floats, places: Mapping[str, slice]) -> Iterator[TermTest]:
    for term, place in places.items():
        with contextlib.suppress(SingularError):  # a perfect fit has no test
            statistic = dot(values[place], multiply(invert(covariance[place, place]), values[place]))
            yield TermTest(kind, term, statistic, len(values[place]))
