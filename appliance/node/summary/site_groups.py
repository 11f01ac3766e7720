"""The results of some of a study's sites, from the reports that the sites share and from the pooled metrics.

Counts and means can be added, so they are exact. The AUROC of pooled rows would need the group's own score histograms,
which secure aggregation hides. A group has the site-adjusted AUROC instead.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.score_statistics import calibration_edges
from appliance.common.ids import NodeName
from appliance.common.small_counts import MIN_SHARED_SAMPLES
from appliance.node.summary.confusion import Confusion, find_confusion
from appliance.node.summary.estimates import build_estimate
from appliance.node.summary.intervals import auroc_interval
from appliance.node.summary.performance import (
    DELONG,
    HANLEY_MCNEIL,
    Outcome,
    are_bins_wide,
    auroc_error,
    calibration_point,
    calibration_points,
)
from appliance.protocol.metrics import with_reported_builtins
from appliance.protocol.model_metadata import MAX_LOSS, ClassResults, Metrics, ScoreStatistics
from appliance.sdk.views.summary import CalibrationPoint, Estimate

_MEAN_TOLERANCE = 1e-5
"""Sites round their sums to millionths."""

_MAX_FRACTION_IN_WIDE_BINS = 0.1
"""One small site must not remove the calibration plot of many large sites."""

_ReadSums = Callable[[Metrics], Sequence[float] | None]
"""Returns values that can be added across sites; None if the metrics lack them."""


@dataclass(frozen=True, slots=True)
class SiteGroup:
    """Two or more of the sites that have reported metrics for a model.

    Attributes:
        reports: the metrics of all sites, including those outside the group.
        pooled: the metrics of the sum of all sites.
    """

    sites: Collection[NodeName]
    reports: Mapping[NodeName, Metrics]
    pooled: Metrics

    @property
    def _members(self) -> list[Metrics]:
        return [self.reports[site] for site in self.sites]

    def metrics(self, outcome: Outcome) -> Metrics:
        """Return the metrics that are exact for the group's rows."""
        members = self._members
        rows = sum(metrics.samples for metrics in members)
        accuracy = _weighted_mean(members, lambda metrics: metrics.accuracy)
        loss = _weighted_mean(members, lambda metrics: metrics.loss)
        metrics = Metrics(accuracy=accuracy, loss=loss, samples=rows, own=self._custom_means(outcome))

        if outcome == "other":
            return with_reported_builtins(metrics)
        if outcome == "binary":
            return self._with_counts(metrics)
        return metrics

    def _custom_means(self, outcome: Outcome) -> dict[str, float]:
        """Return the custom metrics that are means over all rows, as the pooled value shows."""
        everyone = list(self.reports.values())
        means = {}
        for name, pooled_value in self.pooled.own.items():
            if not all(name in metrics.own for metrics in everyone):
                continue

            def read(metrics: Metrics, name: str = name) -> float:
                return metrics.own[name]

            if outcome == "regression" and name == "RMSE":
                means[name] = _root_mean_square(self._members, read)
            elif outcome == "regression" and name == "R2":
                continue  # it needs the variance of the group's targets
            elif math.isclose(_weighted_mean(everyone, read), pooled_value, rel_tol=_MEAN_TOLERANCE):
                means[name] = _weighted_mean(self._members, read)
        return means

    def _with_counts(self, metrics: Metrics) -> Metrics:
        """Add the confusion matrix and the expected events, unless they are unknown or concern a small class."""
        counts = self._add(find_confusion)
        if counts is None:
            return metrics
        confusion = Confusion._make(map(round, counts))
        if not confusion.is_possible or min(confusion.events, confusion.non_events) < MIN_SHARED_SAMPLES:
            return metrics

        by_class = ClassResults(
            samples=(confusion.non_events, confusion.events),
            predicted=(
                confusion.non_events + confusion.events - confusion.predicted_events,
                confusion.predicted_events,
            ),
            correct=(confusion.true_negatives, confusion.true_positives),
            auroc=(None, None),
        )
        metrics = replace(metrics, by_class=by_class, f1=confusion.f1)

        sums = self._add(_probability_sums)
        if sums is None:
            return metrics
        expected, squares, at_events = sums
        scores = ScoreStatistics(
            auroc_error=0.0, expected=expected, expected_squares=squares, expected_at_events=at_events
        )
        return replace(metrics, scores=scores)

    def _add(self, read: _ReadSums) -> list[float] | None:
        """Return the group's sums. If one of its sites withholds them, they are the total less the other sites'."""
        own = _total(self._members, read)
        if own is not None:
            return own

        other_sites = [metrics for site, metrics in self.reports.items() if site not in self.sites]
        others = _total(other_sites, read)
        total = read(self.pooled)
        if others is None or total is None:
            return None
        return [whole - part for whole, part in zip(total, others, strict=True)]

    def site_adjusted_auroc(self) -> Estimate | None:
        """Return the mean of the sites' AUROCs, weighted by their events (Janes and Pepe 2009), if any has one."""
        events = 0
        weighted_sum = 0.0
        weighted_variance = 0.0
        method = DELONG
        omitted = []
        for site in self.sites:
            metrics = self.reports[site]
            confusion = find_confusion(metrics)
            if metrics.auroc is None or confusion is None:
                omitted.append(site)
                continue
            error, site_method = auroc_error(metrics.auroc, metrics, confusion)
            events += confusion.events
            weighted_sum += confusion.events * metrics.auroc
            weighted_variance += (confusion.events * error) ** 2
            if site_method != DELONG:
                method = HANLEY_MCNEIL

        if not events:
            return None
        auroc = weighted_sum / events
        interval = auroc_interval(auroc, math.sqrt(weighted_variance) / events, method)
        estimate = build_estimate("auroc", auroc, interval)
        return replace(estimate, is_site_adjusted=True, omitted_sites=omitted)

    def has_wide_bins(self) -> bool:
        """Return whether too many of the rows in ``calibration`` are at sites whose own bins allow no plot."""
        rows = 0
        rows_in_wide_bins = 0
        for metrics in self._members:
            if metrics.scores is UNSET:
                continue
            rows += metrics.samples
            if are_bins_wide(calibration_points(metrics.scores), metrics.scores):
                rows_in_wide_bins += metrics.samples
        return rows_in_wide_bins > _MAX_FRACTION_IN_WIDE_BINS * rows

    def calibration(self) -> list[CalibrationPoint]:
        """Return the sites' calibration bins, merged with their neighbours into at most ten."""
        points = []
        for metrics in self._members:
            if metrics.scores is not UNSET:
                points.extend(calibration_points(metrics.scores))
        points.sort(key=lambda point: point.predicted)

        rows = np.array([point.rows for point in points], np.int64)
        events = np.array([point.events for point in points], np.int64)
        edges = calibration_edges(events, rows - events)
        return [_merge(points[start:stop]) for start, stop in pairwise(edges)]


