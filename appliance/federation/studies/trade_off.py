"""Recognizes a model that gives up a little at most sites, and has learned the data of a site that differs.

FedAvg makes such models when it fine-tunes. A majority would never prefer one, so the study would end with a model that
ignores the differing site. The gain rests on that site's word, but the price is checked at each of the others.

A site with swapped labels or wrong units lowers the pooled loss too, by pulling the model to a compromise. Its data
contradicts the others', however, so its own results stay poor.
"""

import math
from collections.abc import Iterable, Mapping

from appliance.common.ids import NodeName
from appliance.federation.studies.best_model import effective_sample_size
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec, margin_of_error
from appliance.protocol.model_metadata import MAX_LOSS, Metrics

MIN_LOSS_REDUCTION = 0.05
"""The fraction by which the pooled loss must fall."""
MIN_GAIN = 0.05
MAX_DROP = 0.1
"""What the differing site must gain in a proportion, and what another site gives up, each beyond the sampling error."""
MAX_LOSS_INCREASE = 0.1
"""The fraction by which a site's loss may rise, if there is no proportion."""
LEARNED_LOSS_FRACTION = 0.25
MAX_LOSS_INCREASE_IF_LEARNED = 2.0
"""Replaces ``MAX_LOSS_INCREASE`` once the differing site's loss is at most that fraction of its highest."""
_AUROC = MetricSpec(name="auroc", better="higher")

_BySite = Mapping[NodeName, Metrics]


class TradeOff:
    """A model's results, with those of the best model and of earlier rounds, at the sites that evaluated both."""

    def __init__(self, current: _BySite, best: _BySite, earlier: Iterable[_BySite], monitored: MetricSpec) -> None:
        self._sites = sorted(current.keys() & best.keys())
        self._current = current
        self._best = best
        self._evaluations = [best, *earlier]
        self._monitored = monitored

        self._proportion: MetricSpec | None = None
        for metric in (monitored, _AUROC, ACCURACY):
            if metric.is_proportion and self._sites_with(metric) == self._sites:
                self._proportion = metric
                break

    def count_votes(self) -> int:
        """Return the number of sites that tolerate the model; 0 unless it is a trade-off."""
        if not self._has_pooled_gain():
            return 0

        differing = max(self._sites, key=lambda site: self._weighted_gain(LOSS, site))
        is_learned = self._is_learned(differing)
        if self._proportion is not None and not is_learned:
            return 0

        max_increase = MAX_LOSS_INCREASE_IF_LEARNED if is_learned else MAX_LOSS_INCREASE
        return sum(self._tolerates(site, max_increase) for site in self._sites)

    def _has_pooled_gain(self) -> bool:
        best_loss = math.fsum(self._current[site].samples * _value(LOSS, self._best[site]) for site in self._sites)
        if self._pooled_gain(LOSS) <= MIN_LOSS_REDUCTION * abs(best_loss):
            return False
        return all(self._pooled_gain(metric) >= 0 for metric in (self._monitored, self._proportion or LOSS))

    def _is_learned(self, site: NodeName) -> bool:
        """Return whether a site's result is much better than its worst one."""
        current = self._current[site]
        if self._proportion is None:
            highest_loss = max(metrics.loss for metrics in self._history(site))
            return highest_loss > 0 and current.loss <= LEARNED_LOSS_FRACTION * highest_loss

        value = _value(self._proportion, current)
        lowest = min(_value(self._proportion, metrics) for metrics in self._history(site))
        return value - lowest > MIN_GAIN + margin_of_error(value, effective_sample_size(current))

    def _tolerates(self, site: NodeName, max_increase: float) -> bool:
        """Return whether a site's result is near each of its earlier ones, so that small losses can't add up."""
        current = self._current[site]
        for previous in self._history(site):
            if self._monitored.name in previous.own and self._monitored.name not in current.own:
                return False  # its value was NaN

            if self._proportion is None:
                is_near = current.loss - previous.loss <= max_increase * abs(previous.loss)
            else:
                previous_value = _value(self._proportion, previous)
                drop = previous_value - _value(self._proportion, current)
                is_near = drop <= MAX_DROP + margin_of_error(previous_value, previous.samples)
            if not is_near:
                return False
        return True

    def _history(self, site: NodeName) -> list[Metrics]:
        return [by_site[site] for by_site in self._evaluations if site in by_site]

    def _sites_with(self, metric: MetricSpec) -> list[NodeName]:
        """Return the sites that have a metric of both models."""
        if metric == ACCURACY:  # a site's accuracy of 0 looks like none
            has_accuracy = any(self._best[site].has_accuracy for site in self._sites)
            return self._sites if has_accuracy else []

        sites = []
        for site in self._sites:
            values = metric.get_value(self._current[site]), metric.get_value(self._best[site])
            if None not in values:
                sites.append(site)
        return sites

    def _weighted_gain(self, metric: MetricSpec, site: NodeName) -> float:
        gain = metric.improvement(_value(metric, self._current[site]), _value(metric, self._best[site]))
        return self._current[site].samples * gain

    def _pooled_gain(self, metric: MetricSpec) -> float:
        return math.fsum(self._weighted_gain(metric, site) for site in self._sites_with(metric))


def _value(metric: MetricSpec, metrics: Metrics) -> float:
    """Return 0 for a missing value. A forged one is bounded, so that no sum overflows."""
    value = metric.get_value(metrics) or 0.0
    return min(max(value, -MAX_LOSS), MAX_LOSS)
