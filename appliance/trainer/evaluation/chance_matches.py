"""Tests whether chance explains how many new rows equal earlier rows."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.trainer.evaluation.key_arrays import Keys, count_missing, is_in

_MIN_EVIDENCE = -math.log(1e-4)
_MIN_SUSPICION = -math.log(1e-2)
"""Significance levels, as negative logarithms."""
_NEARLY_ALL = 0.98


@dataclass(frozen=True, slots=True, kw_only=True)
class Matches:
    """How many of some earlier ``rows`` are ``matched``, each with ``probability`` by chance."""

    rows: int
    matched: int
    probability: float

    @property
    def exceed_expectation(self) -> bool:
        return self.matched > self.probability * self.rows

    @property
    def are_beyond_chance(self) -> bool:
        return self.evidence(self.matched) > _MIN_EVIDENCE

    @property
    def are_conclusive(self) -> bool:
        """Whether a copy of all earlier rows would be beyond chance."""
        return self.evidence(self.rows) > _MIN_EVIDENCE

    def evidence(self, matched: int) -> float:
        """Return the negative logarithm of Chernoff's bound on the probability of so many matches."""
        expected = self.probability * self.rows
        if matched <= expected:
            return 0.0

        evidence = matched * math.log(matched / expected)
        if unmatched := self.rows - matched:
            evidence += unmatched * math.log(unmatched / (self.rows - expected))
        return evidence


def count_moved(new: Keys, earlier: Keys, is_present: NDArray[np.bool_]) -> Matches:
    """Count the absent earlier rows that are among the new rows. The present ones show how often that is chance."""
    absent = earlier[~is_present]
    probability = _NEARLY_ALL
    if is_present.any():
        is_matched = is_in(earlier[is_present], new)
        rate = (int(is_matched.sum()) + 1) / (len(is_matched) + 1)
        probability = 1 - (1 - rate) ** 2  # as if there were twice as many new rows, to allow for drift
    return Matches(rows=len(absent), matched=len(absent) - count_missing(absent, new), probability=probability)


def are_suspicious(new: Keys, earlier: Keys) -> bool:
    """Return whether only a drift of the population, or rare luck, would explain the matches."""
    matches = count_matches(new, earlier, allows_drift=False)
    return matches.evidence(matches.matched) > _MIN_SUSPICION


def count_matches(new: Keys, earlier: Keys, *, allows_drift: bool = True) -> Matches:
    """Count only the earlier rows that occur once, because different persons often share a frequent row."""
    distinct, counts = np.unique(earlier, return_counts=True)
    singletons = distinct[counts == 1]
    if not len(singletons):
        return Matches(rows=0, matched=0, probability=1.0)

    # A new row equals a singleton about as often as an earlier row is one of a pair (Good 1953).
    pairs = int(np.sum(counts == 2))
    margin = pairs if allows_drift else 2 * math.sqrt(pairs)
    rate = 2 * (pairs + margin + 1) / len(earlier)
    matches_per_singleton = rate * max(1, len(new)) / len(singletons)
    matched = int(is_in(singletons, new).sum())
    return Matches(rows=len(singletons), matched=matched, probability=-math.expm1(-matches_per_singleton))
