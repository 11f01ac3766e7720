"""Runs the rounds of one simulated study: gives out the work orders, aggregates the results, and commits them."""

import logging
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from appliance.aggregation.count_rounding import update_weight
from appliance.aggregation.counts import Counts
from appliance.aggregation.norm_limits import large_norms, limited_sites
from appliance.aggregation.serialization import Arrays
from appliance.aggregation.trees.queries import CountTotals
from appliance.common.absence_reasons import format_names
from appliance.common.errors import NoStepError, OperatorError
from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.federation.rounds.participation import is_unaccounted
from appliance.federation.rounds.stepless_rounds import MAX_ATTEMPTS
from appliance.federation.runtime.work_results import local_counts, shared_result
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.encoding import LocalResult
from appliance.federation.studies.site_outliers import find_outliers
from appliance.node.status.data_checks import fails_elsewhere, find_inverted_auroc, has_two_classes
from appliance.protocol.data_reports import ValueCounts
from appliance.protocol.model_metadata import STATISTICS_ROUND, TRAINING_ROUND, Metrics
from appliance.simulation.events import Events
from appliance.simulation.log import SimulatedLog
from appliance.simulation.sealed_round import SealedRound
from appliance.simulation.secure_sum import SimulatedSum, SiteBehavior
from appliance.simulation.site import SiteTrainer, Submission
from appliance.simulation.site_group import SiteGroup
from appliance.site.work_orders import WorkOrder
from appliance.system.temp_files import SpoolFile
from appliance.task_types.tabular_options import parse_options
from appliance.task_types.value_counts import count_total_values, share_findings, subtract_own

_Results = Iterable[tuple[NodeName, LocalResult]]

logger = logging.getLogger(__name__)


