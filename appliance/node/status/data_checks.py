"""Rules by which a site compares its recall with the other sites', whose counts are the total minus its own."""

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.counts import Counts
from appliance.protocol.model_metadata import Metrics

MIN_CLASS_ROWS = 20
LOW_RECALL, HIGH_RECALL = 0.1, 0.7


ClassTotals = NDArray[np.int64]
"""[2, classes]: for each class, the number of correct predictions and the number of rows."""


def class_totals(counts: Counts) -> ClassTotals:
    return counts.answers[[0, 2]]


def binary_class_totals(pooled: Metrics, own: Counts) -> ClassTotals | None:
    """Derive the totals of two classes from pooled metrics that include ``own``; None if that is not possible.

    Accuracy and F1 give the correct predictions. The metrics give the size of the larger class, but not which class it
    is. If both fit, each class gets the larger size, so that its recall is a lower bound.
    """
    if own.classes != 2 or own.right != own.answers[0].sum() or pooled.usual is None or pooled.f1 in {None, 1.0}:
        return None
    rows, f1 = pooled.samples, pooled.f1 or 0.0
    right, larger = round(pooled.accuracy * rows), round(pooled.usual * rows)
    true_positives = round(min(f1 * (rows - right) / (2 * (1 - f1)), rows + 1))
    correct = np.array([right - true_positives, true_positives], np.int64)
    own_correct, own_rows = class_totals(own)
    candidates = np.array([[larger, rows - larger], [rows - larger, larger]], np.int64)
    sizes = candidates[(candidates - own_rows >= correct - own_correct).all(1)]
    return np.stack([correct, sizes.max(0)]) if len(sizes) else None


def low_recall_classes(own: Counts, total: ClassTotals) -> frozenset[int]:
    """Return the classes that the model recognizes at the other sites, but not here. ``total`` includes ``own``."""
    (correct, rows), (other_correct, other_rows) = class_totals(own), total - class_totals(own)
    if (other_correct < 0).any() or (other_correct > other_rows).any():
        return frozenset()
    has_rows = (rows >= MIN_CLASS_ROWS) & (other_rows >= MIN_CLASS_ROWS)
    is_low = has_rows & (correct < LOW_RECALL * rows) & (other_correct > HIGH_RECALL * other_rows)
    return frozenset(np.flatnonzero(is_low).tolist())
