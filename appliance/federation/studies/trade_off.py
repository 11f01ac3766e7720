"""Recognizes a model that gives up a little at most sites, and gains much at a site whose data differs.

FedAvg makes such models when it fine-tunes. A majority would never prefer one, so the study would end with a model that
ignores the differing site. The gain rests on that site's word, but the price is checked at each of the others.

A site with swapped labels lowers the pooled loss too, by making the model unsure. It can't raise a pooled proportion,
such as the accuracy, because the other sites lose what it gains.
"""

import math
from collections.abc import Iterable, Mapping

from appliance.common.ids import NodeName
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec, margin_of_error
from appliance.protocol.model_metadata import MAX_LOSS, Metrics

MIN_LOSS_REDUCTION = 0.05
"""The fraction by which the pooled loss must fall."""
MIN_GAIN = 0.05
"""The least that some site must gain in the proportion."""
MAX_DROP = 0.1
"""The most that a site gives up in the proportion, beyond the sampling error."""
MAX_LOSS_INCREASE = 0.1
"""The fraction by which a site's loss may rise, if there is no proportion."""
_AUROC = MetricSpec(name="auroc", better="higher")


class TradeOff:
    """The results of a model and of the best model, at the sites that have evaluated both."""

    def __init__(
        self, current: Mapping[NodeName, Metrics], best: Mapping[NodeName, Metrics], monitored: MetricSpec
    ) -> None:
        self.sites = sorted(current.keys() & best.keys())
        self._current = current
        self._best = best
        self._monitored = monitored

        self._proportion: MetricSpec | None = None
        for metric in (monitored, _AUROC, ACCURACY):
            if metric.is_proportion and self._sites_with(metric) == self.sites:
                self._proportion = metric
                break

    @property
    def has_large_gain(self) -> bool:
        """Whether the model is clearly better over all sites, and separates the classes much better at one."""
        best_loss = math.fsum(self._current[site].samples * _value(LOSS, self._best[site]) for site in self.sites)
        if self._pooled_gain(LOSS) <= MIN_LOSS_REDUCTION * abs(best_loss):
            return False
        if self._pooled_gain(self._monitored) < 0:
            return False
        if self._proportion is None:
            return True

        largest_gain = max(self._gain(self._proportion, site) for site in self.sites)
        return largest_gain >= MIN_GAIN and self._pooled_gain(self._proportion) > 0

    def is_tolerable(self, site: NodeName, earlier: Iterable[Metrics]) -> bool:
        """Return whether a site's result is near each of its ``earlier`` ones, so that small losses can't add up."""
        current = self._current[site]
        return all(self._is_near(current, previous) for previous in (self._best[site], *earlier))

    def _is_near(self, current: Metrics, previous: Metrics) -> bool:
        if self._monitored.name in previous.own and self._monitored.name not in current.own:
            return False  # its value was NaN
        if self._proportion is None:
            return current.loss - previous.loss <= MAX_LOSS_INCREASE * abs(previous.loss)

        previous_value = _value(self._proportion, previous)
        drop = previous_value - _value(self._proportion, current)
        return drop <= MAX_DROP + margin_of_error(previous_value, previous.samples)

    def _sites_with(self, metric: MetricSpec) -> list[NodeName]:
        """Return the sites that have a metric of both models. An accuracy of 0 looks like none."""
        sites = []
        for site in self.sites:
            values = metric.get_value(self._current[site]), metric.get_value(self._best[site])
            if None not in values or (metric == ACCURACY and self._has_accuracy):
                sites.append(site)
        return sites

    @property
    def _has_accuracy(self) -> bool:
        return any(self._best[site].has_accuracy for site in self.sites)

    def _gain(self, metric: MetricSpec, site: NodeName) -> float:
        return metric.improvement(_value(metric, self._current[site]), _value(metric, self._best[site]))

    def _pooled_gain(self, metric: MetricSpec) -> float:
        """Return the sum of the sites' gains, each weighted by its validation samples."""
        return math.fsum(self._current[site].samples * self._gain(metric, site) for site in self._sites_with(metric))


def _value(metric: MetricSpec, metrics: Metrics) -> float:
    """Return 0 for a missing value. A forged one is bounded, so that no sum overflows."""
    value = metric.get_value(metrics) or 0.0
    return min(max(value, -MAX_LOSS), MAX_LOSS)