class SimulatedLeader:
    """The aggregator of every round of a simulated study.

    Attributes:
        site_counts: each site's statistics of the latest evaluated model, on all of its validation samples.
        local_metrics: the same for a private script, whose results have no statistics.
    """

    def __init__(
        self, log: SimulatedLog, group: SiteGroup, sites: Mapping[NodeName, SiteTrainer], behavior: SiteBehavior
    ) -> None:
        self.log = log
        self.events = Events()
        self.site_counts: dict[NodeName, Counts] = {}
        self.local_metrics: dict[NodeName, Metrics | None] = {}
        self._group = group
        self._sites = sites
        self._behavior = behavior
        self._residuals: dict[NodeName, Arrays] = {}
        self._last_aurocs: dict[NodeName, float | None] = {}
        self._value_counts: dict[NodeName, tuple[ValueCounts, int]] = {}  # with the weight of the site

    def run_round(self) -> Counts:
        """Run the next round. Return its base model's statistics on all validation samples. Raises OperatorError."""
        log = self.log
        plan = log.plan
        base = log.head
        orders = {name: log.work_order(name, plan.kind, plan.base) for name in self._sites}
        total = Counts.empty_for(plan.initial)
        evaluated: dict[NodeName, Counts] = {}

        # The statistics round precedes the training rounds, which count from 1.
        round_ = 0 if plan.kind == STATISTICS_ROUND else log.state.trained_rounds + 1
        eligible = log.eligible_sites

        def results() -> _Results:
            nonlocal total
            for name, submission in self._collect(orders, base, round_):
                order = orders[name]
                self._record_submission(name, order, submission)
                if plan.kind != STATISTICS_ROUND:
                    evaluated[name] = local_counts(order, submission.result)
                    total += evaluated[name]
                    self._record_withholding(name, order, submission, evaluated[name])
                samples, statistics = shared_result(order, submission.result)
                result = LocalResult(weights=submission.weights, samples=samples, statistics=statistics)
                if name in eligible:
                    yield name, self._behavior.result(name, plan, base, result)

        if plan.uses_secagg:
            rollback_reason = self._commit_secure_sum(results(), round_)
        else:
            rollback_reason = self._commit_sealed_round(results())
        self._record_round(round_, rollback_reason)
        for name, counts in evaluated.items():
            self._check_labels(name, counts, total)
        self.site_counts = evaluated
        return total

    def _collect(
        self, orders: Mapping[NodeName, WorkOrder], base: bytes, round_: int
    ) -> Iterator[tuple[NodeName, Submission]]:
        """Yield the sites' results. Sites without a step train again if the round needs them, or else are absent."""

        def execute_at(name: NodeName) -> Submission | NoStepError:
            try:
                return self._sites[name].execute(orders[name], base)
            except NoStepError as error:
                return error

        names = list(orders)
        for _ in range(MAX_ATTEMPTS):
            stepless: dict[NodeName, NoStepError] = {}
            for name, outcome in zip(names, self._group.map(execute_at, names), strict=True):
                if isinstance(outcome, NoStepError):
                    stepless[name] = outcome
                else:
                    yield name, outcome

            if not stepless or self.log.can_close_without(stepless):
                self._record_absences(stepless, round_)
                return
            names = list(stepless)

        sites = format_names([self._group.labels[name] for name in names])
        context = f"{self.log.plan.name} can't close without {sites}. In {MAX_ATTEMPTS} attempts"
        first = stepless[names[0]]
        raise first.with_cause(f"{context} at {self._group.labels[names[0]]}, {first.cause}")

    def _record_absences(self, stepless: Mapping[NodeName, NoStepError], round_: int) -> None:
        self.log.set_absent(stepless)
        for site, error in stepless.items():
            cause = escape_unprintable(str(error))
            if self.events.stepless_causes.get(site) != cause:  # the summary may be hours away
                text = f"{escape_unprintable(self._group.labels[site])} is absent from round {round_}: {cause}."
                logger.warning("%s", wrap(text, width=80))
            self.events.stepless.setdefault(site, []).append(round_)
            self.events.stepless_causes[site] = cause

    def _check_labels(self, site: NodeName, counts: Counts, total: Counts) -> None:
        """Apply a node's check of two classes."""
        if not has_two_classes(counts):
            return
        auroc = None if fails_elsewhere(counts, total) else find_inverted_auroc(counts)
        if auroc is not None and self._last_aurocs.get(site) is not None:
            self.events.inverted[site] = auroc
        else:
            self.events.inverted.pop(site, None)
        self._last_aurocs[site] = auroc

    def _commit_sealed_round(self, results: _Results) -> str:
        """Commit a round of the sealed exchange. Return the reason for a rollback, or "" if there is none."""
        log = self.log
        sealed = SealedRound(log.plan, log.head, self._residuals)
        for site, result in results:
            sealed.add(site, result)

        self.events.rejected |= sealed.rejections
        num_accepted = len(log.present_sites) - len(sealed.rejections)
        if num_accepted < log.updates_needed:
            name, reason = next(iter(sealed.rejections.items()))
            site = self._group.labels[name]
            raise OperatorError(
                f"{log.plan.name} can't reach its quorum of {log.updates_needed}, because the update of {site} is "
                f"rejected: {reason}",
                remedy="see aggregation.most_samples",
            )

        model, metrics = sealed.finish()
        rollback_reason = log.commit_result(model, metrics)
        if not rollback_reason:
            self._residuals = sealed.residuals
        return rollback_reason

    def _commit_secure_sum(self, results: _Results, round_: int) -> str:
        """Commit a round of secure aggregation. Return the reason for a rollback, or "" if there is none."""
        log = self.log
        plan = log.plan
        results_by_site = self._spool(results) if plan.kind == TRAINING_ROUND else dict(results)
        secure_sum = SimulatedSum(plan, log.head, results_by_site)
        log.commit_sum(secure_sum.reports)

        if secure_sum.reports:
            training_reports = plan.study.of_training_sites(secure_sum.reports)
            limited = limited_sites(training_reports, plan.study.aggregation)
            for site in limited:
                self.events.limited.setdefault(site, []).append(round_)
            for site in large_norms(training_reports, plan.study.aggregation).keys() - limited:
                self.events.large.setdefault(site, []).append(round_)

        try:
            decoded = secure_sum.decode(self._behavior)
        except InvalidSumError as error:
            log.commit_invalid_sum(str(error))
            return f"the sum is invalid: {error}"

        if decoded.count_totals is not None:
            self._compare_shares(decoded.count_totals)
        return log.commit_result(decoded.model, decoded.metrics)

    def _compare_shares(self, count_totals: CountTotals) -> None:
        options = parse_options(self.log.plan.study.task.options)
        totals = count_total_values(options, count_totals)
        for site, (own, weight) in self._value_counts.items():
            self.events.shares[site] = share_findings(options, own, subtract_own(totals, own, weight))

    def _spool(self, results: _Results) -> dict[NodeName, LocalResult]:
        """Move the updates to a temporary file. No update can be encoded until the ranges of all updates are known."""
        file = SpoolFile(self._group.directory)
        start = 0
        parts = []
        for site, result in results:
            file.write(bytes(result.weights[:]))
            end = start + len(result.weights)
            parts.append((site, slice(start, end), result.samples, result.statistics))
            start = end

        content = file.content()
        spooled = {}
        for site, byte_range, samples, statistics in parts:
            spooled[site] = LocalResult(weights=content[byte_range], samples=samples, statistics=statistics)
        return spooled

    def _record_submission(self, site: NodeName, order: WorkOrder, submission: Submission) -> None:
        self.local_metrics[site] = submission.local_metrics
        budget = order.study.privacy.epsilon
        epsilon = submission.result.epsilon
        self.events.epsilon = max(self.events.epsilon, epsilon)
        if budget is not None and is_unaccounted(epsilon, budget, has_trained=order.kind == TRAINING_ROUND):
            self.events.unaccounted[site] = epsilon
        if submission.row_notes:
            self.events.row_notes[site] = submission.row_notes
        elif submission.removed_samples:
            self.events.removed_samples[site] = submission.removed_samples
        if submission.value_counts and order.study.trains_at(site):
            self._value_counts[site] = submission.value_counts, update_weight(order.study, submission.result.samples)
        for text in submission.notices.values():
            is_known = any(text in texts for texts in self.events.notices.values())
            if not is_known:  # the summary may be hours away
                logger.warning("%s", wrap(escape_unprintable(f"{self._group.labels[site]}: {text}."), width=80))
        if submission.notices:
            self.events.notices[site] = list(submission.notices.values())
        self.events.metric_names += [name for name in submission.metric_names if name not in self.events.metric_names]
        if submission.may_overlap:
            self.events.may_overlap = True

    def _record_withholding(self, site: NodeName, order: WorkOrder, submission: Submission, local: Counts) -> None:
        shared = local_counts(order, replace(submission.result, kept=b""))
        if local.cases and not shared.cases:
            self.events.withholding.add(site)
        else:
            self.events.withholding.discard(site)

    def _record_round(self, round_: int, rollback_reason: str) -> None:
        state = self.log.state
        if rollback_reason:
            self.events.rollbacks.append(f"in round {round_}: {rollback_reason}")
        self.events.outliers |= find_outliers(state.progress.sites, state.study)

        last_round = state.study.rounds.last or 0
        has_stopped_early = state.state == "finished" and state.trained_rounds < last_round
        if state.state == "paused":
            self.events.pause = f"in round {round_}: {state.state_reason}"
        elif has_stopped_early and state.lineage.best:
            best_model, _ = state.lineage.best
            round_by_version = dict(state.study_rounds())
            self.events.best_round = round_by_version[best_model.version]
