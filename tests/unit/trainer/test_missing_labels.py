"""A missing label of a multi-label task counts in no loss and no metric."""

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score, roc_auc_score

from appliance.aggregation.counts import Counts
from appliance.aggregation.site_reports import build_report
from appliance.protocol.model_metadata import Norms
from appliance.tensors.classification import binary_cross_entropy


def sample(marker):
    rng = np.random.default_rng(0)
    labels = rng.integers(0, 2, (400, 3)).astype(float)
    logits = labels - 0.5 + rng.normal(size=labels.shape)
    is_known = rng.random(labels.shape) < [1, 0.7, 0.4]
    return logits, np.where(is_known, labels, marker), is_known


@pytest.mark.parametrize("marker", [np.nan, -100])
def test_metrics_equal_those_of_the_known_labels(marker):
    logits, labels, is_known = sample(marker)
    counts = Counts.of_labels(logits, labels, 0, 0.1)
    metrics = counts.decode_like(counts.encode()).metrics()

    known = [(labels[rows, label], logits[rows, label]) for label, rows in enumerate(is_known.T)]
    assert metrics.auroc == pytest.approx(np.mean([roc_auc_score(*each) for each in known]), abs=0.005)
    assert metrics.f1 == pytest.approx(np.mean([f1_score(actual, score > 0) for actual, score in known]), abs=1e-4)


@pytest.mark.parametrize("marker", [np.nan, -100])
def test_missing_label_has_no_gradient(marker):
    logits, labels, is_known = map(torch.tensor, sample(marker))
    binary_cross_entropy(logits.requires_grad_(), labels).backward()
    assert torch.equal(logits.grad != 0, is_known)


@pytest.mark.parametrize("marker", [np.nan, -100])
def test_sample_without_a_class_is_left_out(marker):
    logits, labels, is_known = sample(marker)
    assert Counts.of_classes(logits, labels[:, 1], 0, 0.1).cases == is_known[:, 1].sum()


def test_unknown_marker_is_rejected():
    logits, labels, _ = sample(-1)
    with pytest.raises(ValueError, match="-100"):
        Counts.of_labels(logits, labels, 0, 0.1)


def test_rare_label_leaves_a_sites_average_once_all_members_can_read_that():
    logits, labels, _ = sample(np.nan)
    labels[5:, 0] = 0
    counts = Counts.of_labels(logits, labels, 0, 0.1)
    frequent = Counts.of_labels(logits[:, 1:], labels[:, 1:], 0, 0.1)
    norms = Norms(parameters=1.0, batch_norm=0.0)

    report = build_report(1000, counts, norms)
    assert report.metrics.auroc == pytest.approx(frequent.metrics().auroc, abs=0.005)
    assert report.metrics.averaged_labels == 2
