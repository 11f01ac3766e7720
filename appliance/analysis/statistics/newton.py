"""Newton's method on totals, with linear algebra that gives the same bits on every machine."""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums, together

Floats = NDArray[np.float64]
MAX_ITERATIONS = 30
_STEP_LENGTHS = (1, 2, 0.4)
"""The multiples of a Newton step that one sum tries while the maximum is far."""
_NEAR = 0.01
"""The maximum is near once a step's mean square in the linear predictor is this small."""
_MAX_CHANGE = 1e40
"""The fit has diverged once a step's mean square in the linear predictor is this large."""
_MIN_PIVOT = 1e-9
"""With a smaller fraction of its variance unexplained, a term's standard error would have fewer than seven digits."""
_MAX_INFLATION = 1e13
"""Information that has fallen by this factor is rounding error."""


class SingularError(Exception):
    """Each column in ``indices`` is a linear combination of the columns before it."""

    def __init__(self, indices: list[int]) -> None:
        self.indices = indices


class DivergenceError(Exception):
    """The likelihood has no maximum in reach. ``growth`` is the last change of each standardized coefficient."""

    def __init__(self, growth: Floats) -> None:
        self.growth = growth


class Evaluation(NamedTuple):
    """A log-likelihood, its gradient, and its negative Hessian.

    Attributes:
        score_residuals: for a site's share, returns each row's contribution to the gradient.
        schoenfeld: for a site's share of a Cox model, returns each event's time and Schoenfeld residuals.
        weighted_information: for a site's share of a Cox model, returns the information with a factor for each event.
        goodness_of_fit: for a site's share of a Poisson model, returns the deviance and Pearson's statistic.
    """

    likelihood: float
    score: Floats
    information: Floats
    score_residuals: Callable[[], Floats] = lambda: np.empty((0, 0))
    schoenfeld: Callable[[], tuple[Floats, Floats]] = lambda: (np.empty(0), np.empty((0, 0)))
    weighted_information: Callable[[Floats], Floats] = lambda _: np.empty((0, 0))
    goodness_of_fit: Callable[[], tuple[float, float]] = lambda: (0.0, 0.0)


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
    dependent = []
    for k in range(len(result)):
        pivot = result[k, k]
        is_independent = pivot > _MIN_PIVOT * abs(matrix[k, k])
        if not is_independent:
            dependent.append(k)
            continue

        row = result[k] / pivot
        column = result[:, k].copy()
        result -= column[:, None] * row
        result[k] = row
        result[:, k] = -column / pivot
        result[k, k] = 1 / pivot

    if dependent:
        raise SingularError(dependent)
    return result


def add_over_sites(own: Evaluation) -> Sums[Evaluation]:
    """Return the total of all sites' evaluations. Only the upper triangle of the symmetric information is sent."""
    rows, columns = np.triu_indices(len(own.score))
    likelihood, score, triangle = yield [np.float64(own.likelihood), own.score, own.information[rows, columns]]

    information = np.empty_like(own.information)
    information[rows, columns] = triangle
    information[columns, rows] = triangle
    return Evaluation(likelihood=float(likelihood), score=score, information=information)


def least_squares(likelihood: Likelihood, size: int) -> Sums[Fit]:
    """Maximize minus half a sum of squares. The second sum has the residuals, and refines the estimates."""
    own_at_zero = likelihood(np.zeros(size))
    first = yield from add_over_sites(own_at_zero)
    covariance = invert(first.information)
    estimates = multiply(covariance, first.score)

    own = likelihood(estimates)
    total, score = yield [np.float64(own.likelihood), own.score]
    step = multiply(covariance, score)

    maximum = float(total) + dot(step, score) / 2
    is_perfect_fit = maximum >= 1e-28 * first.likelihood  # the likelihoods are negative, so this means almost 0
    if is_perfect_fit:
        maximum = 0.0
    return Fit(estimates=estimates + step, covariance=covariance, likelihood=maximum)


def maximize(
    likelihood: Likelihood, start: Floats, weight: float, approximation: Evaluation | None = None
) -> Sums[Fit]:
    """Maximize a concave likelihood, with one sum for each iteration. Raises SingularError and DivergenceError.

    Args:
        weight: about the sum of the rows' weights in the information at ``start``.
        approximation: this site's share of a quadratic function, whose maximum is tried first.
    """
    quadratic = None
    if approximation is None:
        (best,) = yield from _add_each([likelihood(start)])
    else:
        best, quadratic = yield from _add_each([likelihood(start), approximation])

    estimates = start
    second_moments = best.information / weight
    covariance = invert(best.information)
    initial_variances = covariance.diagonal()
    step = multiply(covariance, best.score)

    proposed_steps = []
    if quadratic is not None:
        quadratic_maximum = multiply(invert(quadratic.information), quadratic.score)
        proposed_steps.append(quadratic_maximum - start)

    is_full_step = True
    direction = step
    for _ in range(MAX_ITERATIONS):
        change = dot(step, multiply(second_moments, step))  # the step's mean square in the linear predictor
        if is_full_step and _has_converged(change, decrement=dot(step, best.score)):
            return Fit(estimates=estimates + step, covariance=covariance, likelihood=best.likelihood)
        if math.isnan(change) or change >= _MAX_CHANGE:
            break

        lengths = _STEP_LENGTHS if change > _NEAR else (1,)
        candidates = [step * length for length in lengths] + proposed_steps
        proposed_steps = []
        trial_step, trial = yield from _try_steps(likelihood, estimates, candidates)

        rounding_error = 1e-9 * (1 + abs(best.likelihood))
        is_accepted = trial.likelihood >= best.likelihood - rounding_error
        if not is_accepted:  # backtrack
            step = step / max(8, math.sqrt(change))
            is_full_step = False
            continue

        estimates = estimates + trial_step
        best = trial
        direction = trial_step
        try:
            covariance = invert(best.information)
        except SingularError:
            break
        if (covariance.diagonal() > _MAX_INFLATION * initial_variances).any():
            break

        step = multiply(covariance, best.score)
        is_full_step = True

    scales = np.sqrt(second_moments.diagonal())
    raise DivergenceError(growth=np.abs(direction) * scales)


def _try_steps(likelihood: Likelihood, estimates: Floats, steps: list[Floats]) -> Sums[tuple[Floats, Evaluation]]:
    """Try all steps in one sum. Return the step with the highest likelihood, and the total evaluation after it."""
    trials = yield from _add_each([likelihood(estimates + step) for step in steps])
    likelihoods = [trial.likelihood for trial in trials]
    best = likelihoods.index(max(likelihoods))
    return steps[best], trials[best]


def _add_each(shares: list[Evaluation]) -> Sums[list[Evaluation]]:
    """Return the total over all sites of each share, from one sum."""
    parts = {index: add_over_sites(share) for index, share in enumerate(shares)}
    totals = yield from together(parts)
    return list(totals.values())


def _has_converged(change: float, decrement: float) -> bool:
    """Return whether a step is negligible.

    ``change`` is the step's mean square in the linear predictor, and ``decrement`` its square in standard errors.
    Under separation, only the decrement becomes small. With very large counts, rounding errors keep the decrement
    large, so a tiny change suffices.
    """
    if change < 1e-22:
        return True
    return change < 1e-10 and decrement < 1e-15
