"""Selects the validation samples whose statistics other sites receive.

Nodes apply their minimum counts to rows, so the selection makes these counts hold for the persons of a declared ``id``.
"""

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import subset_indices
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES
from appliance.common.small_counts import MIN_SHARED_SAMPLES
from appliance.trainer.datasets.rearrangement import Indices, find_persons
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
    selected = candidates[subset_indices(len(candidates))] if rounds_count else candidates

    count = len(selected)
    persons = find_persons(task.held_out)
    if persons is not None:
        if any(len(rows) < MIN_SHARED_SAMPLES and rows.max() > 1 for rows in _rows_by_person(task, selected)):
            # The rows of this class would pass for more persons than it has, here or in the total.
            candidates = _one_for_each_person(persons, candidates)
            selected = candidates[subset_indices(len(candidates))] if rounds_count else candidates
        count = len(np.unique(persons[selected]))

    return selected if count >= minimum else selected[:0]


def min_class_rows(task: Task, selected: Indices) -> int:
    """Return how many selected rows of one class certainly belong to enough persons; 0 if no person has several."""
    repeating = [rows for rows in _rows_by_person(task, selected) if rows.max() > 1]
    return max((1 + int(np.sort(rows)[1 - MIN_SHARED_SAMPLES :].sum()) for rows in repeating), default=0)


def describe_validation(task: Task, noun: str = "rows") -> str:
    """Return a text such as "24 rows of 3 persons", for this site's operator."""
    text = f"{len(task.held_out)} {noun}"
    persons = find_persons(task.held_out)
    if persons is None:
        return text
    count = len(np.unique(persons))
    return f"{text} of {count} {'person' if count == 1 else 'persons'}"


def _rows_by_person(task: Task, selected: Indices) -> list[NDArray[np.intp]]:
    """Return, for each class, how many selected rows each of its persons has. Empty without classes or persons."""
    persons = find_persons(task.held_out)
    if persons is None:
        return []
    classes = find_classes(task, task.held_out)
    if not len(classes):
        return []

    persons = persons[selected]
    classes = classes[selected]
    return [np.unique(persons[classes == label], return_counts=True)[1] for label in np.unique(classes)]


def _one_for_each_person(persons: NDArray[np.int64], candidates: Indices) -> Indices:
    """The choice is always the same, and depends neither on a row's label nor on its place among a person's rows."""
    shuffled = np.random.default_rng(seed=0).permutation(candidates)
    _, first = np.unique(persons[shuffled], return_index=True)
    return np.sort(shuffled[first])
