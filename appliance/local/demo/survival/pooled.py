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
    terms = strata[0][0].shape[1]
    beta = np.zeros(terms)
    for _ in range(NEWTON_STEPS):
        score, information = np.zeros(terms), np.zeros((terms, terms))
        for x, time, event in strata:
            risk = np.exp(x @ beta)
            for at in np.unique(time[event == 1]):
                tied = (time == at) & (event == 1)
                score += x[tied].sum(axis=0)
                for fraction in np.arange(tied.sum()) / tied.sum():
                    weights = risk * ((time >= at) - fraction * tied)
                    mean = weights @ x / weights.sum()
                    score -= mean
                    information += (x - mean).T * weights @ (x - mean) / weights.sum()
        beta += np.linalg.solve(information, score)
    return beta, np.sqrt(np.diag(np.linalg.inv(information)))


def kaplan_meier(time: NDArray[Any], event: NDArray[Any], until: float) -> float:
    """Return the estimated probability of surviving beyond ``until``."""
    times, deaths = np.unique(time[(event == 1) & (time <= until)], return_counts=True)
    return float(np.prod(1 - deaths / (time >= times[:, None]).sum(axis=1)))
