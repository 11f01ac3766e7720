"""A site's report omits the metrics of small classes, and pooled reports equal the metrics of all rows."""

import sys

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.aggregation.site_reports import agrees_with, build_report, pool_reports
from appliance.protocol.model_metadata import MAX_LOSS, MAX_SAMPLES, Metrics, Norms, SiteReport


def counts(*class_sizes: int, loss: float = 0.5) -> Counts:
    targets = np.repeat(np.arange(len(class_sizes)), class_sizes)
    logits = np.random.default_rng(0).normal(size=(len(targets), len(class_sizes)))
    return Counts.of_classes(logits, targets, int((logits.argmax(1) == targets).sum()), loss)


@pytest.mark.parametrize(
    ("class_sizes", "omitted"),
    [
        ((10, 10), ()),
        ((100, 9), ("f1", "auroc", "average_precision", "usual")),
        ((100, 0), ("f1", "auroc", "average_precision", "usual")),
        ((100, 50, 9), ("f1", "auroc", "average_precision")),
        ((9, 9, 9), ("f1", "auroc", "average_precision", "usual")),
    ],
)
def test_metrics_that_depend_on_a_small_class_are_omitted(class_sizes, omitted) -> None:
    statistics = counts(*class_sizes)
    unset = dict.fromkeys(["by_class", "roc", "scores", *(["sensitivity", "specificity"] if omitted else [])], UNSET)
    expected = replace(statistics.metrics(by_class=True), **dict.fromkeys(omitted), **unset)
    assert build_report(1, statistics, Norms()).metrics == expected


@pytest.mark.parametrize("statistics", [None, Counts.none(2)])
def test_report_without_an_evaluation_has_exact_rows_and_rounded_norms(statistics: Counts | None) -> None:
    assert build_report(1001, statistics, Norms(0.9, 3.9)) == SiteReport(1001, None, Norms(1, 4))


def test_pooled_reports_agree_with_the_summed_statistics() -> None:
    sites = counts(30, 3, loss=0.1), counts(500, 700, loss=1e9), Counts.none(2)
    pooled = pool_reports(build_report(1, each, Norms()) for each in sites)
    summed = sum(sites, Counts.none(2)).metrics()
    assert agrees_with(summed, pooled)
    assert not agrees_with(summed, None)
    for name in ("accuracy", "loss", "samples"):
        assert not agrees_with(replace(summed, **{name: getattr(summed, name) * 1.001}), pooled)


def test_pooling_bounds_extreme_reports() -> None:
    extreme = SiteReport(1, Metrics(1.0, sys.float_info.max, MAX_SAMPLES))
    assert pool_reports([extreme] * 3) == Metrics(1.0, pytest.approx(MAX_LOSS), 3 * MAX_EVALUATED_SAMPLES)
    assert pool_reports([SiteReport(1), SiteReport(1, Metrics(1.0, 0.0, 0))]) is None
