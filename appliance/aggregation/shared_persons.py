"""Counts the persons behind a site's shared evaluation statistics.

Nodes see only rows, so they need these counts to apply their minimums to persons.
"""

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.score_statistics import min_published_bin
from appliance.common.small_counts import MIN_SHARED_SAMPLES, min_shared_rows
from appliance.protocol.data_reports import DataReport
from appliance.protocol.model_metadata import SampleCount


class SharedPersons(Struct, frozen=True, forbid_unknown_fields=True):
    """The persons of the shared samples. The defaults stand for one row of each person.

    Attributes:
        max_rows: ``DataReport.rows_per_person``.
        has_small_class: see ``DataReport``.
        shared_bound: ``DataState.rows_per_person``.
    """

    max_rows: SampleCount = 0
    has_small_class: bool = False
    shared_bound: SampleCount = 0

    def add_to(self, report: DataReport) -> DataReport:
        has_enough_persons = self.shared_bound > 0 and not self.has_small_class
        state = replace(report.state, rows_per_person=self.shared_bound, has_enough_persons=has_enough_persons)
        return replace(report, state=state, rows_per_person=self.max_rows, has_small_class=self.has_small_class)


def count_most_rows(persons: NDArray[np.int64]) -> int:
    """Return the most rows that one person has; 0 if nobody has several."""
    _, rows = np.unique(persons, return_counts=True)
    max_rows = int(rows.max(initial=0))
    return max_rows if max_rows > 1 else 0


def count_class_persons(persons: NDArray[np.int64], classes: NDArray[np.int64], *, is_binary: bool) -> SharedPersons:
    """``classes`` has each sample's class, or a negative number if it has none."""
    max_rows = count_most_rows(persons)
    if not max_rows:
        return SharedPersons()

    is_labelled = classes >= 0
    has_small_class = has_class_of_few_persons(persons[is_labelled], classes[is_labelled])
    few_persons_fill_a_bin = min_shared_rows(max_rows) > min_published_bin(int(is_labelled.sum()))
    shared_bound = 0
    if is_binary and (has_small_class or few_persons_fill_a_bin):
        shared_bound = 1 << (max_rows - 1).bit_length()  # the exact number would describe one person
    return SharedPersons(max_rows=max_rows, has_small_class=has_small_class, shared_bound=shared_bound)


def has_class_of_few_persons(persons: NDArray[np.int64], classes: NDArray[np.int64]) -> bool:
    """Return whether a small class has more rows than persons. Its rows would pass for persons, also in the total."""
    for label in np.unique(classes):
        of_class = persons[classes == label]
        if len(np.unique(of_class)) < min(len(of_class), MIN_SHARED_SAMPLES):
            return True
    return False
