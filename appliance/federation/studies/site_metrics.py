"""The replicated per-site results of a study with ``privacy.site_metrics = "shared"``, and the sites' vote on a model.

A site's vote is derived from its reports: it compares a model with the best one on its own validation set. A verdict
needs more than half of the sites that can compare the two, and at least f + 1 if that many report metrics.

A majority alone would shut out a site whose data differs. So a model that one site finds better is not rolled back, and
a majority need only tolerate a model with a large gain (``trade_off``). Neither holds in a study with a norm limit.
"""

from collections.abc import Collection
from dataclasses import dataclass

from msgspec import Struct
from msgspec.structs import replace

from appliance.aggregation.norm_limits import large_norms, limited_sites
from appliance.common.ids import NodeName, Version
from appliance.common.quorum import max_byzantine
from appliance.federation.studies.best_model import beats_baseline, is_much_worse
from appliance.federation.studies.trade_off import TradeOff
from appliance.protocol.metric_noise import MetricNoise
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.model_metadata import MAX_LOSS, CountedRounds, Metrics, SiteReport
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
        limited: the rounds that ``reports`` no longer has in which a site's update was scaled down. From protocol 8.
        large: all rounds in which a site's update was far larger than the others, and counted in full. From protocol 8.
    """

    reports: dict[Version, dict[NodeName, SiteReport]] = {}
    reference: dict[NodeName, Metrics] = {}
    untrained: dict[NodeName, Metrics] = {}
    peaks: dict[NodeName, Metrics] = {}
    limited: dict[NodeName, CountedRounds] = {}
    large: dict[NodeName, CountedRounds] = {}

    @property
    def recent(self) -> tuple[dict[NodeName, SiteReport], ...]:
        """The reports of the latest rounds, oldest first."""
        versions = sorted(self.reports)[-MIN_RETAINED_ROUNDS:]
        return tuple(self.reports[version] for version in versions)

    def with_reports(self, base: Version, reports: dict[NodeName, SiteReport], best: Version | None) -> "SiteHistory":
        """Add the reports of the round that started from ``base``. Drop the oldest reports, except for ``best``."""
        rounds = {**self.reports, base: reports}
        round_count = max(MIN_RETAINED_ROUNDS, RETAINED_REPORTS // len(reports))
        recent = sorted(rounds)[-round_count:]
        retained_versions = {*recent, best}
        retained = {version: rounds[version] for version in rounds if version in retained_versions}
        return replace(self, reports=retained)

    def with_limits_of(self, earlier: "SiteHistory", study: Study) -> "SiteHistory":
        """Record where the norm limit has acted in the rounds whose reports were dropped since ``earlier``."""
        dropped = earlier.reports.keys() - self.reports.keys()
        return replace(self, limited=earlier._count_limited(dropped, study))

    def with_large_updates(self, base: Version, study: Study) -> "SiteHistory":
        """Record the very large updates of the round that started from ``base``."""
        reports = study.of_training_sites(self.reports[base])
        limited = limited_sites(reports, study.aggregation)
        large = dict(self.large)
        for site in sorted(large_norms(reports, study.aggregation).keys() - limited):
            large[site] = _with_round(large.get(site), version=base + 1)
        return replace(self, large=large)

    def limited_rounds(self, study: Study) -> dict[NodeName, CountedRounds]:
        """Return all rounds in which the norm limit is known to have acted, by site."""
        return self._count_limited(self.reports, study)

    def _count_limited(self, bases: Collection[Version], study: Study) -> dict[NodeName, CountedRounds]:
        """Return ``limited`` with the rounds that started from these versions."""
        limited = dict(self.limited)
        for base in sorted(bases):
            reports = study.of_training_sites(self.reports[base])
            for site in limited_sites(reports, study.aggregation):
                limited[site] = _with_round(limited.get(site), version=base + 1)
        return limited

    def with_untrained(self, reports: dict[NodeName, SiteReport]) -> "SiteHistory":
        """Record an evaluation of the untrained model. A site's earlier evaluation takes precedence."""
        return replace(self, untrained=_site_metrics(reports) | self.untrained)

    def with_best(self, reports: dict[NodeName, SiteReport], *, is_new: bool = True) -> "SiteHistory":
        """Record an evaluation of the best model. ``is_new`` is False if it is evaluated again, as after a rollback."""
        metrics = _site_metrics(reports)
        if is_new:
            return replace(self, reference=metrics)
        return replace(self, reference=self.reference | metrics)

    def with_peaks(self, monitored: MetricSpec) -> "SiteHistory":
        """Record the references that are their site's best so far, so that a slow decline can't hide in the margins."""
        peaks = dict(self.peaks)
        for site, current in self.reference.items():
            peak = peaks.get(site, current)
            metric = _informative_metric(monitored, current, peak)
            if _gain(metric, current, peak) >= 0:
                peaks[site] = current
        return replace(self, peaks=peaks)

    def after_operator_rollback(self) -> "SiteHistory":
        """Forget the best model's metrics. The restored model is evaluated next, and provides new metrics."""
        return replace(self, reference={}, peaks={})

    def after_validation_change(self, site: NodeName) -> "SiteHistory":
        """Forget a site's metrics of earlier models. It votes again once it has evaluated the best model."""

        def without_site(by_site: dict[NodeName, Metrics]) -> dict[NodeName, Metrics]:
            return {name: metrics for name, metrics in by_site.items() if name != site}

        return replace(
            self,
            reference=without_site(self.reference),
            untrained=without_site(self.untrained),
            peaks=without_site(self.peaks),
        )

    def has_enough_references(self, reports: dict[NodeName, SiteReport], members: int) -> bool:
        """Return whether enough sites for a vote have evaluated the best model on their present validation sets."""
        voters = _site_metrics(reports).keys() & self.reference.keys()
        return len(voters) >= max(MIN_VOTING_SITES, max_byzantine(members) + 1)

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

        With ``noise``, a site prefers the newer model unless the newer model is worse beyond the margins.
        """
        metrics = _site_metrics(reports)
        if len(metrics) < MIN_VOTING_SITES:
            return None

        max_faulty = max_byzantine(members)
        references = self._references(metrics, study.rounds.monitored_metric, max_faulty)

        has_improved = False
        better_votes = 0
        worse_votes = 0
        for site, best in references.items():
            current = metrics[site]
            gain, is_site_much_worse = self._compare_at_site(site, current, best, study, noise)
            if gain > 0:
                has_improved = True
                better_votes += 1
            elif gain == 0 and current.loss < best.loss:  # ties are common on a small validation set
                better_votes += 1
            if is_site_much_worse:
                worse_votes += 1

        # With at most f reports, a majority is still safer than pooled metrics, which one site could forge.
        votes_needed = len(references) // 2 + 1
        if len(metrics) > max_faulty:
            votes_needed = max(votes_needed, max_faulty + 1)

        may_be_better = has_improved or is_constant
        is_better = may_be_better and better_votes >= votes_needed
        calls_for_rollback = worse_votes >= votes_needed
        if not study.has_norm_limit and self._serves_a_site(metrics, study.rounds.monitored_metric):
            earlier = map(_site_metrics, self.reports.values())
            trade_off = TradeOff(metrics, self.reference, earlier, study.rounds.monitored_metric)
            is_better = is_better or trade_off.count_votes() >= votes_needed
            calls_for_rollback = False
        return Vote(is_better=is_better, is_much_worse=calls_for_rollback, voters=len(references), worse=worse_votes)

    def _serves_a_site(self, metrics: dict[NodeName, Metrics], monitored: MetricSpec) -> bool:
        """Return whether some site has a lower loss than with the best model, and no worse a monitored metric."""
        for site in metrics.keys() & self.reference.keys():
            current = metrics[site]
            best = self.reference[site]
            metric = _informative_metric(monitored, current, best)
            if current.loss < best.loss and _gain(metric, current, best) >= 0:
                return True
        return False

    def _compare_at_site(
        self, site: NodeName, current: Metrics, best: Metrics, study: Study, noise: MetricNoise | None
    ) -> tuple[float, bool]:
        """Return a site's gain from the best model to the current model, and whether the current model is much worse.

        Only the sign of the gain has a meaning: it is positive if the site prefers the current model, and 0 for a tie.
        """
        metric = _informative_metric(study.rounds.monitored_metric, current, best)
        if noise is None:
            gain = _gain(metric, current, best)
            margin = 0.0
        else:
            interval = noise.interval(metric, current)
            peak = noise.interval(metric, self.peaks.get(site, best))
            gain = -1.0 if interval.is_worse_than(peak, metric) else 1.0
            margin = interval.margin + noise.interval(metric, best).margin

        has_own_reference = site in self.reference
        severity = _defect_severity(current, study.rounds.watch)
        best_severity = _defect_severity(best, study.rounds.watch)
        if severity > best_severity:
            gain = -1.0
        elif severity < best_severity and has_own_reference:  # another site's reference may be forged
            gain = 1.0

        if not has_own_reference:
            return gain, False
        justifies_rollback = is_much_worse(
            metric,
            head=current,
            best=best,
            initial=self.untrained.get(site),
            max_drop=study.aggregation.most_drop,
            margin=margin,
            min_gain=study.min_rollback_gain,
        )
        return gain, justifies_rollback

    def voting_metrics(self, monitored: MetricSpec, best: Version) -> set[MetricSpec]:
        """Return the metrics by which the sites have compared the best model with its successors, for display."""
        metrics = set()
        for version, reports in self.reports.items():
            for site, current in _site_metrics(reports).items():
                if version >= best and site in self.reference:
                    metrics.add(_informative_metric(monitored, current, self.reference[site]))
        return metrics

    def _references(
        self, sites: Collection[NodeName], monitored: MetricSpec, max_faulty: int
    ) -> dict[NodeName, Metrics]:
        """Return the sites that vote, each with the metrics that a new model must beat there.

        If too few sites have evaluated the best model, no model could ever replace it. The other sites then compare
        with the best model's result at the median site, or at a better site if f sites could have understated it.
        """
        own_references = {site: self.reference[site] for site in sites if site in self.reference}
        if len(own_references) > max_faulty or not self.reference:
            return own_references

        metric = _informative_metric(monitored, *self.reference.values())

        def score(metrics: Metrics) -> float:
            """Return the metric's value, with the sign that makes higher better."""
            value = metric.get_value(metrics) or 0.0
            return metric.improvement(current=value, previous=0.0)

        best_first = sorted(self.reference.values(), key=score, reverse=True)
        median_index = (len(best_first) - 1) // 2
        last_trusted_index = max(0, len(best_first) - max_faulty - 1)
        typical = best_first[min(median_index, last_trusted_index)]
        return dict.fromkeys(sites, typical) | own_references


