"""The replicated per-site results of a study with ``privacy.site_metrics = "shared"``, and the sites' vote on a model.

A site's vote is derived from its reports: it compares a model with the best one on its own validation set. A verdict
needs more than half of the sites that can compare the two, and at least f + 1 if that many report metrics.
"""

from collections.abc import Collection
from dataclasses import dataclass

from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import NodeName, Version
from appliance.common.quorum import max_byzantine
from appliance.federation.studies.best_model import beats_baseline, is_much_worse
from appliance.protocol.metric_noise import MetricNoise
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.model_metadata import MAX_LOSS, Metrics, SiteReport
from appliance.protocol.study import Study

RETAINED_REPORTS = 200
"""The number of recent reports that a study retains, in whole rounds. It bounds the size of snapshots."""
MIN_RETAINED_ROUNDS = 3
MIN_VOTING_SITES = 2
"""If fewer sites report metrics, there is no vote, and the pooled metrics decide."""


@dataclass(frozen=True, slots=True)
class Vote:
    """The sites' verdict on a round's base model, compared with the best model.

    Attributes:
        voters: the number of sites that could compare the two models.
        worse: the number of sites that find the base model much worse.
    """

    is_better: bool
    is_much_worse: bool
    voters: int
    worse: int


class SiteHistory(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The reports of a study's sites. Immutable: each change returns a copy.

    Attributes:
        reports: the reports of recent rounds and of the best model, by the version that the round started from.
        reference: the metrics of the best model, at the sites that have evaluated it.
        untrained: each site's metrics of the untrained initial model.
        peaks: with noisy metrics, each site's best ``reference`` so far.
    """

    reports: dict[Version, dict[NodeName, SiteReport]] = {}
    reference: dict[NodeName, Metrics] = {}
    untrained: dict[NodeName, Metrics] = {}
    peaks: dict[NodeName, Metrics] = {}

    @property
    def recent(self) -> tuple[dict[NodeName, SiteReport], ...]:
        """The reports of the latest rounds, oldest first."""
        return tuple(self.reports[version] for version in sorted(self.reports)[-MIN_RETAINED_ROUNDS:])

    def with_reports(self, base: Version, reports: dict[NodeName, SiteReport], best: Version | None) -> "SiteHistory":
        """Add the reports of a round, and drop the oldest."""
        rounds = {**self.reports, base: reports}
        recent = sorted(rounds)[-max(MIN_RETAINED_ROUNDS, RETAINED_REPORTS // len(reports)) :]
        return replace(self, reports={version: rounds[version] for version in rounds if version in {*recent, best}})

    def with_untrained(self, reports: dict[NodeName, SiteReport]) -> "SiteHistory":
        """Record an evaluation of the untrained model."""
        return replace(self, untrained=_site_metrics(reports) | self.untrained)

    def with_best(self, reports: dict[NodeName, SiteReport], *, is_new: bool = True) -> "SiteHistory":
        """Record an evaluation of a new best model, or another one of the same, as after a rollback."""
        return replace(self, reference=({} if is_new else self.reference) | _site_metrics(reports))

    def with_peaks(self, monitored: MetricSpec) -> "SiteHistory":
        """Record the references that are their site's best so far, so that a slow decline can't hide in the margins."""
        peaks = dict(self.peaks)
        for site, current in self.reference.items():
            peak = peaks.get(site, current)
            if _gain(_informative_metric(monitored, current, peak), current, peak) >= 0:
                peaks[site] = current
        return replace(self, peaks=peaks)

    def after_operator_rollback(self) -> "SiteHistory":
        """Forget the best model's metrics. The restored model is evaluated next, and provides new ones."""
        return replace(self, reference={}, peaks={})

    def vote(
        self,
        reports: dict[NodeName, SiteReport],
        study: Study,
        members: int,
        *,
        is_constant: bool = False,
        noise: MetricNoise | None = None,
    ) -> Vote | None:
        """Return the vote on the model that the reports evaluate; None if too few sites have reported metrics.

        ``is_constant``: whether the monitored metric was the same for all trained models so far. The loss then decides
        even if every site is tied, as it does without a vote.

        With ``noise``, a site prefers the newer model unless that is worse beyond the margins.
        """
        metrics = _site_metrics(reports)
        if len(metrics) < MIN_VOTING_SITES:
            return None
        max_faulty = max_byzantine(members)
        references = self._references(metrics, study.rounds.monitored_metric, max_faulty)
        better = improved = worse = 0
        for site, best in references.items():
            current = metrics[site]
            metric = _informative_metric(study.rounds.monitored_metric, current, best)
            gain, margin = _gain(metric, current, best), 0.0
            if noise is not None:
                interval, peak = noise.interval(metric, current), noise.interval(metric, self.peaks.get(site, best))
                gain = -1.0 if interval.is_worse_than(peak, metric) else 1.0
                margin = interval.margin + noise.interval(metric, best).margin
            defects, best_defects = (_defects(each, study.rounds.watch) for each in (current, best))
            if defects > best_defects:
                gain = -1.0
            elif defects < best_defects and site in self.reference:  # another site's reference may be forged
                gain = 1.0
            improved += gain > 0
            # Ties are common on a small validation set.
            better += gain > 0 or (gain == 0 and current.loss < best.loss)
            if site in self.reference:
                worse += is_much_worse(
                    metric,
                    current,
                    best,
                    self.untrained.get(site),
                    study.aggregation.most_drop,
                    margin=margin,
                    min_gain=study.kind.min_rollback_gain,
                )
        # With at most f reports, a majority is still safer than pooled metrics, which one site could forge.
        needed = max(len(references) // 2, max_faulty if len(metrics) > max_faulty else 0) + 1
        return Vote(better >= needed and (improved > 0 or is_constant), worse >= needed, len(references), worse)

    def voting_metrics(self, monitored: MetricSpec, best: Version) -> set[MetricSpec]:
        """Return the metrics by which the sites have compared the best model with its successors, for display."""
        return {
            _informative_metric(monitored, current, self.reference[site])
            for version, reports in self.reports.items()
            for site, current in _site_metrics(reports).items()
            if version >= best and site in self.reference
        }

    def _references(
        self, sites: Collection[NodeName], monitored: MetricSpec, max_faulty: int
    ) -> dict[NodeName, Metrics]:
        """Return the sites that vote, each with the metrics that it must beat.

        If too few of them have evaluated the best model, no model could ever replace it. The others then compare with
        its result at a median site, or at a better one if f sites could have understated that.
        """
        own = {site: self.reference[site] for site in sites if site in self.reference}
        if len(own) > max_faulty or not self.reference:
            return own
        metric = _informative_metric(monitored, *self.reference.values())
        ranked = sorted(
            self.reference.values(), key=lambda each: metric.improvement(0.0, metric.get_value(each) or 0.0)
        )
        typical = ranked[max(0, min((len(ranked) - 1) // 2, len(ranked) - max_faulty - 1))]
        return dict.fromkeys(sites, typical) | own


def _site_metrics(reports: dict[NodeName, SiteReport]) -> dict[NodeName, Metrics]:
    return {site: report.metrics for site, report in reports.items() if report.metrics is not None}


def _gain(metric: MetricSpec, current: Metrics, previous: Metrics) -> float:
    return metric.improvement(metric.get_value(current) or 0.0, metric.get_value(previous) or 0.0)


def _defects(metrics: Metrics, watch: str) -> tuple[bool, bool]:
    """Return whether the loss was NaN, and whether a custom metric of this name was. Such a model loses to others."""
    return metrics.loss >= MAX_LOSS, watch not in metrics.own


def _informative_metric(monitored: MetricSpec, *models: Metrics) -> MetricSpec:
    """Return the monitored metric if it can tell these models apart at one site; otherwise the loss."""
    if any(monitored.get_value(metrics) is None for metrics in models):
        return LOSS
    is_baseline = all(metrics.usual is not None and not beats_baseline(metrics) for metrics in models)
    return LOSS if monitored == ACCURACY and is_baseline else monitored
