"""The standard error of the AUROC and the calibration of a binary classifier, from its score histograms."""

import math
from itertools import pairwise

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.score_histograms import bin_probabilities
from appliance.common.small_counts import MIN_BIN_SAMPLES, min_shared_rows
from appliance.protocol.model_metadata import MAX_CALIBRATION_BINS, ScoreStatistics

Histogram = NDArray[np.int64]


def score_statistics(positives: Histogram, negatives: Histogram, *, min_class_samples: int = 0) -> ScoreStatistics:
    """Return the statistics of two non-empty histograms, in order of ascending score.

    Args:
        min_class_samples: each bin of the calibration plot has at least this many samples of each class.
    """
    samples = positives + negatives
    probabilities = bin_probabilities(len(samples))
    expected = samples * probabilities

    bin_samples = []
    bin_events = []
    bin_predicted = []
    for start, stop in pairwise(calibration_edges(positives, negatives, min_class_samples)):
        size = int(samples[start:stop].sum())
        mean_probability = float(expected[start:stop].sum()) / size
        bin_samples.append(size)
        bin_events.append(int(positives[start:stop].sum()))
        bin_predicted.append(min(mean_probability, 1.0))

    return ScoreStatistics(
        auroc_error=_delong_error(positives, negatives),
        expected=float(expected.sum()),
        expected_squares=float((expected * probabilities).sum()),
        expected_at_events=float((positives * probabilities).sum()),
        bin_samples=tuple(bin_samples),
        bin_events=tuple(bin_events),
        bin_predicted=tuple(bin_predicted),
    )


def min_published_bin(samples: int) -> int:
    """Return the fewest samples in a bin that a report or an export shows: half a decile. Sites rely on it."""
    return max(MIN_BIN_SAMPLES, samples // (2 * MAX_CALIBRATION_BINS))


def merge_small_bins(scores: ScoreStatistics, rows_per_person: int = 0) -> ScoreStatistics:
    """Merge each bin with a neighbour if it is below ``min_published_bin``, or could describe too few persons.

    Many equal scores leave small bins beside theirs. ``rows_per_person`` is that of ``DataHistory``.
    """
    minimum = min_published_bin(sum(scores.bin_samples))
    person_rows = min_shared_rows(rows_per_person)
    remaining = sum(scores.bin_samples)
    samples: list[int] = []
    events: list[int] = []
    predicted: list[float] = []
    for count, event_count, mean in zip(scores.bin_samples, scores.bin_events, scores.bin_predicted, strict=True):
        # Most bins may lack the rows of ten persons, so those are collected until they suffice.
        if samples and (min(samples[-1], count) < minimum or min(samples[-1], remaining) < person_rows):
            predicted[-1] = min((predicted[-1] * samples[-1] + mean * count) / (samples[-1] + count), 1.0)
            samples[-1] += count
            events[-1] += event_count
        else:
            samples.append(count)
            events.append(event_count)
            predicted.append(mean)
        remaining -= count
    return replace(scores, bin_samples=tuple(samples), bin_events=tuple(events), bin_predicted=tuple(predicted))


def calibration_edges(positives: Histogram, negatives: Histogram, min_class_samples: int = 0) -> list[int]:
    """Return the indices that cut two histograms into deciles, or into fewer bins where deciles would be too small.

    The result is empty if the samples do not fill one bin. Only integers decide, so all nodes find the same edges.
    """
    positives_below = np.pad(positives.cumsum(), (1, 0))
    negatives_below = np.pad(negatives.cumsum(), (1, 0))
    samples_below = positives_below + negatives_below
    end = len(positives)

    def is_large_enough(start: int, stop: int) -> bool:
        events = int(positives_below[stop] - positives_below[start])
        non_events = int(negatives_below[stop] - negatives_below[start])
        return events + non_events >= MIN_BIN_SAMPLES and min(events, non_events) >= min_class_samples

    if not is_large_enough(0, end):
        return []

    edges = [0]
    for decile in range(1, MAX_CALIBRATION_BINS):
        rank = decile * samples_below[end] // MAX_CALIBRATION_BINS
        edge = int(np.searchsorted(samples_below, rank))
        if is_large_enough(edges[-1], edge) and is_large_enough(edge, end):
            edges.append(edge)
    return [*edges, end]


def _delong_error(positives: Histogram, negatives: Histogram) -> float:
    """Return the standard error of the AUROC (DeLong et al. 1988). The samples of one bin count as tied."""
    event_variance = _placement_variance(positives, negatives)
    non_event_variance = _placement_variance(negatives, positives)
    variance = event_variance / int(positives.sum()) + non_event_variance / int(negatives.sum())
    return math.sqrt(variance)


def _placement_variance(own: Histogram, other: Histogram) -> float:
    """Return the sample variance of one class's placement values: the fractions of the other class that score lower."""
    count = int(own.sum())
    if count <= 1:
        return 0.0

    placements = (other.cumsum() - other / 2) / other.sum()
    mean = (own * placements).sum() / count
    squared_deviations = (own * (placements - mean) ** 2).sum()
    return float(squared_deviations) / (count - 1)