def _with_round(known: CountedRounds | None, version: Version) -> CountedRounds:
    if known is None:
        return CountedRounds(count=1, first=version, last=version)
    return CountedRounds(count=known.count + 1, first=min(known.first, version), last=max(known.last, version))


def _site_metrics(reports: dict[NodeName, SiteReport]) -> dict[NodeName, Metrics]:
    return {site: report.metrics for site, report in reports.items() if report.metrics is not None}


def _gain(metric: MetricSpec, current: Metrics, previous: Metrics) -> float:
    """Return the improvement from ``previous`` to ``current``. An undefined value counts as 0."""
    current_value = metric.get_value(current) or 0.0
    previous_value = metric.get_value(previous) or 0.0
    return metric.improvement(current_value, previous_value)


def _defect_severity(metrics: Metrics, watch: str) -> int:
    """Rate a model's NaN results. Of two models, the model with the higher severity loses.

    A loss that was NaN outweighs a missing custom metric named ``watch``, which is what a NaN value leaves behind.
    """
    severity = 0
    if metrics.loss >= MAX_LOSS:
        severity += 2
    if watch not in metrics.own:
        severity += 1
    return severity


def _informative_metric(monitored: MetricSpec, *models: Metrics) -> MetricSpec:
    """Return the monitored metric if it can tell these models apart at one site; otherwise the loss."""
    if any(monitored.get_value(metrics) is None for metrics in models):
        return LOSS

    # ``usual`` is the accuracy of always predicting the majority class.
    is_baseline = all(metrics.usual is not None and not beats_baseline(metrics) for metrics in models)
    if monitored == ACCURACY and is_baseline:
        return LOSS
    return monitored
