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


def find_inverted_auroc(own: Counts) -> float | None:
    """Return the AUROC of two classes if it is significantly below 0.5."""
    positives, negatives = own.histograms[0]
    if not positives.any() or not negatives.any():
        return None
    auroc, _ = curve_areas(positives, negatives)
    return auroc if auroc < 0.5 - _margin(positives, negatives) else None


def fails_elsewhere(own: Counts, total: Counts) -> bool:
    """Return whether the model is no better than chance at the other sites either, as in its first rounds."""
    positives, negatives = np.maximum(total.histograms[0] - own.histograms[0], 0)
    if not positives.any() or not negatives.any():
        return False
    auroc, _ = curve_areas(positives, negatives)
    return auroc < 0.5 + _margin(positives, negatives)


def _margin(positives: NDArray[np.int64], negatives: NDArray[np.int64]) -> float:
    """Return how far an AUROC must be from 0.5, by the test of Mann and Whitney (1947)."""
    events = int(positives.sum())
    non_events = int(negatives.sum())
    return _Z * math.sqrt((events + non_events + 1) / (12 * events * non_events))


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
