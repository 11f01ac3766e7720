"""Decides which differences between a site's models its validation samples support."""

from collections.abc import Sequence

from appliance.node.summary.confusion import find_confusion
from appliance.node.summary.intervals import Interval, auroc_interval, proportion_interval
from appliance.node.summary.performance import auroc_error
from appliance.node.summary.verdicts import Pair, choose_metric, compare_intervals
from appliance.protocol.metrics import ACCURACY, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.summary import ModelName, Verdict
from appliance.simulation.site_result import SiteResult


def models_of(site: SiteResult) -> dict[ModelName, Metrics | None]:
    return {"alone": site.alone, "global": site.global_model, "personalized": site.personalized}


def choose_tested_metric(sites: Sequence[SiteResult], watched: MetricSpec) -> MetricSpec | None:
    """Return the one metric by which to compare; None if none has an interval."""
    results = [site.global_model for site in sites if site.global_model is not None]
    has_binary_auroc = any(metrics.auroc is not None and find_confusion(metrics) for metrics in results)
    has_accuracy = any(metrics.has_accuracy for metrics in results)
    return choose_metric(watched, has_binary_auroc=has_binary_auroc, has_accuracy=has_accuracy)


def compare_models(site: SiteResult, metric: MetricSpec | None) -> dict[Pair, Verdict]:
    """Return a verdict for each pair of models that the site has."""
    models = {name: metrics for name, metrics in models_of(site).items() if metrics is not None}
    return compare_intervals({name: _find_interval(site, metrics, metric) for name, metrics in models.items()})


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
