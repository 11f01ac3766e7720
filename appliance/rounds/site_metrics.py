"""The replicated per-site results of a study with ``privacy.site_metrics = "shared"``, and the sites' vote on a model.

A site's vote is derived from its reports: it compares a model with the best one on its own validation set. A verdict
needs more than half of the sites that can compare the two, and at least f + 1 if that many report metrics.
"""

from dataclasses import dataclass

from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import NodeName, Version
from appliance.common.metrics import ACCURACY, LOSS, MetricSpec
from appliance.common.model_metadata import Metrics, SiteReport
from appliance.common.study import Study
from appliance.rounds.best_model import MAX_VALIDATION_SET_DIFFERENCE, beats_baseline, is_much_worse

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
        reference: each site's metrics of the best model. A site that did not evaluate it keeps those of the previous
            best model, or of the first one that it evaluated, so that a leader can't silence it by leaving it out.
        untrained: each site's metrics of the untrained initial model.
    """

    reports: dict[Version, dict[NodeName, SiteReport]] = {}
    reference: dict[NodeName, Metrics] = {}
    untrained: dict[NodeName, Metrics] = {}

    def with_reports(self, base: Version, reports: dict[NodeName, SiteReport], best: Version | None) -> "SiteHistory":
        """Add the reports of a round, and drop the oldest."""
        rounds = {**self.reports, base: reports}
        recent = sorted(rounds)[-max(MIN_RETAINED_ROUNDS, RETAINED_REPORTS // len(reports)) :]
        return replace(self, reports={version: rounds[version] for version in rounds if version in {*recent, best}})

    def with_evaluation(self, reports: dict[NodeName, SiteReport], *, is_trained: bool, is_best: bool) -> "SiteHistory":
        """Update the metrics that later models are compared with, after a model's evaluation is committed."""
        metrics = _site_metrics(reports)
        if not is_trained:
            return replace(self, untrained=metrics | self.untrained)
        changed = {site: each for site, each in metrics.items() if is_best or not self._can_compare(site, each)}
        return replace(self, reference=self.reference | changed)

    def after_operator_rollback(self) -> "SiteHistory":
        """Forget the best model's metrics. The restored model is evaluated next, and provides new ones."""
        return replace(self, reference={})

    def vote(self, reports: dict[NodeName, SiteReport], study: Study, members: int) -> Vote | None:
        """Return the vote on the model that the reports evaluate; None if too few sites have reported metrics."""
        metrics = _site_metrics(reports)
        if len(metrics) < MIN_VOTING_SITES:
            return None
        voters = {site: each for site, each in metrics.items() if self._can_compare(site, each)}
        better = improved = worse = 0
        for site, current in voters.items():
            best = self.reference[site]
            metric = _informative_metric(study.rounds.monitored_metric, current, best)
            gain = metric.improvement(metric.get_value(current) or 0.0, metric.get_value(best) or 0.0)
            improved += gain > 0
            # Ties are common on a small validation set.
            better += gain > 0 or (gain == 0 and current.loss < best.loss)
            worse += is_much_worse(metric, current, best, self.untrained.get(site), study.aggregation.most_drop)
        max_faulty = (members - 1) // 3
        # With at most f reports, a majority is still safer than pooled metrics, which one site could forge.
        needed = max(len(voters) // 2, max_faulty if len(metrics) > max_faulty else 0) + 1
        return Vote(better >= needed and improved > 0, worse >= needed, len(voters), worse)

    def _can_compare(self, site: NodeName, metrics: Metrics) -> bool:
        if site not in self.reference:
            return False
        fewer, more = sorted((metrics.samples, self.reference[site].samples))
        return more - fewer <= MAX_VALIDATION_SET_DIFFERENCE * more


def _site_metrics(reports: dict[NodeName, SiteReport]) -> dict[NodeName, Metrics]:
    return {site: report.metrics for site, report in reports.items() if report.metrics is not None}


def _informative_metric(monitored: MetricSpec, *models: Metrics) -> MetricSpec:
    """Return the monitored metric if it can tell these models apart at one site; otherwise the loss."""
    if any(monitored.get_value(metrics) is None for metrics in models):
        return LOSS
    is_baseline = all(metrics.usual is not None and not beats_baseline(metrics) for metrics in models)
    return LOSS if monitored == ACCURACY and is_baseline else monitored
