"""Recognizes a model that gives up a little at most sites, and gains much at a site whose data differs.

FedAvg makes such models when it fine-tunes. A majority would never prefer one, so the study would end with a model that
ignores the differing site. The gain rests on that site's word, but the price is checked at each of the others.
"""

import math
from collections.abc import Collection, Iterable, Mapping

from appliance.common.ids import NodeName
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec, margin_of_error
from appliance.protocol.model_metadata import MAX_LOSS, Metrics

MIN_LOSS_REDUCTION = 0.05
"""The fraction by which the loss over all sites must fall."""
MAX_DROP = 0.1
"""The most that a site gives up in a proportion, such as its accuracy, beyond the sampling error."""
MAX_LOSS_INCREASE = 1.0
"""The fraction by which a site's loss may rise, if it has no proportion."""


def has_large_pooled_gain(
    current: Mapping[NodeName, Metrics], best: Mapping[NodeName, Metrics], monitored: MetricSpec
) -> bool:
    """Return whether the pooled loss is clearly lower than the best model's, and ``monitored`` is no worse."""
    sites = current.keys() & best.keys()
    weights = {site: current[site].samples for site in sites}

    current_loss = _weighted_sum(LOSS, current, weights)
    best_loss = _weighted_sum(LOSS, best, weights)
    if best_loss - current_loss <= MIN_LOSS_REDUCTION * abs(best_loss):
        return False

    defined = {site: weight for site, weight in weights.items() if _is_defined(monitored, [current[site], best[site]])}
    current_value = _weighted_sum(monitored, current, defined)
    best_value = _weighted_sum(monitored, best, defined)
    return monitored.improvement(current_value, best_value) >= 0


def is_tolerable(current: Metrics, earlier: Iterable[Metrics], monitored: MetricSpec) -> bool:
    """Return whether a site's result is near each of its ``earlier`` ones, so that small losses can't add up."""
    return all(_is_near(current, previous, monitored) for previous in earlier)


def _is_near(current: Metrics, previous: Metrics, monitored: MetricSpec) -> bool:
    if monitored.name in previous.own and monitored.name not in current.own:
        return False  # its value was NaN
    for metric in (monitored, ACCURACY):
        value = metric.get_value(current)
        previous_value = metric.get_value(previous)
        if metric.is_proportion and value is not None and previous_value is not None:
            return previous_value - value <= MAX_DROP + margin_of_error(previous_value, previous.samples)
    return current.loss - previous.loss <= MAX_LOSS_INCREASE * abs(previous.loss)


def _is_defined(metric: MetricSpec, results: Collection[Metrics]) -> bool:
    return all(metric.get_value(metrics) is not None for metrics in results)


def _weighted_sum(metric: MetricSpec, results: Mapping[NodeName, Metrics], weights: Mapping[NodeName, int]) -> float:
    """Return a sum that is the same in any order of the sites."""
    terms = []
    for site, weight in weights.items():
        value = metric.get_value(results[site]) or 0.0
        bounded = min(max(value, -MAX_LOSS), MAX_LOSS)  # a forged value must not overflow the sum
        terms.append(weight * bounded)
    return math.fsum(terms)
