"""Classification metrics from pooled counts: F1, AUROC, average precision, and the results for each class."""

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.score_histograms import curve_areas, roc_curve
from appliance.protocol.model_metadata import MAX_REPORTED_CLASSES, ClassResults, Metrics


def with_class_metrics(
    metrics: Metrics, answers: NDArray[np.int64], histograms: NDArray[np.int64], *, multi_label: bool, by_class: bool
) -> Metrics:
    """Add the metrics that follow from ``Counts.answers`` and ``Counts.histograms``.

    A macro average needs samples of every class. Rare labels often have none, so a multi-label average skips the labels
    without positive or without negative samples.
    """
    correct, predicted, actual = answers
    is_defined = (actual > 0) & (actual < metrics.samples)
    is_binary = len(actual) == 2 and not multi_label
    areas = [curve_areas(*pair) if pair.any(1).all() else None for pair in histograms]
    if is_defined.any() if multi_label else is_defined.all():
        f1 = 2 * correct[is_defined] / (predicted + actual)[is_defined]
        metrics = replace(metrics, f1=float(f1[1] if is_binary else f1.mean()))
        if areas:
            auroc, average_precision = np.mean([pair for pair in areas if pair is not None], axis=0).tolist()
            metrics = replace(metrics, auroc=auroc, average_precision=average_precision)
    if not by_class or len(actual) > MAX_REPORTED_CLASSES:
        return metrics
    # Both classes of a binary task have the same AUROC.
    aurocs = [None if pair is None else pair[0] for pair in areas] * (2 if is_binary else 1)
    results = ClassResults(tuple(actual.tolist()), tuple(predicted.tolist()), tuple(correct.tolist()), tuple(aurocs))
    metrics = replace(metrics, by_class=results)
    if metrics.auroc is not None:
        metrics = replace(metrics, roc=roc_curve(histograms[[pair is not None for pair in areas]]))
    if is_binary and is_defined.all():
        specificity, sensitivity = (correct / actual).tolist()
        metrics = replace(metrics, sensitivity=sensitivity, specificity=specificity)
    return metrics
