"""Bounds what one person contributes to a release of a built-in task.

Each row has a vector with a norm of at most 1, as in a study by row. A release is the sum of these vectors, each times
its ``bounding_weights``. By the triangle inequality, a person's weighted sum then has a norm of at most 1.

All rows get the same weight, unless their person exceeds a public bound. A mean over each person's rows would bias the
model wherever their number depends on the outcome, as when an event ends the follow-up.
"""

import numpy as np
from numpy.typing import NDArray

from appliance.trainer.datasets.rearrangement import Indices, find_persons
from appliance.trainer.datasets.sample_datasets import Rows
from appliance.trainer.privacy.accounting import PrivacyPlan

Weights = NDArray[np.float64]

_GRID = 2.0**20
"""Weights are multiples of 1 / ``_GRID``, so that their sums are exact."""


def bounding_weights(persons: Indices, bound: float, norms: Weights | None = None) -> Weights:
    """Return each row's weight: 1 / ``bound``, or less if the norms of its person's rows add up to more.

    ``persons`` are small numbers from 0. Without ``norms``, each row has the norm 1.
    """
    totals = np.bincount(persons, weights=norms)
    weights: Weights = np.floor(_GRID / np.maximum(totals, bound)) / _GRID
    return weights[persons]


def number_persons(dataset: Rows) -> Indices:
    """Return each sample's person as a number from 0. The dataset must have been loaded by person."""
    if not len(dataset):
        return np.empty(0, np.int64)

    persons = find_persons(dataset)
    if persons is None:
        raise ValueError("the dataset was not loaded by person")
    _, numbers = np.unique(persons, return_inverse=True)
    return numbers


def number_units(dataset: Rows, plan: PrivacyPlan) -> Indices:
    """Return each sample's privacy unit as a number from 0."""
    if plan.unit == "person":
        return number_persons(dataset)
    return np.arange(len(dataset))


class UnitRows:
    """The rows of each privacy unit.

    Attributes:
        units: each row's unit, as a number from 0.
    """

    def __init__(self, units: Indices) -> None:
        self.units = units
        self._rows = np.argsort(units, kind="stable")
        self._sizes = np.bincount(units)
        self._starts = self._sizes.cumsum() - self._sizes

    def __len__(self) -> int:
        return len(self._sizes)

    def select(self, units: Indices) -> Indices:
        """Return the indices of all rows of these units, unit by unit."""
        sizes = self._sizes[units]
        result_starts = sizes.cumsum() - sizes
        shifts = np.repeat(self._starts[units] - result_starts, sizes)
        return self._rows[shifts + np.arange(len(shifts))]
