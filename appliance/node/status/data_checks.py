"""Rules by which a site compares its recall with the other sites', whose counts are the total minus its own."""

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.counts import Counts
from appliance.protocol.model_metadata import Metrics

MIN_CLASS_ROWS = 20
LOW_RECALL = 0.1
HIGH_RECALL = 0.7


ClassTotals = NDArray[np.int64]
"""[2, classes]: for each class, the number of correct predictions and the number of rows."""


def class_totals(counts: Counts) -> ClassTotals:
    correct, _predicted, labelled = counts.answers
    return np.stack([correct, labelled])


def binary_class_totals(pooled: Metrics, own: Counts) -> ClassTotals | None:
    """Derive the totals of two classes from pooled metrics that include ``own``; None if that is not possible.

    Accuracy and F1 give the correct predictions. The metrics give the size of the larger class, but not which class it
    is. If both fit, each class gets the larger size, so that its recall is a lower bound.
    """
    if own.classes != 2:
        return None
    own_correct, own_rows = class_totals(own)
    if own.right != own_correct.sum():
        return None  # the task has its own definition of a correct prediction
    majority_fraction = pooled.usual
    if majority_fraction is None or pooled.f1 is None:
        return None
    if pooled.f1 == 1.0:
        return None  # without errors, F1 does not determine the true positives

    rows = pooled.samples
    total_correct = round(pooled.accuracy * rows)
    errors = rows - total_correct
    # F1 = 2 TP / (2 TP + errors), solved for TP.
    estimate = pooled.f1 * errors / (2 * (1 - pooled.f1))
    true_positives = round(min(estimate, rows + 1))
    true_negatives = total_correct - true_positives
    correct = np.array([true_negatives, true_positives], np.int64)

    larger = round(majority_fraction * rows)
    smaller = rows - larger
    candidate_sizes = np.array([[larger, smaller], [smaller, larger]], np.int64)

    # The other sites can't have more correct predictions than rows in either class.
    other_rows = candidate_sizes - own_rows
    other_correct = correct - own_correct
    is_possible = (other_rows >= other_correct).all(axis=1)
    if not is_possible.any():
        return None
    sizes = candidate_sizes[is_possible].max(axis=0)
    return np.stack([correct, sizes])


def low_recall_classes(own: Counts, total: ClassTotals) -> frozenset[int]:
    """Return the classes that the model recognizes at the other sites, but not here. ``total`` includes ``own``."""
    own_totals = class_totals(own)
    correct, rows = own_totals
    other_correct, other_rows = total - own_totals
    is_inconsistent = (other_correct < 0).any() or (other_correct > other_rows).any()
    if is_inconsistent:
        return frozenset()

    has_rows = (rows >= MIN_CLASS_ROWS) & (other_rows >= MIN_CLASS_ROWS)
    is_low_here = correct < LOW_RECALL * rows
    is_high_elsewhere = other_correct > HIGH_RECALL * other_rows
    classes = np.flatnonzero(has_rows & is_low_here & is_high_elsewhere)
    return frozenset(classes.tolist())
