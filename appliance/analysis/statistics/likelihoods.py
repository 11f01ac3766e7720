"""A site's share of the log-likelihood of each model. These functions see rows, and no totals but the coefficients."""

import itertools
import math

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.newton import Evaluation, Floats, Likelihood

_MAX_LOG_RATE = 60.0
"""Far above any valid count. A step that reaches it lowers the likelihood, and is therefore rejected."""
_MIN_RATE = float(np.finfo(np.float64).eps)
"""Keeps Pearson's statistic finite if a fitted count underflows. R has the same limit."""
_SCALE_STEP = 200.0
"""Cox weights are relative to a multiple of this logarithm, so that no risk set overflows or underflows."""
_TIE_TOLERANCE = 2.0**-26
"""The square root of the machine epsilon, as in R."""


def center(values: Floats, weights: Floats | None = None) -> Floats:
    """Subtract this site's means. A constant column becomes exactly 0."""
    if len(values) == 0:
        return values
    if weights is not None and not weights.any():
        weights = None  # np.average can't use weights that are all 0

    shifted = values - values[0]
    centered: Floats = shifted - np.average(shifted, axis=0, weights=weights)
    return centered


def _evaluate(likelihood: float, design: Floats, *, residuals: Floats, weights: Floats, by_site: bool) -> Evaluation:
    """Add a generalized linear model's score and information. ``by_site`` profiles out the site's own intercept."""
    if by_site:
        design = center(design, weights)
    return Evaluation(
        likelihood=likelihood,
        score=design.T @ residuals,
        information=(design.T * weights) @ design,
        score_residuals=lambda: design * residuals[:, None],
    )


def linear(design: Floats, outcome: Floats, weights: Floats) -> Likelihood:
    def evaluate(coefficients: Floats) -> Evaluation:
        residuals = outcome - design @ coefficients
        weighted_residuals = weights * residuals
        sum_of_squares = float(weighted_residuals @ residuals)
        return _evaluate(-sum_of_squares / 2, design, residuals=weighted_residuals, weights=weights, by_site=False)

    return evaluate


def logistic(design: Floats, outcome: Floats, weights: Floats, by_site: bool) -> Likelihood:
    is_constant = outcome.sum() in {0, len(outcome)}
    if by_site and is_constant:  # the site's intercept is infinite and fits every row, so no row contributes
        design = design[:0]
        outcome = outcome[:0]
        weights = weights[:0]
    signs = 2 * outcome - 1

    def evaluate(coefficients: Floats) -> Evaluation:
        predictor = design @ coefficients
        if by_site and len(outcome):
            predictor += _logistic_intercept(predictor, outcome, weights)

        losses = np.logaddexp(0, -signs * predictor)
        likelihood = -float(weights @ losses)
        misfit = -np.expm1(-losses) * weights  # the weighted probability of the outcome that was not observed
        variances = misfit * np.exp(-losses)  # weight * p * (1 - p)
        return _evaluate(likelihood, design, residuals=signs * misfit, weights=variances, by_site=by_site)

    return evaluate


def _logistic_intercept(predictor: Floats, outcome: Floats, weights: Floats) -> float:
    """Return the intercept that predicts the site's number of events: Newton's method, safeguarded by bisection."""
    events = float(weights @ outcome)
    non_events = float(weights @ (1 - outcome))
    intercept = math.log(events / non_events)
    low = intercept - float(predictor.max())
    high = intercept - float(predictor.min())

    for _ in range(200):
        fitted = np.exp(-np.logaddexp(0, -predictor - intercept))  # the logistic function, without overflow
        score = events - float(weights @ fitted)
        information = float((weights * fitted) @ (1 - fitted))
        step = score / max(information, 1e-200)
        if abs(step) < 1e-10:
            return intercept + step

        if step > 0:
            low = intercept
        else:
            high = intercept

        intercept += step
        if not low < intercept < high:
            intercept = (low + high) / 2
    return intercept


