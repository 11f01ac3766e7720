"""Textbook estimators on pooled rows, with which the demo compares. They share no code with ``appliance.analysis``."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Stratum = tuple[Floats, NDArray[Any], NDArray[Any]]
"""The design matrix, the times, and 1 for each event or 0 for censoring."""
NEWTON_STEPS = 12


def stratified_cox(strata: Sequence[Stratum]) -> tuple[Floats, Floats]:
    """Return the coefficients and standard errors of a Cox model, with Efron's method for ties."""
    first_design, _, _ = strata[0]
    num_terms = first_design.shape[1]
    beta = np.zeros(num_terms)
    for _ in range(NEWTON_STEPS):
        score, information = _score_and_information(strata, beta)
        beta += np.linalg.solve(information, score)

    covariance = np.linalg.inv(information)
    return beta, np.sqrt(np.diag(covariance))


def _score_and_information(strata: Sequence[Stratum], beta: Floats) -> tuple[Floats, Floats]:
    """Return the gradient and the negative Hessian of the log partial likelihood at the coefficients ``beta``."""
    score = np.zeros(len(beta))
    information = np.zeros((len(beta), len(beta)))
    for design, time, event in strata:
        risk = np.exp(design @ beta)
        for event_time in np.unique(time[event == 1]):
            is_tied = (time == event_time) & (event == 1)
            num_tied = is_tied.sum()
            score += design[is_tied].sum(axis=0)

            for fraction in np.arange(num_tied) / num_tied:
                # In Efron's method, the tied events leave the risk set by equal fractions.
                at_risk = np.where(time >= event_time, 1.0, 0.0)
                at_risk[is_tied] -= fraction
                weights = risk * at_risk
                mean = weights @ design / weights.sum()
                centered = design - mean
                score -= mean
                information += (centered.T * weights) @ centered / weights.sum()
    return score, information


def kaplan_meier(time: NDArray[Any], event: NDArray[Any], until: float) -> float:
    """Return the estimated probability of surviving beyond ``until``."""
    has_died = (event == 1) & (time <= until)
    death_times, deaths = np.unique(time[has_died], return_counts=True)
    num_at_risk = (time >= death_times[:, None]).sum(axis=1)
    return float(np.prod(1 - deaths / num_at_risk))
