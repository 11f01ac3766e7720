"""Selects the validation samples whose statistics other sites receive.

Nodes apply their minimum counts to rows, so the selection makes these counts hold for the persons of a declared ``id``.
"""

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import round_down_count, subset_indices
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES
from appliance.aggregation.score_statistics import min_published_bin
from appliance.common.small_counts import MIN_SHARED_SAMPLES
from appliance.trainer.datasets.rearrangement import Indices, find_persons
from appliance.trainer.evaluation.key_arrays import earlier_copies
from appliance.trainer.evaluation.loaded_samples import find_classes
from appliance.trainer.task import Task


def select_shared(task: Task, minimum: int, *, rounds_count: bool, candidates: Indices | None = None) -> Indices:
    """Return sorted indices into the validation set; none if they would describe fewer than ``minimum`` persons.

    Args:
        rounds_count: round the number of samples down (``aggregation.count_rounding``).
        candidates: the samples that can be evaluated; None for all.
    """
    if candidates is None:
        candidates = np.arange(min(len(task.held_out), MAX_EVALUATED_SAMPLES))

    def rounded(indices: Indices) -> Indices:
        return indices[subset_indices(len(indices))] if rounds_count else indices

    persons = find_persons(task.held_out)
    if persons is None:
        selected = rounded(candidates)
        return selected if len(selected) >= minimum else selected[:0]

    selected = rounded(candidates)
    classes = find_classes(task, task.held_out)
    if len(classes):
        ranks = _rank_within_persons(persons[candidates])
        if task.classes == 2:
            selected = rounded(candidates[ranks < _calibration_limit(ranks, rounds_count=rounds_count)])
        if _has_class_of_few_persons(persons[selected], classes[selected]):
            selected = rounded(candidates[ranks == 0])
    return selected if len(np.unique(persons[selected])) >= minimum else selected[:0]


def rows_per_person(task: Task, selected: Indices) -> int:
    """Return the most rows that one person has among the selected ones; 0 if no person is known to have several."""
    persons = find_persons(task.held_out)
    if persons is None:
        return 0
    _, rows = np.unique(persons[selected], return_counts=True)
    most = int(rows.max(initial=0))
    return most if most > 1 else 0


def describe_validation(task: Task, noun: str = "rows") -> str:
    """Return a text such as "24 rows of 3 persons", for this site's operator."""
    text = f"{len(task.held_out)} {noun}"
    persons = find_persons(task.held_out)
    if persons is None:
        return text
    count = len(np.unique(persons))
    return f"{text} of {count} {'person' if count == 1 else 'persons'}"


def _rank_within_persons(persons: NDArray[np.int64]) -> Indices:
    """Number each person's rows from 0, in an order that is always the same and depends on no row's content."""
    shuffled = np.random.default_rng(seed=0).permutation(len(persons))
    ranks = np.empty(len(persons), np.int64)
    ranks[shuffled] = earlier_copies(persons[shuffled].astype(np.uint64))
    return ranks


def _calibration_limit(ranks: Indices, *, rounds_count: bool) -> int:
    """Return the most rows of each person with which too few persons can't fill a bin of the pooled calibration."""
    totals = np.bincount(ranks).cumsum().tolist()
    for limit in range(len(totals), 1, -1):
        rows = round_down_count(totals[limit - 1]) if rounds_count else totals[limit - 1]
        if (MIN_SHARED_SAMPLES - 1) * limit < min_published_bin(rows):
            return limit
    return 1


def _has_class_of_few_persons(persons: NDArray[np.int64], classes: NDArray[np.int64]) -> bool:
    """Return whether a small class has more rows than persons. Its rows would pass for persons, also in the total."""
    for label in np.unique(classes):
        of_class = persons[classes == label]
        if len(np.unique(of_class)) < min(len(of_class), MIN_SHARED_SAMPLES):
            return True
    return False
