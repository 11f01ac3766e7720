"""Newton's method on totals, with linear algebra that gives the same bits on every machine."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums, together

Floats = NDArray[np.float64]
MAX_ITERATIONS = 30
_MIN_PIVOT = 1e-9
"""With a smaller share of its variance unexplained, a term's standard error would have fewer than seven digits."""
_MAX_INFLATION = 1e13
"""Information that has fallen by this factor is rounding error."""


class SingularError(Exception):
    """The column ``index`` is a linear combination of those before it."""

    def __init__(self, index: int) -> None:
        self.index = index


class DivergenceError(Exception):
    """The likelihood has no maximum in reach. ``growth`` is the last change of each standardized coefficient."""

    def __init__(self, growth: Floats) -> None:
        self.growth = growth


class Evaluation(NamedTuple):
    """A log-likelihood, its gradient, and its negative Hessian."""

    likelihood: float
    score: Floats
    information: Floats


class Fit(NamedTuple):
    estimates: Floats
    covariance: Floats
    likelihood: float


Likelihood = Callable[[Floats], Evaluation]
"""This site's share at the given coefficients."""


def dot(a: Floats, b: Floats) -> float:
    return math.fsum((a * b).tolist())


def multiply(matrix: Floats, vector: Floats) -> Floats:
    return np.array([dot(row, vector) for row in matrix])


def invert(matrix: Floats) -> Floats:
    """Invert a positive definite matrix by Gauss-Jordan elimination. Raises SingularError, regardless of units."""
    result = matrix.copy()
    for k in range(len(result)):
        if not (pivot := result[k, k]) > _MIN_PIVOT * abs(matrix[k, k]):
            raise SingularError(k)
        row, column = result[k] / pivot, result[:, k].copy()
        result -= column[:, None] * row
        result[k], result[:, k], result[k, k] = row, -column / pivot, 1 / pivot
    return result


def add_over_sites(own: Evaluation) -> Sums[Evaluation]:
    upper = np.triu_indices(len(own.score))
    likelihood, score, triangle = yield [np.float64(own.likelihood), own.score, own.information[upper]]
    information = np.empty_like(own.information)
    information[upper] = information[upper[::-1]] = triangle
    return Evaluation(float(likelihood), score, information)


def least_squares(likelihood: Likelihood, size: int) -> Sums[Fit]:
    """Maximize minus half a sum of squares. The second sum has the residuals, and refines the estimates."""
    first = yield from add_over_sites(likelihood(np.zeros(size)))
    covariance = invert(first.information)
    estimates = multiply(covariance, first.score)
    own = likelihood(estimates)
    total, score = yield [np.float64(own.likelihood), own.score]
    step = multiply(covariance, score)
    remaining = float(total) + dot(step, score) / 2
    is_perfect = remaining >= 1e-28 * first.likelihood
    return Fit(estimates + step, covariance, 0.0 if is_perfect else remaining)


def maximize(
    likelihood: Likelihood, start: Floats, weight: float, approximation: Evaluation | None = None
) -> Sums[Fit]:
    """Maximize a concave likelihood, with one sum for each evaluation. Raises SingularError and DivergenceError.

    Args:
        weight: about the sum of the rows' weights in the information at ``start``.
        approximation: this site's share of a quadratic function, whose maximum is tried first.
    """
    shares = [likelihood(start), *([approximation] if approximation else [])]
    first: dict[int, Any] = yield from together(dict(enumerate(map(add_over_sites, shares))))
    best: Evaluation = first[0]
    estimates, spread, covariance = start, best.information / weight, invert(best.information)
    initial_variances, step = covariance.diagonal(), multiply(covariance, best.score)
    if approximation and not _has_converged(step, best.score, spread):
        proposal = multiply(invert(first[1].information), first[1].score) - start
        step = proposal if dot(proposal, best.score) > 0 else step
    is_full_step, direction = True, step
    for _ in range(MAX_ITERATIONS):
        if is_full_step and _has_converged(step, best.score, spread):
            return Fit(estimates + step, covariance, best.likelihood)
        if not dot(step, multiply(spread, step)) < 1e40:
            break
        trial = yield from add_over_sites(likelihood(estimates + step))
        loss = best.likelihood - trial.likelihood
        if not (is_full_step := loss <= 1e-9 * (1 + abs(best.likelihood))):
            slope = max(dot(step, best.score), 0)
            step = step * max(slope / (2 * (slope + loss)), 0.2)
            continue
        estimates, best, direction = estimates + step, trial, step
        try:
            covariance = invert(best.information)
        except SingularError:
            break
        if (covariance.diagonal() > _MAX_INFLATION * initial_variances).any():
            break
        step = multiply(covariance, best.score)
    raise DivergenceError(np.abs(direction) * np.sqrt(spread.diagonal()))


def _has_converged(step: Floats, score: Floats, spread: Floats) -> bool:
    """Return whether the step is negligible, both in standard errors and in the linear predictor.

    Under separation, only the first becomes true. With very large counts, rounding errors allow only the second.
    """
    change = dot(step, multiply(spread, step))
    return change < 1e-22 or (change < 1e-10 and dot(step, score) < 1e-15)