def _merge(points: Sequence[CalibrationPoint]) -> CalibrationPoint:
    rows = sum(point.rows for point in points)
    events = sum(point.events for point in points)
    expected = math.fsum(point.rows * point.predicted for point in points)
    return calibration_point(rows, events, expected / rows)


def _probability_sums(metrics: Metrics) -> tuple[float, float, float] | None:
    if metrics.scores is UNSET:
        return None
    return metrics.scores.expected, metrics.scores.expected_squares, metrics.scores.expected_at_events


def _total(sites: Sequence[Metrics], read: _ReadSums) -> list[float] | None:
    """Return the sums over these sites; None if any site lacks its values."""
    by_site = []
    for metrics in sites:
        values = read(metrics)
        if values is None:
            return None
        by_site.append(values)
    return [math.fsum(column) for column in zip(*by_site, strict=True)]


def _weighted_mean(sites: Sequence[Metrics], read: Callable[[Metrics], float]) -> float:
    """Return the mean over the sites' rows. A site's value is clipped, as it is in the pooled metrics."""
    rows = sum(metrics.samples for metrics in sites)
    total = math.fsum(metrics.samples * _clip(read(metrics)) for metrics in sites)
    return total / rows


def _root_mean_square(sites: Sequence[Metrics], read: Callable[[Metrics], float]) -> float:
    rows = sum(metrics.samples for metrics in sites)
    total = math.fsum(metrics.samples * _clip(read(metrics)) ** 2 for metrics in sites)
    return math.sqrt(total / rows)


def _clip(value: float) -> float:
    return min(max(value, -MAX_LOSS), MAX_LOSS)
