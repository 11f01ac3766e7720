"""Newton's method on totals, with linear algebra that gives the same bits on every machine."""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums, together

Floats = NDArray[np.float64]
MAX_ITERATIONS = 30
_STEP_LENGTHS, _NEAR = (1, 2, 0.4), 0.01
"""Until a step's mean square in the linear predictor is this small, one sum tries several multiples of it."""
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
    """A log-likelihood, its gradient, and its negative Hessian.

    Attributes:
        score_residuals: for a site's share, returns each row's contribution to the gradient.
        schoenfeld: for a site's share of a Cox model, returns each event's time and Schoenfeld residuals.
    """

    likelihood: float
    score: Floats
    information: Floats
    score_residuals: Callable[[], Floats] = lambda: np.empty((0, 0))
    schoenfeld: Callable[[], tuple[Floats, Floats]] = lambda: (np.empty(0), np.empty((0, 0)))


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
    """Maximize a concave likelihood, with one sum for each iteration. Raises SingularError and DivergenceError.

    Args:
        weight: about the sum of the rows' weights in the information at ``start``.
        approximation: this site's share of a quadratic function, whose maximum is tried first.
    """
    best, *others = yield from _add_each([likelihood(start), *([approximation] if approximation else [])])
    estimates, spread, covariance = start, best.information / weight, invert(best.information)
    initial_variances, step = covariance.diagonal(), multiply(covariance, best.score)
    proposals = [multiply(invert(each.information), each.score) - start for each in others]
    is_full_step, direction = True, step
    for _ in range(MAX_ITERATIONS):
        change = dot(step, multiply(spread, step))
        if is_full_step and _has_converged(change, dot(step, best.score)):
            return Fit(estimates + step, covariance, best.likelihood)
        if not change < 1e40:
            break
        steps = [step * length for length in (_STEP_LENGTHS if change > _NEAR else (1,))] + proposals
        trials = yield from _add_each([likelihood(estimates + each) for each in steps])
        proposals, (step, trial) = [], max(zip(steps, trials, strict=True), key=lambda pair: pair[1].likelihood)
        if not (is_full_step := trial.likelihood >= best.likelihood - 1e-9 * (1 + abs(best.likelihood))):
            step = steps[0] / max(8, math.sqrt(change))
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


def _add_each(shares: list[Evaluation]) -> Sums[list[Evaluation]]:
    return list((yield from together(dict(enumerate(map(add_over_sites, shares))))).values())


def _has_converged(change: float, decrement: float) -> bool:
    """Return whether a step's square is negligible, both in the linear predictor and in standard errors.

    Under separation, only the second becomes true. With very large counts, rounding errors allow only the first.
    """
    return change < 1e-22 or (change < 1e-10 and decrement < 1e-15)
