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
    return Evaluation(
        likelihood, design.T @ residuals, (design.T * weights) @ design, lambda: design * residuals[:, None]
    )


def linear(design: Floats, outcome: Floats, weights: Floats) -> Likelihood:
    def evaluate(coefficients: Floats) -> Evaluation:
        residuals = outcome - design @ coefficients
        return _evaluate(-float(weights * residuals @ residuals) / 2, design, weights * residuals, weights, False)

    return evaluate


def logistic(design: Floats, outcome: Floats, weights: Floats, by_site: bool) -> Likelihood:
    if by_site and outcome.sum() in {0, len(outcome)}:  # the site's intercept is infinite, and fits every row
        design, outcome, weights = design[:0], outcome[:0], weights[:0]
    signs = 2 * outcome - 1

    def evaluate(coefficients: Floats) -> Evaluation:
        predictor = design @ coefficients
        if by_site and len(outcome):
            predictor += _logistic_intercept(predictor, outcome, weights)
        losses = np.logaddexp(0, -signs * predictor)
        misfit = -np.expm1(-losses) * weights
        return _evaluate(-float(weights @ losses), design, signs * misfit, misfit * np.exp(-losses), by_site)

    return evaluate


def _logistic_intercept(predictor: Floats, outcome: Floats, weights: Floats) -> float:
    """Return the intercept that predicts the site's number of events: Newton's method, safeguarded by bisection."""
    events = float(weights @ outcome)
    intercept = math.log(events / float(weights @ (1 - outcome)))
    low, high = intercept - float(predictor.max()), intercept - float(predictor.min())
    for _ in range(200):
        fitted = np.exp(-np.logaddexp(0, -predictor - intercept))
        step = (events - float(weights @ fitted)) / max(float(weights * fitted @ (1 - fitted)), 1e-200)
        if abs(step) < 1e-10:
            return intercept + step
        low, high = (intercept, high) if step > 0 else (low, intercept)
        intercept = intercept + step if low < intercept + step < high else (low + high) / 2
    return intercept


def poisson(design: Floats, outcome: Floats, weights: Floats, offset: Floats, by_site: bool) -> Likelihood:
    if by_site and not outcome.any():  # as in ``logistic``
        design, outcome, weights, offset = design[:0], outcome[:0], weights[:0], offset[:0]
    values, indices = np.unique(outcome, return_inverse=True)
    repeats = np.bincount(indices, weights)
    saturated = math.fsum(_saturated_poisson(y) * n for y, n in zip(values.tolist(), repeats.tolist(), strict=True))
    log_outcome = np.log(np.maximum(outcome, 1))

    def evaluate(coefficients: Floats) -> Evaluation:
        predictor = design @ coefficients + offset
        if by_site and len(outcome):
            predictor -= predictor.max()
            predictor += math.log((weights @ outcome) / (weights @ np.exp(predictor)))
        predictor = np.minimum(predictor, _MAX_LOG_RATE)
        # Relative to the saturated model, because the usual terms cancel if the counts are large.
        rates, excess = np.exp(predictor), predictor - log_outcome
        loss = (weights * np.where(outcome > 0, outcome * (np.expm1(excess) - excess), rates)).sum()
        return _evaluate(saturated - float(loss), design, weights * (outcome - rates), weights * rates, by_site)

    return evaluate


def _saturated_poisson(count: float) -> float:
    if count > 1000:  # Stirling's series
        return -math.log(2 * math.pi * count) / 2 - 1 / (12 * count)
    return count * math.log(max(count, 1)) - count - math.lgamma(count + 1)


def poisson_approximation(
    design: Floats, outcome: Floats, weights: Floats, offset: Floats, by_site: bool
) -> Evaluation:
    """Return the weighted regression of the log counts with which R starts: large counts make Newton overshoot."""
    counts = outcome + 0.5
    return _evaluate(0.0, design, weights * (counts * (np.log(counts) - offset) - 0.5), weights * counts, by_site)


