"""Metrics from the sum of several sites' statistics equal scikit-learn's on the pooled rows."""

import msgspec
import numpy as np
import pytest
from scipy.special import expit, softmax
from sklearn import metrics as reference

from appliance.aggregation.counts import Counts
from appliance.common.errors import RemoteError
from appliance.protocol.model_metadata import MAX_REPORTED_CLASSES, Metrics

SITES = [30, 400]  # the rows at which the pooled rows are split


def pooled(build, empty, logits, targets):
    """Return the sum of three uneven sites' statistics, each sent through its encoding."""
    parts = zip(np.split(logits, SITES), np.split(targets, SITES), strict=True)
    return sum((empty.decode_like(build(scores, truth, 0, 0.5).encode()) for scores, truth in parts), empty)


def multi_label_rows(labels, seed):
    rng = np.random.default_rng(seed)
    targets = rng.random((3000, labels)) < rng.uniform(0.02, 0.6, labels)
    return rng.normal(-1, 1.5, targets.shape) + 2 * targets, targets.astype(np.int64)


@pytest.mark.parametrize("classes", [2, 3, 10])
@pytest.mark.parametrize("seed", range(3))
def test_results_by_class_match_scikit_learn(classes, seed):
    rng = np.random.default_rng(seed)
    targets = rng.choice(classes, 3000, p=rng.dirichlet([3] * classes))
    logits = rng.normal(size=(3000, classes)) + 1.5 * np.eye(classes)[targets]
    found = pooled(Counts.of_classes, Counts.none(classes), logits, targets).metrics(by_class=True)

    confusion, scores = reference.confusion_matrix(targets, logits.argmax(1)), softmax(logits, 1)
    assert found.by_class.samples == tuple(confusion.sum(1))
    assert found.by_class.predicted == tuple(confusion.sum(0))
    assert found.by_class.correct == tuple(confusion.diagonal())
    expected = [reference.roc_auc_score(targets == label, scores[:, label]) for label in range(classes)]
    assert found.by_class.auroc == pytest.approx(expected, abs=1e-3)
    recall = reference.recall_score(targets, logits.argmax(1), average=None)
    assert (found.specificity, found.sensitivity) == (pytest.approx(recall) if classes == 2 else (msgspec.UNSET,) * 2)


@pytest.mark.slow
@pytest.mark.parametrize("labels", [2, 5, 14])
@pytest.mark.parametrize("seed", range(3))
def test_multi_label_metrics_match_scikit_learn(labels, seed):
    logits, targets = multi_label_rows(labels, seed)
    found = pooled(Counts.of_labels, Counts.none(labels, multi_label=True), logits, targets).metrics(by_class=True)

    assert found.auroc == pytest.approx(reference.roc_auc_score(targets, expit(logits)), abs=1e-3)
    assert found.average_precision == pytest.approx(reference.average_precision_score(targets, logits), abs=5e-3)
    assert found.f1 == pytest.approx(reference.f1_score(targets, logits > 0, average="macro"))
    assert found.by_class.auroc == pytest.approx(reference.roc_auc_score(targets, logits, average=None), abs=1e-3)
    assert found.sensitivity is msgspec.UNSET


@pytest.mark.slow
@pytest.mark.parametrize(("labels", "prevalence"), [(30, 0.002), (14, 0.01), (5, 0.5)])
def test_multi_label_auroc_resolves_narrow_scores(labels, prevalence):
    rng = np.random.default_rng(0)
    targets = rng.random((20_000, labels)) < prevalence
    logits = np.log(prevalence) + 0.1 * (rng.normal(size=targets.shape) + 1.2 * targets)
    found = Counts.of_labels(logits, targets, 0, 0.5).metrics()
    assert found.auroc == pytest.approx(reference.roc_auc_score(targets, logits), abs=0.01)


def reference_roc(is_positive, scores):
    false_positive_rates, true_positive_rates, _ = reference.roc_curve(is_positive, scores)
    return np.interp(np.linspace(0, 1, 33) ** 2, false_positive_rates, true_positive_rates)


@pytest.mark.parametrize("classes", [2, 5])
@pytest.mark.parametrize("decimals", [0, 6])  # 0: many ties
def test_roc_curve_matches_scikit_learn(classes, decimals):
    rng = np.random.default_rng(classes)
    targets = rng.choice(classes, 6000, p=rng.dirichlet([3] * classes))
    logits = (rng.normal(size=(6000, classes)) + 1.5 * np.eye(classes)[targets]).round(decimals)
    found = pooled(Counts.of_classes, Counts.none(classes), logits, targets).metrics(by_class=True)

    scores = softmax(logits, 1).round(9)
    curves = [reference_roc(targets == label, scores[:, label]) for label in ([1] if classes == 2 else range(classes))]
    assert np.array(found.roc) / 1000 == pytest.approx(np.mean(curves, axis=0), abs=0.01)


def test_roc_curve_of_a_perfect_a_constant_and_an_inverted_classifier():
    targets = np.arange(40) % 2
    perfect, constant, inverted = (
        Counts.of_classes(scale * np.eye(2)[targets], targets, 0, 0.5).metrics(by_class=True).roc
        for scale in (5, 0, -5)
    )
    assert perfect == (1000,) * 33
    assert constant == tuple(1000 * step**2 // 1024 for step in range(33))
    assert inverted == (*[0] * 32, 1000)


def test_multi_label_average_skips_a_label_without_positives():
    logits, targets = multi_label_rows(4, 0)
    targets[:, 0] = 0
    found = Counts.of_labels(logits, targets, 0, 0.5).metrics(by_class=True)
    assert found.by_class.auroc[0] is None
    assert found.auroc == pytest.approx(reference.roc_auc_score(targets[:, 1:], logits[:, 1:]), abs=1e-3)


@pytest.mark.parametrize(("row", "value"), [(0, 3001), (1, 3001), (2, 0)])
def test_inconsistent_multi_label_statistics_are_rejected(row, value):
    counts = Counts.of_labels(*multi_label_rows(3, 0), 0, 0.5)
    counts.answers[row, 0] = value
    with pytest.raises(RemoteError, match="inconsistent"):
        Counts.none(3, multi_label=True).decode_like(counts.encode())


def test_metrics_have_no_new_fields_by_default_or_with_too_many_classes():
    for classes, by_class in ((2, False), (MAX_REPORTED_CLASSES + 1, True)):
        counts = Counts.of_classes(np.eye(classes), np.arange(classes), classes, 0.5)
        assert not msgspec.to_builtins(counts.metrics(by_class=by_class)).keys() & {"by_class", "sensitivity", "roc"}


@pytest.mark.parametrize("change", [{"correct": [6, 0]}, {"predicted": [5]}, {"auroc": [2.0, None]}])
def test_impossible_results_by_class_are_not_decoded(change):
    valid = {"samples": [5, 5], "predicted": [5, 5], "correct": [4, 4], "auroc": [0.9, 0.9]}
    metrics = {"accuracy": 0.8, "loss": 1.0, "samples": 10}
    assert msgspec.convert(metrics | {"by_class": valid}, Metrics).by_class.correct == (4, 4)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(metrics | {"by_class": valid | change}, Metrics)
