"""A site's share of the log-likelihood of each model. These functions see rows, and no totals but the coefficients."""

import itertools
import math

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.newton import Evaluation, Floats, Likelihood

_MAX_LOG_RATE = 60.0
"""Far above any valid count. A step that reaches it lowers the likelihood, and is therefore rejected."""
_SCALE_STEP = 200.0
"""Cox weights are relative to a multiple of this logarithm, so that no risk set overflows or underflows."""


def center(values: Floats, weights: Floats | None = None) -> Floats:
    """Subtract this site's means. A constant column becomes exactly 0."""
    if not len(values):
        return values
    shifted = values - values[0]
    centered: Floats = shifted - np.average(
        shifted, axis=0, weights=weights if weights is None or weights.any() else None
    )
    return centered


def _evaluate(likelihood: float, design: Floats, residuals: Floats, weights: Floats, by_site: bool) -> Evaluation:
    """With ``by_site``, the site's own intercept is profiled out."""
    design = center(design, weights) if by_site else design
    return Evaluation(likelihood, design.T @ residuals, (design.T * weights) @ design)


def linear(design: Floats, outcome: Floats) -> Likelihood:
    def evaluate(coefficients: Floats) -> Evaluation:
        residuals = outcome - design @ coefficients
        return Evaluation(-float(residuals @ residuals) / 2, design.T @ residuals, design.T @ design)

    return evaluate


def logistic(design: Floats, outcome: Floats, by_site: bool) -> Likelihood:
    if by_site and outcome.sum() in {0, len(outcome)}:  # the site's intercept is infinite, and fits every row
        design, outcome = design[:0], outcome[:0]
    signs = 2 * outcome - 1

    def evaluate(coefficients: Floats) -> Evaluation:
        predictor = design @ coefficients
        if by_site and len(outcome):
            predictor += _logistic_intercept(predictor, float(outcome.sum()))
        losses = np.logaddexp(0, -signs * predictor)
        misfit = -np.expm1(-losses)
        return _evaluate(-float(losses.sum()), design, signs * misfit, misfit * np.exp(-losses), by_site)

    return evaluate


def _logistic_intercept(predictor: Floats, events: float) -> float:
    """Return the intercept that predicts the site's number of events: Newton's method, safeguarded by bisection."""
    intercept = math.log(events / (len(predictor) - events))
    low, high = intercept - float(predictor.max()), intercept - float(predictor.min())
    for _ in range(200):
        fitted = np.exp(-np.logaddexp(0, -predictor - intercept))
        step = (events - float(fitted.sum())) / max(float(fitted @ (1 - fitted)), 1e-200)
        if abs(step) < 1e-10:
            return intercept + step
        low, high = (intercept, high) if step > 0 else (low, intercept)
        intercept = intercept + step if low < intercept + step < high else (low + high) / 2
    return intercept


def poisson(design: Floats, outcome: Floats, by_site: bool) -> Likelihood:
    if by_site and not outcome.any():  # as in ``logistic``
        design, outcome = design[:0], outcome[:0]
    values, repeats = np.unique(outcome, return_counts=True)
    saturated = math.fsum(_saturated_poisson(y) * n for y, n in zip(values.tolist(), repeats.tolist(), strict=True))
    log_outcome = np.log(np.maximum(outcome, 1))

    def evaluate(coefficients: Floats) -> Evaluation:
        predictor = design @ coefficients
        if by_site and len(outcome):
            predictor -= predictor.max()
            predictor += math.log(outcome.sum() / np.exp(predictor).sum())
        predictor = np.minimum(predictor, _MAX_LOG_RATE)
        # Relative to the saturated model, because the usual terms cancel if the counts are large.
        rates, excess = np.exp(predictor), predictor - log_outcome
        loss = np.where(outcome > 0, outcome * (np.expm1(excess) - excess), rates).sum()
        return _evaluate(saturated - float(loss), design, outcome - rates, rates, by_site)

    return evaluate


def _saturated_poisson(count: float) -> float:
    if count > 1000:  # Stirling's series
        return -math.log(2 * math.pi * count) / 2 - 1 / (12 * count)
    return count * math.log(max(count, 1)) - count - math.lgamma(count + 1)


def poisson_approximation(design: Floats, outcome: Floats, by_site: bool) -> Evaluation:
    """Return the weighted regression of the log counts with which R starts: large counts make Newton overshoot."""
    weights = outcome + 0.5
    return _evaluate(0.0, design, weights * np.log(weights) - 0.5, weights, by_site)


def cox(design: Floats, times: Floats, is_event: NDArray[np.bool_]) -> Likelihood:
    """Return the partial likelihood of this site as one stratum, with Efron's approximation for ties."""
    in_risk_set = times >= times[is_event].min(initial=np.inf)
    order = np.flatnonzero(in_risk_set)[np.argsort(times[in_risk_set], kind="stable")]
    design, is_event = center(design[order]), is_event[order]
    _, starts, time_of_row = np.unique(times[order], return_index=True, return_inverse=True)
    time_of_event = time_of_row[is_event]
    ties = np.bincount(time_of_event, minlength=len(starts))
    fractions = (np.arange(len(time_of_event)) - (ties.cumsum() - ties)[time_of_event]) / ties[time_of_event]
    extended = np.column_stack([np.ones(len(design)), design])

    def evaluate(coefficients: Floats) -> Evaluation:
        if not len(design):
            return Evaluation(0.0, design.sum(axis=0), design.T @ design)
        predictor = design @ coefficients
        scales = _SCALE_STEP * np.round(np.maximum.accumulate(predictor[::-1])[::-1][starts] / _SCALE_STEP)
        predictor -= scales[time_of_row]
        weights = np.exp(predictor)
        weighted = extended * weights[:, None]
        at_risk = _scaled_cumsum(np.add.reduceat(weighted, starts)[::-1], scales[::-1])[::-1]
        tied = np.add.reduceat(weighted * is_event[:, None], starts)
        risk_sets = at_risk[time_of_event] - fractions[:, None] * tied[time_of_event]
        sizes, means = risk_sets[:, 0], risk_sets[:, 1:] / risk_sets[:, :1]
        hazard, tied_hazard = (np.bincount(time_of_event, each / sizes, len(starts)) for each in (1.0, fractions))
        expected = weights * (_scaled_cumsum(hazard, -scales)[time_of_row] - is_event * tied_hazard[time_of_row])
        return Evaluation(
            float((predictor[is_event] - np.log(sizes)).sum()),
            (design[is_event] - means).sum(axis=0),
            (design.T * expected) @ design - means.T @ means,
        )

    return evaluate


def _scaled_cumsum(values: NDArray[np.number], scales: Floats) -> Floats:
    """Accumulate rows that are in units of ``exp(scales)``, into the same units. ``scales`` never decreases."""
    result = np.empty(values.shape)
    for start, end in itertools.pairwise([0, *(np.flatnonzero(np.diff(scales)) + 1).tolist(), len(values)]):
        carried = result[start - 1] * math.exp(scales[start - 1] - scales[start]) if start else 0
        result[start:end] = values[start:end].cumsum(axis=0) + carried
    return result
