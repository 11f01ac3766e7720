"""Selects the validation samples whose statistics other sites receive, and counts their persons."""

import numpy as np

from appliance.aggregation.count_rounding import subset_indices
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES
from appliance.aggregation.shared_persons import SharedPersons, count_class_persons, count_most_rows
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

    selected = candidates
    if rounds_count:
        selected = candidates[subset_indices(len(candidates))]

    persons = find_persons(task.held_out)
    if persons is None:
        return selected if len(selected) >= minimum else selected[:0]
    return selected if len(np.unique(persons[selected])) >= minimum else selected[:0]


def count_persons(task: Task, selected: Indices) -> SharedPersons:
    persons = find_persons(task.held_out)
    if persons is None:
        return SharedPersons()
    max_rows = count_most_rows(persons[selected])
    if not max_rows:
        return SharedPersons()

    classes = find_classes(task, task.held_out)
    if not len(classes):
        return SharedPersons(max_rows=max_rows)
    return count_class_persons(persons[selected], classes[selected], is_binary=task.classes == 2)


def describe_validation(task: Task, noun: str = "rows") -> str:
    """Return a text such as "24 rows of 3 persons", for this site's operator."""
    text = f"{len(task.held_out)} {noun}"
    persons = find_persons(task.held_out)
    if persons is None:
        return text
    count = len(np.unique(persons))
    return f"{text} of {count} {'person' if count == 1 else 'persons'}"