def poisson(design: Floats, outcome: Floats, weights: Floats, offset: Floats, by_site: bool) -> Likelihood:
    if by_site and not outcome.any():  # the site's intercept is infinite and fits every row, so no row contributes
        design = design[:0]
        outcome = outcome[:0]
        weights = weights[:0]
        offset = offset[:0]

    distinct_counts, indices = np.unique(outcome, return_inverse=True)
    total_weights = np.bincount(indices, weights)
    weighted_counts = zip(distinct_counts.tolist(), total_weights.tolist(), strict=True)
    saturated = math.fsum(_saturated_poisson(count) * weight for count, weight in weighted_counts)
    log_outcome = np.log(np.where(outcome > 0, outcome, 1))

    def evaluate(coefficients: Floats) -> Evaluation:
        predictor = design @ coefficients + offset
        if by_site and len(outcome):
            predictor -= predictor.max()  # avoids overflow; the site's intercept absorbs the shift
            observed = weights @ outcome
            expected = weights @ np.exp(predictor)
            predictor += math.log(observed / expected)  # the site's intercept
        predictor = np.minimum(predictor, _MAX_LOG_RATE)

        # Relative to the saturated model, because the usual terms cancel if the counts are large.
        rates = np.exp(predictor)
        excess = predictor - log_outcome
        losses_if_positive = outcome * (np.expm1(excess) - excess)  # rate - y - y * log(rate / y)
        losses = weights * np.where(outcome > 0, losses_if_positive, rates)
        likelihood = saturated - float(losses.sum())

        residuals = weights * (outcome - rates)
        evaluation = _evaluate(likelihood, design, residuals=residuals, weights=weights * rates, by_site=by_site)

        def goodness_of_fit() -> tuple[float, float]:
            deviance = 2 * losses.sum()
            pearson_terms = residuals * (outcome - rates) / np.maximum(rates, _MIN_RATE)
            return float(deviance), float(pearson_terms.sum())

        return evaluation._replace(goodness_of_fit=goodness_of_fit)

    return evaluate


def _saturated_poisson(count: float) -> float:
    """Return the log-likelihood of a count under a Poisson distribution whose mean is that count."""
    if count > 1000:  # Stirling's series
        return -math.log(2 * math.pi * count) / 2 - 1 / (12 * count)
    return count * math.log(count or 1) - count - math.lgamma(count + 1)


def poisson_approximation(
    design: Floats, outcome: Floats, weights: Floats, offset: Floats, by_site: bool
) -> Evaluation:
    """Return the weighted regression of the log counts with which R starts: large counts make Newton overshoot."""
    counts = outcome + 0.5
    log_rates = np.log(counts) - offset
    residuals = weights * (counts * log_rates - 0.5)
    return _evaluate(likelihood=0.0, design=design, residuals=residuals, weights=weights * counts, by_site=by_site)


def merge_near_ties(times: Floats) -> Floats:
    """Give times that differ only by rounding errors, such as differences of ages, the smallest of their values.

    The tolerance is relative to the median, so that neither the unit of time nor an outlier decides what is tied.
    """
    distinct, indices = np.unique(times, return_inverse=True)
    if len(distinct) < 2:
        return times

    tolerance = _TIE_TOLERANCE * np.median(abs(distinct))
    is_new_time = np.diff(distinct, prepend=-np.inf) > tolerance
    merged: Floats = distinct[is_new_time][is_new_time.cumsum() - 1]
    return merged[indices]


def cox(design: Floats, times: Floats, is_event: NDArray[np.bool_], weights: Floats) -> Likelihood:
    """Return the partial likelihood of this site as one stratum, with Efron's approximation for ties.

    Tied events share their mean weight (Therneau and Grambsch, "Modeling Survival Data", 2000, section 7.3).
    """
    first_event_time = times[is_event].min(initial=np.inf)
    rows_at_risk = np.flatnonzero(times >= first_event_time)
    order = rows_at_risk[np.argsort(times[rows_at_risk], kind="stable")]

    stratum = _Stratum(
        design=center(design[order]), times=times[order], is_event=is_event[order], weights=weights[order]
    )
    return stratum.evaluate


