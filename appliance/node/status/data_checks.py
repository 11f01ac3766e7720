"""Rules by which a site notices swapped labels: its AUROC for two classes, and otherwise the others' recall."""

import math
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.counts import Counts
from appliance.aggregation.score_histograms import curve_areas

MIN_CLASS_ROWS = 20
LOW_RECALL = 0.1
HIGH_RECALL = 0.7
_Z = NormalDist().inv_cdf(0.999)
"""The level is strict, because each of up to 40 sites repeats the test in every round."""


ClassTotals = NDArray[np.int64]
"""[2, classes]: for each class, the number of correct predictions and the number of rows."""


def class_totals(counts: Counts) -> ClassTotals:
    correct, _predicted, labelled = counts.answers
    return np.stack([correct, labelled])


def has_two_classes(own: Counts) -> bool:
    return own.classes == 2 and not own.is_multi_label


def find_inverted_auroc(own: Counts, rows_per_person: int = 0) -> float | None:
    """Return the AUROC of two classes if it is significantly below 0.5, by the test of Mann and Whitney (1947).

    The rows of one person may all be alike, which multiplies the variance by up to ``rows_per_person``.
    """
    positives, negatives = own.histograms[0]
    events = int(positives.sum())
    non_events = int(negatives.sum())
    if not events or not non_events:
        return None

    auroc, _ = curve_areas(positives, negatives)
    variance = (events + non_events + 1) / (12 * events * non_events)
    error = math.sqrt(variance * max(1, rows_per_person))
    return auroc if auroc < 0.5 - _Z * error else None


def is_inverted_elsewhere(own: Counts, total: Counts) -> bool:
    """Return whether the model ranks the other sites' rows the wrong way too, as it may in its first rounds."""
    positives, negatives = np.maximum(total.histograms[0] - own.histograms[0], 0)
    if not positives.any() or not negatives.any():
        return False
    auroc, _ = curve_areas(positives, negatives)
    return auroc < 0.5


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