def cox(design: Floats, times: Floats, is_event: NDArray[np.bool_], weights: Floats) -> Likelihood:
    """Return the partial likelihood of this site as one stratum, with Efron's approximation for ties.

    Tied events share their mean weight (Therneau and Grambsch, "Modeling Survival Data", 2000, section 7.3).
    """
    in_risk_set = times >= times[is_event].min(initial=np.inf)
    order = np.flatnonzero(in_risk_set)[np.argsort(times[in_risk_set], kind="stable")]
    design, times, is_event, weights = center(design[order]), times[order], is_event[order], weights[order]
    _, starts, time_of_row = np.unique(times, return_index=True, return_inverse=True)
    time_of_event = time_of_row[is_event]
    ties = np.bincount(time_of_event, minlength=len(starts))
    fractions = (np.arange(len(time_of_event)) - (ties.cumsum() - ties)[time_of_event]) / ties[time_of_event]
    extended = np.column_stack([np.ones(len(design)), design])

    def by_time(values: Floats) -> Floats:
        totals = np.zeros((len(starts), values.shape[1]))
        np.add.at(totals, time_of_event, values)
        return totals

    def tied_mean(values: Floats) -> Floats:
        return by_time(values)[time_of_event] / ties[time_of_event, None]

    shares = tied_mean(weights[is_event, None])

    def evaluate(coefficients: Floats) -> Evaluation:
        if not len(design):
            return Evaluation(0.0, design.sum(axis=0), design.T @ design, lambda: design, lambda: (times, design))
        predictor = design @ coefficients
        scales = _SCALE_STEP * np.round(np.maximum.accumulate(predictor[::-1])[::-1][starts] / _SCALE_STEP)
        predictor -= scales[time_of_row]
        risks = (weights * np.exp(predictor))[:, None]
        weighted = extended * risks
        at_risk = _scaled_cumsum(np.add.reduceat(weighted, starts)[::-1], scales[::-1])[::-1]
        tied = np.add.reduceat(weighted * is_event[:, None], starts)
        risk_sets = at_risk[time_of_event] - fractions[:, None] * tied[time_of_event]
        sizes, means = risk_sets[:, :1], risk_sets[:, 1:] / risk_sets[:, :1]

        def exposure(values: Floats) -> Floats:
            """Return each row's sum of the events' values, weighted by its expected share of each event."""
            steps = values * shares / sizes
            own = is_event[:, None] * by_time(steps * fractions[:, None])[time_of_row]
            return risks * (_scaled_cumsum(by_time(steps), -scales)[time_of_row] - own)

        def schoenfeld() -> tuple[Floats, Floats]:
            return times[is_event], design[is_event] - tied_mean(means)

        def score_residuals() -> Floats:
            residuals = exposure(means) - expected * design
            residuals[is_event] += weights[is_event, None] * schoenfeld()[1]
            return residuals

        expected = exposure(np.ones_like(sizes))
        return Evaluation(
            float((weights[is_event] * predictor[is_event] - (shares * np.log(sizes))[:, 0]).sum()),
            (weights[is_event, None] * design[is_event] - shares * means).sum(axis=0),
            (design * expected).T @ design - (means * shares).T @ means,
            score_residuals,
            schoenfeld,
        )

    return evaluate


def _scaled_cumsum(values: NDArray[np.number], scales: Floats) -> Floats:
    """Accumulate rows that are in units of ``exp(scales)``, into the same units. ``scales`` never decreases."""
    result = np.empty(values.shape)
    for start, end in itertools.pairwise([0, *(np.flatnonzero(np.diff(scales)) + 1).tolist(), len(values)]):
        carried = result[start - 1] * math.exp(scales[start - 1] - scales[start]) if start else 0
        result[start:end] = values[start:end].cumsum(axis=0) + carried
    return result