class _Stratum:
    """A site's rows of a Cox model, sorted by time. Each row is at risk at the first event."""

    def __init__(self, design: Floats, times: Floats, is_event: NDArray[np.bool_], weights: Floats) -> None:
        self._design = design
        self._times = times
        self._is_event = is_event
        self._weights = weights
        self._ones_and_design = np.column_stack([np.ones(len(design)), design])

        # Rows and events refer to their time by its index among the distinct times.
        _, self._first_row_of_time, self._time_of_row = np.unique(times, return_index=True, return_inverse=True)
        self._time_of_event = self._time_of_row[is_event]
        events_by_time = np.bincount(self._time_of_event, minlength=len(self._first_row_of_time))
        self._ties = events_by_time[self._time_of_event, None]

        # Efron: event k of d tied events, counted from 0, has a risk set without the fraction k / d of these events.
        events_before_time = events_by_time.cumsum() - events_by_time
        rank_among_ties = np.arange(len(self._time_of_event)) - events_before_time[self._time_of_event]
        self._efron_fractions = rank_among_ties[:, None] / self._ties
        self._mean_weights = self._tied_mean(weights[is_event, None])

    def evaluate(self, coefficients: Floats) -> Evaluation:
        design = self._design
        is_event = self._is_event
        if len(design) == 0:
            return Evaluation(
                likelihood=0.0,
                score=design.sum(axis=0),
                information=design.T @ design,
                score_residuals=lambda: design,
                schoenfeld=lambda: (self._times, design),
                weighted_information=lambda _: design.T @ design,
            )

        predictor = design @ coefficients
        scales = self._scales(predictor)
        predictor -= scales[self._time_of_row]
        risks = (self._weights * np.exp(predictor))[:, None]
        total_risks, means = self._risk_sets(risks, scales)

        def exposure(values: Floats) -> Floats:
            """Return each row's sum of the events' values, weighted by the row's expected fraction of each event."""
            increments = values * self._mean_weights / total_risks
            cumulative = _scaled_cumsum(self._sum_by_time(increments), -scales)
            tie_corrections = self._sum_by_time(increments * self._efron_fractions)
            row_corrections = is_event[:, None] * tie_corrections[self._time_of_row]
            exposures: Floats = risks * (cumulative[self._time_of_row] - row_corrections)
            return exposures

        def weighted_information(factors: Floats) -> Floats:
            """Return the sum over the events of a factor times the covariance of the terms in the event's risk set."""
            factors = factors[:, None]
            second_moments = (design * exposure(factors)).T @ design
            products_of_means = (means * self._mean_weights * factors).T @ means
            information: Floats = second_moments - products_of_means
            return information

        def schoenfeld() -> tuple[Floats, Floats]:
            return self._times[is_event], design[is_event] - self._tied_mean(means)

        def score_residuals() -> Floats:
            expected_events = exposure(np.ones_like(total_risks))
            residuals = exposure(means) - expected_events * design
            _, schoenfeld_residuals = schoenfeld()
            residuals[is_event] += self._weights[is_event, None] * schoenfeld_residuals
            return residuals

        log_numerators = self._weights[is_event] * predictor[is_event]
        log_denominators = self._mean_weights * np.log(total_risks)
        event_likelihoods = log_numerators - log_denominators[:, 0]
        event_scores = self._weights[is_event, None] * design[is_event] - self._mean_weights * means
        return Evaluation(
            likelihood=float(event_likelihoods.sum()),
            score=event_scores.sum(axis=0),
            information=weighted_information(np.ones(len(means))),
            score_residuals=score_residuals,
            schoenfeld=schoenfeld,
            weighted_information=weighted_information,
        )

    def _scales(self, predictor: Floats) -> Floats:
        """Return for each distinct time the largest predictor at risk, rounded to a multiple of ``_SCALE_STEP``."""
        largest_from_row_on = np.maximum.accumulate(predictor[::-1])[::-1]
        largest_at_risk = largest_from_row_on[self._first_row_of_time]
        return _SCALE_STEP * np.round(largest_at_risk / _SCALE_STEP)

    def _risk_sets(self, risks: Floats, scales: Floats) -> tuple[Floats, Floats]:
        """Return each event's total risk, shape (events, 1), and risk-weighted mean row, shape (events, terms)."""
        weighted = self._ones_and_design * risks
        leaving = np.add.reduceat(weighted, self._first_row_of_time)
        at_risk = _scaled_cumsum(leaving[::-1], scales[::-1])[::-1]  # accumulated backwards from the last time
        tied = np.add.reduceat(weighted * self._is_event[:, None], self._first_row_of_time)
        risk_sets = at_risk[self._time_of_event] - self._efron_fractions * tied[self._time_of_event]

        total_risks = risk_sets[:, :1]
        means = risk_sets[:, 1:] / total_risks
        return total_risks, means

    def _sum_by_time(self, event_values: Floats) -> Floats:
        """Return for each distinct time the sum of its events' values."""
        totals = np.zeros((len(self._first_row_of_time), event_values.shape[1]))
        np.add.at(totals, self._time_of_event, event_values)
        return totals

    def _tied_mean(self, event_values: Floats) -> Floats:
        """Return for each event the mean value of all events at its time."""
        totals = self._sum_by_time(event_values)
        return totals[self._time_of_event] / self._ties


def _scaled_cumsum(values: NDArray[np.number], scales: Floats) -> Floats:
    """Accumulate rows that are in units of ``exp(scales)``, into the same units. ``scales`` never decreases."""
    scale_changes = np.flatnonzero(np.diff(scales)) + 1
    boundaries = [0, *scale_changes.tolist(), len(values)]

    result = np.empty(values.shape)
    for start, end in itertools.pairwise(boundaries):
        carried = 0
        if start > 0:
            unit_ratio = math.exp(scales[start - 1] - scales[start])
            carried = result[start - 1] * unit_ratio
        result[start:end] = np.cumsum(values[start:end], axis=0) + carried
    return result
