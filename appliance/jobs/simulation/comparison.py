"""Decides which differences between a site's models its validation samples support."""

from collections.abc import Sequence
from typing import Literal

from appliance.local.simulation.site_result import SiteResult
from appliance.node.summary.confusion import find_confusion
from appliance.node.summary.intervals import Interval, auroc_interval, proportion_interval
from appliance.node.summary.performance import auroc_error
from appliance.protocol.metrics import ACCURACY, MetricSpec
from appliance.protocol.model_metadata import Metrics

AUROC = MetricSpec(name="auroc", better="higher")
PAIRS = (("global", "alone"), ("personalized", "alone"), ("personalized", "global"))
"""The models that are compared, each with its baseline."""

Verdict = Literal["better", "worse", "unclear"]


def models_of(site: SiteResult) -> dict[str, Metrics | None]:
    return {"alone": site.alone, "global": site.global_model, "personalized": site.personalized}


def choose_tested_metric(sites: Sequence[SiteResult], watched: MetricSpec) -> MetricSpec | None:
    """Return the one metric by which to compare; None if none has an interval. A mean loss has no known variance."""
    results = [site.global_model for site in sites if site.global_model is not None]
    is_binary = any(metrics.auroc is not None and find_confusion(metrics) for metrics in results)
    if is_binary and watched != ACCURACY:
        return AUROC
    if any(metrics.has_accuracy for metrics in results):
        return ACCURACY
    return None


def compare_models(site: SiteResult, metric: MetricSpec | None) -> dict[tuple[str, str], Verdict]:
    """Return a verdict for each of ``PAIRS`` that the site has. It is clear only if the 95 % intervals are disjoint."""
    models = models_of(site)
    verdicts: dict[tuple[str, str], Verdict] = {}
    for name, baseline_name in PAIRS:
        model = models[name]
        baseline = models[baseline_name]
        if model is not None and baseline is not None:
            interval = _find_interval(site, model, metric)
            baseline_interval = _find_interval(site, baseline, metric)
            verdicts[name, baseline_name] = _compare_intervals(interval, baseline_interval)
    return verdicts


def _compare_intervals(interval: Interval | None, baseline: Interval | None) -> Verdict:
    if interval is None or baseline is None:
        return "unclear"
    if interval.lower > baseline.upper:
        return "better"
    if interval.upper < baseline.lower:
        return "worse"
    return "unclear"


def _find_interval(site: SiteResult, metrics: Metrics, metric: MetricSpec | None) -> Interval | None:
    value = None if metric is None else metric.get_value(metrics)
    if value is None or not metrics.samples or site.global_model is None:
        return None
    if site.has_few_persons:  # the intervals assume independent samples
        return None
    if metric == ACCURACY:
        return proportion_interval(value, metrics.samples)

    confusion = find_confusion(site.global_model)  # for the sizes of the classes, which all models share
    if confusion is None or min(confusion.events, confusion.non_events) <= 1:
        return None
    error, method = auroc_error(value, metrics, confusion)
    return auroc_interval(value, error, method)
