"""Selects the validation samples whose statistics other sites receive, and counts their persons.

Nodes see only rows, so they need these counts to apply their minimums to the persons of a declared ``id``.
"""

from typing import NamedTuple

import numpy as np

from appliance.aggregation.count_rounding import subset_indices
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES
from appliance.aggregation.score_statistics import min_published_bin
from appliance.common.small_counts import min_shared_rows
from appliance.trainer.datasets.rearrangement import Indices, find_persons
from appliance.trainer.evaluation.loaded_samples import find_classes
from appliance.trainer.evaluation.row_limit import has_class_of_few_persons, limit_rows
from appliance.trainer.task import Task


class SharedPersons(NamedTuple):
    """The persons of the shared samples. The defaults stand for one row of each person.

    Attributes:
        max_rows: ``DataReport.rows_per_person``.
        has_small_class: see ``DataReport``.
        shared_bound: ``DataState.rows_per_person``.
    """

    max_rows: int = 0
    has_small_class: bool = False
    shared_bound: int = 0


def select_shared(
    task: Task, minimum: int, *, rounds_count: bool, candidates: Indices | None = None, is_limited: bool = False
) -> Indices:
    """Return sorted indices into the validation set; none if they would describe fewer than ``minimum`` persons.

    Args:
        rounds_count: round the number of samples down (``aggregation.count_rounding``).
        candidates: the samples that can be evaluated; None for all.
        is_limited: apply ``row_limit``.
    """
    if candidates is None:
        candidates = np.arange(min(len(task.held_out), MAX_EVALUATED_SAMPLES))

    def rounded(indices: Indices) -> Indices:
        return indices[subset_indices(len(indices))] if rounds_count else indices

    persons = find_persons(task.held_out)
    selected = rounded(candidates)
    if persons is None:
        return selected if len(selected) >= minimum else selected[:0]

    if is_limited:
        selected = limit_rows(task, persons, candidates, rounded, rounds_count=rounds_count)
    return selected if len(np.unique(persons[selected])) >= minimum else selected[:0]


def count_persons(task: Task, selected: Indices) -> SharedPersons:
    persons = find_persons(task.held_out)
    if persons is None:
        return SharedPersons()
    _, rows = np.unique(persons[selected], return_counts=True)
    max_rows = int(rows.max(initial=0))
    if max_rows <= 1:
        return SharedPersons()

    classes = find_classes(task, task.held_out)
    if not len(classes):
        return SharedPersons(max_rows=max_rows)

    labelled = selected[classes[selected] >= 0]
    has_small_class = has_class_of_few_persons(persons[labelled], classes[labelled])
    few_persons_fill_a_bin = min_shared_rows(max_rows) > min_published_bin(len(labelled))
    shared_bound = 0
    if task.classes == 2 and (has_small_class or few_persons_fill_a_bin):
        shared_bound = 1 << (max_rows - 1).bit_length()  # the exact number would describe one person
    return SharedPersons(max_rows=max_rows, has_small_class=has_small_class, shared_bound=shared_bound)


def describe_validation(task: Task, noun: str = "rows") -> str:
    """Return a text such as "24 rows of 3 persons", for this site's operator."""
    text = f"{len(task.held_out)} {noun}"
    persons = find_persons(task.held_out)
    if persons is None:
        return text
    count = len(np.unique(persons))
    return f"{text} of {count} {'person' if count == 1 else 'persons'}"
