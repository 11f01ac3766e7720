"""Classification metrics from pooled counts: F1, AUROC, average precision, and the results for each class."""

from typing import NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.score_histograms import curve_areas, roc_curve
from appliance.aggregation.score_statistics import score_statistics
from appliance.protocol.model_metadata import MAX_REPORTED_CLASSES, ClassResults, Metrics


class _Areas(NamedTuple):
    auroc: float
    average_precision: float


def with_class_metrics(
    metrics: Metrics, answers: NDArray[np.int64], histograms: NDArray[np.int64], *, multi_label: bool, by_class: bool
) -> Metrics:
    """Add the metrics that follow from ``Counts.answers`` and ``Counts.histograms``.

    A macro average needs samples of every class. Rare labels often have none, so a multi-label average skips the labels
    without positive or without negative samples.
    """
    correct, predicted, actual = answers
    negative_counts = count_negatives(metrics.samples, answers, histograms)
    is_defined = (actual > 0) & (negative_counts > 0)
    is_binary = len(actual) == 2 and not multi_label
    areas = [_areas_if_defined(positives, negatives) for positives, negatives in histograms]

    can_average = is_defined.any() if multi_label else is_defined.all()
    if can_average:
        f1_by_class = 2 * correct[is_defined] / (predicted + actual)[is_defined]
        f1 = f1_by_class[1] if is_binary else f1_by_class.mean()
        metrics = replace(metrics, f1=float(f1))
        if areas:
            defined_areas = [area for area in areas if area is not None]
            auroc, average_precision = np.mean(defined_areas, axis=0).tolist()
            metrics = replace(metrics, auroc=auroc, average_precision=average_precision)

    if not by_class or len(actual) > MAX_REPORTED_CLASSES:
        return metrics

    aurocs = [None if area is None else area.auroc for area in areas]
    if is_binary:  # only class 1 has histograms, and both classes have the same AUROC
        aurocs = aurocs * 2
    results = ClassResults(
        samples=tuple(actual.tolist()),
        predicted=tuple(predicted.tolist()),
        correct=tuple(correct.tolist()),
        auroc=tuple(aurocs),
    )
    if (actual + negative_counts < metrics.samples).any():
        results = replace(results, negatives=tuple(negative_counts.tolist()))
    metrics = replace(metrics, by_class=results)

    if metrics.auroc is not None:
        has_curve = [area is not None for area in areas]
        metrics = replace(metrics, roc=roc_curve(histograms[has_curve]))
    if is_binary and is_defined.all():
        recalls = correct / actual
        specificity, sensitivity = recalls.tolist()
        positives, negatives = histograms[0]
        scores = score_statistics(positives, negatives)
        metrics = replace(metrics, sensitivity=sensitivity, specificity=specificity, scores=scores)
    return metrics


def count_negatives(samples: int, answers: NDArray[np.int64], histograms: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the samples that are known not to have each class. Only histograms tell them from missing labels."""
    _, _, actual = answers
    negatives: NDArray[np.int64] = samples - actual
    if len(histograms) == len(actual):
        negatives = histograms[:, 1].sum(axis=1)
    return negatives


def _areas_if_defined(positives: NDArray[np.int64], negatives: NDArray[np.int64]) -> _Areas | None:
    """Return the areas under one class's curves, or None if the class lacks positive or negative samples."""
    if not positives.any() or not negatives.any():
        return None
    auroc, average_precision = curve_areas(positives, negatives)
    return _Areas(auroc=auroc, average_precision=average_precision)
