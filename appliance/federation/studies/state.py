"""The replicated state of one study, and the rules for its next round, its rollbacks and its end.

The texts here enter the replicated state or the log, so they must stay byte for byte.
"""

import copy
from collections.abc import Collection, Iterable, Iterator
from dataclasses import InitVar, dataclass, field
from typing import Literal

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from appliance.common.ids import Digest, NodeName, Round, StudyName, Version, start_id
from appliance.federation.studies.best_model import MAX_FAILED_ROUNDS, EvaluatedModel
from appliance.federation.studies.data_history import MAX_FREQUENT_RESTARTS, DataHistory
from appliance.federation.studies.lineage import RETAINED_ENTRIES, Lineage, SavedLineage
from appliance.federation.studies.revisions import NO_AMENDMENTS, Amendment, Amendments, Revision
from appliance.federation.studies.rollback_reasons import TIMEOUT_REASONS
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.site_metrics import MIN_RETAINED_ROUNDS, SiteHistory, Vote
from appliance.protocol.approval_terms import ApprovalTerms
from appliance.protocol.data_reports import DataState
from appliance.protocol.guarantee import Guarantee
from appliance.protocol.metric_noise import Margins, MetricNoise, metric_noise, with_margins
from appliance.protocol.model_metadata import (
    ANALYSIS_ROUND,
    FINAL_EVALUATION,
    STATISTICS_ROUND,
    TRAINING_ROUND,
    GlobalModel,
    MaskedSum,
    Metrics,
    RoundKind,
    WallTime,
)
from appliance.protocol.settings import Models
from appliance.protocol.stored_texts import PAUSED_FOR_STUDY, is_preemption
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.study_validation import find_compression_error
from appliance.protocol.summing_study import SummingStudy
from appliance.protocol.transcript import Question, Transcript

State = Literal["open", "paused", "finished"]
"""An ``open`` study is training or queued."""

PAUSED_AFTER_FAILURES = (
    f"{MAX_FAILED_ROUNDS} rounds failed without a better model, because of invalid sums or automatic rollbacks"
)


class AnalysisProgress(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The state of an analysis.

    Attributes:
        sites: the sites of the first committed masked sum, which every later sum must have too; empty until then.
        sums: the number of totals in the transcript.
        has_result: whether the newest version has the result. The result of a failed analysis may lack tables.
    """

    sites: tuple[NodeName, ...] = ()
    sums: int = 0
    has_result: bool = False
    has_failed: bool = False


class Ancestor(Struct, frozen=True, forbid_unknown_fields=True):
    """A study from which a model descends.

    Attributes:
        digest, started_at: the study's ``first_digest``, and the time of its start.
        trained_sites: the sites whose updates may be in the study's models, sorted.
        selecting_sites: the sites whose validation rows may have selected the study's best model, sorted.
    """

    digest: Digest
    started_at: WallTime
    trained_sites: tuple[NodeName, ...]
    selecting_sites: tuple[NodeName, ...]


class Ancestry(Struct, frozen=True, forbid_unknown_fields=True):
    """The studies from which a model descends, newest first. It is incomplete if the oldest has an unknown origin."""

    studies: tuple[Ancestor, ...] = ()
    is_complete: bool = True


class Origin(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Where a study's initial model came from; see ``appliance.federation.studies.provenance``.

    Attributes:
        guarantee: the privacy guarantee of the initial model, over all earlier studies.
        study, study_digest, version: the study that had the model, its ``first_digest``, and the model's version
            there; None if there is none.
        ancestry: the model's ancestry when the study started. It is recorded only if the study starts under protocol 4,
            and has ``initial``; read it with ``find_ancestry``.
    """

    guarantee: Guarantee
    study: StudyName | None = None
    study_digest: Digest | None = None
    version: Version | None = None
    ancestry: Ancestry | UnsetType = UNSET


class Progress(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The part of a study's state that protocols 2 to 4 add.

    Attributes:
        untrained: the number of versions that do not count towards ``rounds.last``: rollbacks, and repeats of the
            statistics round.
        failures: the number of invalid sums and automatic rollbacks since the best model.
        sites: the sites' reports, if the study shares site metrics.
        predates_upgrade: whether the study committed a model under protocol 1. Only stored snapshots need it.
        is_resumed: whether an operator resumed this trial study, and it has not committed a model since.
        origin: where the initial model came from. It is recorded only if the study starts under protocol 3, and has
            ``initial`` or a privacy budget.
        members: the voters and demoted members when the study started; empty if the study names its sites, or started
            before protocol 3.
        joined: for each member that was admitted later, the round in which it first approved the study.
        data: what the sites have reported about their data.
        terms: the terms of the sites' decisions, for the sites that have any.
        amendments: the pending amendment and the revisions. From protocol 8.
    """

    untrained: int = 0
    failures: int = 0
    sites: SiteHistory = SiteHistory()
    predates_upgrade: bool = False
    is_resumed: bool = False
    analysis: AnalysisProgress = AnalysisProgress()
    origin: Origin | None = None
    members: tuple[NodeName, ...] = ()
    joined: dict[NodeName, Round] = {}
    data: DataHistory = DataHistory()
    terms: dict[NodeName, ApprovalTerms] = {}
    amendments: Amendments = NO_AMENDMENTS


@dataclass(slots=True)
class StudyState:
    """The replicated state of one study.

    Attributes:
        started_by, started_at: the site that started the study, and the leader's wall time at that moment.
        study: its current settings; a ``SummingStudy`` until the sums of its script have given an initial model.
        approvals: the sites that have approved the study (True) or refused it (False).
        state_reason: the reason why the study is paused or finished.
        cohorts: with secure aggregation, the sites whose updates were summed, keyed by the digest of the round's base
            model; see ``RoundPlan.required_cohort``.
        lineage: the study's committed global models, restored from ``models`` and ``saved``.
        retention_limit: the largest value of ``models.keep``, ``models.hourly`` and ``models.daily`` that the lineage
            supports; see ``appliance.federation.studies.state_size``.
        digest: the digest of the study's current settings.
    """

    study: Study
    initial: InitialModel
    started_by: NodeName
    started_at: WallTime
    state: State = "open"
    state_reason: str = ""
    approvals: dict[NodeName, bool] = field(default_factory=dict)
    cohorts: dict[Digest, tuple[NodeName, ...]] = field(default_factory=dict)
    models: InitVar[Iterable[GlobalModel]] = ()
    progress: Progress = field(default_factory=Progress)
    saved: InitVar[SavedLineage | None] = None
    retention_limit: int = field(default_factory=lambda: RETAINED_ENTRIES)
    lineage: Lineage = field(init=False)
    digest: Digest = field(init=False)

    def __post_init__(self, models: Iterable[GlobalModel], saved: SavedLineage | None) -> None:
        if self.study.task.sums and self.initial.sums is UNSET:
            self.study = SummingStudy.derive(self.study.as_approved, self.progress.members)

        untrained_rounds = self.study.kind.untrained_rounds
        if self.has_statistics_round:
            untrained_rounds += 1
        # A newly initialized network is itself an untrained version.
        untrained_versions = 0 if self.study.initial else 1 + untrained_rounds

        metric = self.study.rounds.monitored_metric
        self.lineage = Lineage(models, metric, untrained_versions=untrained_versions, saved=saved, noise=self.noise)
        self.digest = self.study.digest

    def copy(self) -> "StudyState":
        """Return a copy that shares the lineage."""
        other = copy.copy(self)
        other.approvals = dict(self.approvals)
        other.cohorts = dict(self.cohorts)
        return other

    @property
    def start(self) -> str:
        """The ID of this start of the study. No amendment changes it."""
        return start_id(self.study.first_digest, self.started_at)

    @property
    def reviewed_model(self) -> Digest:
        """The digest that stands for the initial model in a review. The end of a script's sums does not change it."""
        if self.initial.base:
            return self.initial.base
        if self.study.task.sums and self.study.initial is None:
            return Transcript(study=self.study.first_digest).digest
        return self.initial.digest

    @property
    def awaits_initial_model(self) -> bool:
        """Whether the sums of the study's script have ended, and its training has yet to begin."""
        return self.study.is_summing and self.progress.analysis.has_result and self.state != "finished"

    @property
    def amendment(self) -> Amendment | None:
        """The amendment that has been proposed, and has not taken effect."""
        return self.progress.amendments.pending

    @property
    def revisions(self) -> tuple[Revision, ...]:
        """The settings that the study has had, oldest first, including the current ones."""
        if revisions := self.progress.amendments.revisions:
            return revisions
        study = self.study.as_approved
        return (Revision(study=study, initial=self.initial, by=self.started_by, at=self.started_at),)

    @property
    def revisions_and_amendment(self) -> tuple[Revision | Amendment, ...]:
        """The study's revisions, followed by its pending amendment if it has one."""
        return self.revisions if self.amendment is None else (*self.revisions, self.amendment)

    def study_in(self, round_: Round) -> Study:
        """Return the settings of the entry with this round number."""
        for revision in reversed(self.progress.amendments.revisions):
            if revision.first_round <= round_:
                return revision.study
        return self.study

    @property
    def is_freshly_amended(self) -> bool:
        """Whether an amendment has taken effect since the study's latest entry."""
        entry = self.lineage.last_entry
        return entry is not None and entry.round < self.revisions[-1].first_round

    def retained_models(self, policy: Models) -> frozenset[Digest]:
        """Return the digests of the committed models to retain, including those from before the latest amendment."""
        recent = self.progress.amendments.revisions[-2:]  # the last one may be a withdrawal
        retained = self.lineage.retained_models(policy).union(*(revision.retained for revision in recent))
        if self.study.privacy.shares_site_gains and self.study.initial is not None:  # training alone begins with it
            return retained | {self.initial.digest}
        return retained

    def has_final_evaluation(self, model: Digest) -> bool:
        """Return whether the sites evaluated a model as the study's last one, before the study was extended."""
        return any(revision.evaluated_base == model for revision in self.progress.amendments.revisions)

    def forget_undo(self) -> None:
        """Record that the study has advanced, so that a withdrawal can no longer restore its earlier state."""
        if self.progress.amendments.undo is not None:
            amendments = replace(self.progress.amendments, undo=None)
            self.progress = replace(self.progress, amendments=amendments)

    @property
    def noise(self) -> MetricNoise | None:
        """The DP noise that model selection allows for; None without DP, or if the study started before protocol 3."""
        return None if self.progress.origin is None else metric_noise(self.study)

    @property
    def has_program_epsilon(self) -> bool:
        """Whether a program reports the epsilon. No ledger counts it, and the noise is unknown. For display only."""
        if self.study.privacy.epsilon is None or self.study.is_private_script:
            return False
        return self.study.task.is_served_by_program(self.initial.task)

    def with_margins(self, metrics: Metrics, sites: int = 1) -> tuple[Metrics, Margins]:
        """Return metrics for display, with the margins of the built-in trainer's noise. A program's have none."""
        if self.has_program_epsilon or self.study.is_private_script:
            return metrics, {}
        return with_margins(self.study, metrics, sites)

    def thin(self) -> None:
        """Drop the versions beyond the retention limit. Changes no object that a copy of this state shares."""
        head = self.lineage.head
        if head is None:
            return

        study_rounds = dict(self.study_rounds())
        self.lineage = self.lineage.thinned(self.retention_limit, study_rounds)

        # Every model that a rollback can restore keeps its cohort, which prevents a differencing attack.
        if self.state == "finished":
            bases = {head.digest}
        else:
            bases = {model.digest for model in self.lineage.models}
        self.cohorts = {base: cohort for base, cohort in self.cohorts.items() if base in bases}

        if self.state == "finished":
            self._thin_site_reports()

    def _thin_site_reports(self) -> None:
        """Keep only the sites' reports of the latest rounds, and of the candidates for the best model."""
        history = self.progress.sites
        recent = sorted(history.reports)[-MIN_RETAINED_ROUNDS:]
        versions = {*recent, *self.lineage.tracker.candidates}
        retained = {version: reports for version, reports in history.reports.items() if version in versions}

        thinned = replace(history, reports=retained)
        self.progress = replace(self.progress, sites=thinned)

    def reset_retention_limit(self) -> None:
        """Let a study that can still train retain as many versions as the settings allow."""
        if self.state != "finished":
            self.retention_limit = RETAINED_ENTRIES

    def approvers(self, members: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the members that have approved the study."""
        return frozenset(member for member in members if self.approvals.get(member))

    def terms_of(self, site: NodeName) -> ApprovalTerms:
        return self.progress.terms.get(site, ApprovalTerms())

    def set_terms(self, site: NodeName, terms: ApprovalTerms) -> None:
        """Replace the terms of a site's decision. Changes no object that a copy of this state shares."""
        by_site = {**self.progress.terms, site: terms}
        if terms == ApprovalTerms():
            del by_site[site]
        self.progress = replace(self.progress, terms=by_site)

    @property
    def is_variant(self) -> bool:
        """Whether a site has approved the study only as a variant, so that each round needs all training sites."""
        return any(terms.variant_of is not None for terms in self.progress.terms.values())

    @property
    def initial_sites(self) -> tuple[NodeName, ...]:
        """The sites in ``privacy.sites``, sorted; if unset, the members when the study started.

        The result is empty if the study names no sites and started before protocol 3.
        """
        return tuple(sorted(self.study.privacy.sites or self.progress.members))

    @property
    def fixed_sites(self) -> tuple[NodeName, ...]:
        """The sites that every sum of an analysis needs.

        The result is empty for a study that trains, and until the first sum of an analysis without ``initial_sites``.
        """
        if not self.study.kind.needs_all_sites:
            return ()
        return self.progress.analysis.sites or self.initial_sites

    def sites(self, members: Collection[NodeName]) -> tuple[NodeName, ...]:
        """Return the sites that may take part, sorted. A new member may join a training that names no sites."""
        if fixed_sites := self.fixed_sites:
            return fixed_sites
        included = filter(self.study.includes, members)
        return tuple(sorted(included))

    def undecided_sites(self, members: Collection[NodeName]) -> tuple[NodeName, ...]:
        """Return the members whose approval or refusal the study needs before it begins."""
        if not self.study.privacy.sites or self.lineage.head is not None:
            return ()
        return tuple(site for site in self.sites(members) if site not in self.approvals)

    def controlling_sites(self, members: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the members that may pause, resume, stop, delete or roll back the study.

        If the study names its sites, each of them controls it unless it has refused. Otherwise the sites that have
        approved it do. Until the study begins, the site that started it may withdraw it. All members control a trial,
        and a study that no site would control.
        """
        candidates = set(self.sites(members))
        if self.lineage.head is None:
            candidates.add(self.started_by)

        controls_if_undecided = bool(self.study.privacy.sites)
        sites = set()
        for site in candidates:
            if site in members and self.approvals.get(site, controls_if_undecided):
                sites.add(site)

        if not sites or self.study.is_trial:
            return frozenset(members)
        return frozenset(sites)

    def find_approval_error(self, site: NodeName) -> str:
        """Return why the study has no room for this site; otherwise an empty string."""
        study = self.study.as_approved
        approvers = self.approvers(self.approvals) | {site}
        included = filter(study.includes, approvers)
        training_sites = study.training_sites(included)
        return find_compression_error(study, len(training_sites))

    def record_decision(self, site: NodeName, next_round: Round, *, approves: bool) -> None:
        """Record a site's approval or refusal. An analysis fails if a site that it has summed refuses."""
        self.approvals[site] = approves

        progress = self.progress
        is_new_site = site not in progress.members and site not in progress.joined
        if approves and progress.members and is_new_site:
            self.progress = replace(progress, joined={**progress.joined, site: next_round})

        if not approves and site in progress.analysis.sites:
            self.fail_analysis(f"{site} has withdrawn, and sums without it would reveal its numbers")

    @property
    def limits_rows_per_person(self) -> bool:
        """Whether stored metrics may describe only some of each person's rows, as they did before protocol 7."""
        if not self.initial.classes or self.initial.is_multi_label or self.study.privacy.epsilon is not None:
            return False
        return self.study.task.may_know_persons(self.initial.task) and not self.progress.data.evaluates_all_rows

    def record_data(self, site: NodeName, reported: DataState, round_: Round) -> None:
        """Record the state of a site's data in the open round. Changes no object that a copy of this state shares."""
        previous = self.progress.data.state_of(site)
        base = self.lineage.models[-1].version
        data = self.progress.data.with_report(
            site, reported, base=base, round_=round_, study_round=self.trained_rounds + 1
        )
        self.progress = replace(self.progress, data=data)

        has_metrics = self.lineage.last_evaluated is not None
        if has_metrics and not reported.has_validation_set_of(previous):
            self.restart_selection([site])

    def restart_selection(self, changed_sites: Iterable[NodeName]) -> None:
        """Compare no later model with the earlier ones, because the validation rows of these sites have changed."""
        history = self.progress.sites
        for site in changed_sites:
            history = history.after_validation_change(site)
        data = self.progress.data.with_validation_change(self.lineage.models[-1].version)

        self.progress = replace(self.progress, data=data, sites=history)
        self.lineage = self.lineage.with_outdated_metrics()
        self.forget_undo()

    def update_analysis(self, **changes: object) -> None:
        """Replace the named fields of ``progress.analysis``."""
        analysis = replace(self.progress.analysis, **changes)
        self.progress = replace(self.progress, analysis=analysis)

    def fail_analysis(self, reason: str) -> None:
        """End this analysis without a complete result, unless it has ended."""
        if self.state != "finished":
            self.state = "finished"
            self.state_reason = f"it has failed: {reason}"
            self.update_analysis(has_failed=True)

    def record_sum(self, question: Question) -> None:
        """Update an analysis after the lineage has accepted the result of a sum."""
        sums = self.progress.analysis.sums
        if not question.is_final:
            self.update_analysis(sums=sums + 1)
            return

        if self.study.is_summing and not question.error:
            self.update_analysis(has_result=True)
            return

        # A final sum that was committed before the study was stopped still gives the result.
        self.state = "finished"
        if question.error:
            self.state_reason = f"it has failed: {question.error}"
        else:
            noun = "sum" if sums == 1 else "sums"
            self.state_reason = f"it has its result after {sums} {noun}"
        self.update_analysis(has_result=True, has_failed=bool(question.error))

    @property
    def is_preempted(self) -> bool:
        """Whether this trial study was paused because another study trained."""
        return self.state == "paused" and is_preemption(self.state_reason)

    def preempt(self, other: Study) -> None:
        """Pause this study if it is a trial and ``other``, which has committed a model, is not.

        A trial that an operator has resumed stays open, and trains once no other study does.
        """
        if not self.study.is_trial or other.is_trial:
            return
        if self.state == "open" and not self.progress.is_resumed:
            self.state = "paused"
            self.state_reason = PAUSED_FOR_STUDY + other.name

    @property
    def has_statistics_round(self) -> bool:
        """Whether the study begins with a statistics round, in which sites report column sums or row counts."""
        if self.study.is_evaluation_only or not self.study.kind.has_model:
            return False
        return bool(self.initial.columns) or self.study.privacy.exchange == "sum"

    @property
    def untrained_versions(self) -> int:
        """The number of versions after the initial model that do not count towards ``rounds.last``."""
        if self.has_statistics_round:
            return self.progress.untrained + 1
        return self.progress.untrained

    @property
    def trained_rounds(self) -> int:
        """The number of rounds that count towards ``rounds.last`` so far."""
        head = self.lineage.head
        return 0 if head is None else max(0, head.version - self.untrained_versions)

    @property
    def is_computing_last_layer(self) -> bool:
        return self.study.computes_last_layer and not self.study.sums_weights(self.trained_rounds + 1)

    @property
    def study_round(self) -> int | None:
        """The number of the next round among the study's training rounds, from 1; None unless that round trains."""
        if self.state == "finished" or self.lineage.head is None:
            return None
        if self.next_round_kind != TRAINING_ROUND:
            return None
        return self.trained_rounds + 1

    def study_rounds(self) -> Iterator[tuple[Version, int | None]]:
        """Yield each retained version, newest first, with the training round that produced it, or None if none did."""
        untrained = self.untrained_versions
        models = self.lineage.models
        for index in reversed(range(len(models))):
            model = models[index]
            if model.version in self.lineage.study_rounds:
                yield model.version, self.lineage.study_rounds[model.version]
                continue

            is_statistics = index > 0 and self._needs_statistics(models[index - 1])
            is_rollback = model.rolled_back_to is not None
            if model.version == 0 or is_rollback or is_statistics:
                yield model.version, None
            else:
                yield model.version, model.version - untrained

            # Only entries from protocol 2 on have a study digest, and were added to ``Progress.untrained``.
            if model.study_digest is not UNSET and self._is_uncounted(model, is_statistics=is_statistics):
                untrained -= 1

    def _is_uncounted(self, model: GlobalModel, *, is_statistics: bool) -> bool:
        """Return whether an entry is a rollback or a repeated statistics round that ``rounds.last`` does not count."""
        # A privacy budget is planned for ``rounds.last`` rounds, and a discarded round spends it too.
        if self.study.privacy.epsilon is not None:
            return False

        first_trained_version = 2 if self.has_statistics_round else 1
        if model.version < first_trained_version:
            return False
        return model.rolled_back_to is not None or is_statistics

    def _needs_statistics(self, base: GlobalModel) -> bool:
        """Return whether the round that starts from ``base`` is a statistics round."""
        if base.digest != self.initial.digest or not self.has_statistics_round:
            return False

        # The statistics round is repeated after a rollback to the initial model. Its own result may have the same
        # bytes, if no site has enough rows.
        is_statistics_result = base.updates > 0 and base.study_digest is not UNSET
        return not is_statistics_result

    @property
    def stop_reason(self) -> str:
        """The reason why training has ended; empty while it continues. The text enters the replicated state."""
        if self.lineage.head is None:
            return ""
        if self.study.is_evaluation_only:
            return "it has judged its model"

        rounds = self.study.rounds
        if rounds.last is not None and self.trained_rounds >= rounds.last:
            return f"it has trained {_format_rounds(rounds.last)}"

        tracker = self.lineage.tracker
        if rounds.patience and self._rounds_without_improvement >= rounds.patience:
            return f"{tracker.metric.name} has not improved for {_format_rounds(rounds.patience)}"
        if rounds.last is None and self.progress.data.frequent_restarts >= MAX_FREQUENT_RESTARTS:
            return f"its validation set changed {MAX_FREQUENT_RESTARTS} times, too often for rounds.patience"
        return ""

    @property
    def _rounds_without_improvement(self) -> int:
        """The rounds that count towards ``rounds.patience``. An amendment restarts the count."""
        since_best = self.lineage.tracker.since_best
        if revisions := self.progress.amendments.revisions:
            return min(since_best, self.trained_rounds - revisions[-1].trained_rounds)
        return since_best

    @property
    def next_round_kind(self) -> RoundKind:
        """The work that sites do in the study's next round."""
        if not self.study.kind.has_model:
            return ANALYSIS_ROUND
        head = self.lineage.head
        if head is not None and self._needs_statistics(head):
            return STATISTICS_ROUND
        return FINAL_EVALUATION if self.stop_reason else TRAINING_ROUND

    def vote(self, masked_sum: MaskedSum) -> Vote | None:
        """Return the sites' vote on the base model of a sum; None if too few sites can vote."""
        if not masked_sum.reports:
            return None

        reports = self.study.of_training_sites(masked_sum.reports)
        history = self.progress.sites
        tracker = self.lineage.tracker
        members = masked_sum.site_count
        if tracker.is_outdated and not history.has_enough_references(reports, members):
            return None
        return history.vote(reports, self.study, members, is_constant=tracker.is_constant, noise=self.noise)

    def rollback_reason(self, head: EvaluatedModel, vote: Vote | None) -> str:
        """Return the reason to roll back from ``head`` to the best model; empty if none is due."""
        tracker = self.lineage.tracker
        if tracker.best is not None and tracker.best.version < self.progress.data.changed_at:
            return ""  # a site refuses to train that model again, because the two updates would reveal its changed rows

        if vote is None:
            return tracker.rollback_reason(
                head, self.study.aggregation.most_drop, min_gain=self.study.min_rollback_gain
            )

        if not vote.is_much_worse:
            return ""
        if tracker.best is None or not tracker.may_restore_best(head.digest):
            return ""
        return (
            f"{vote.worse} of {vote.voters} sites found version {head.version} much worse than version "
            f"{tracker.best.version}"
        )

    def record_progress(self, model: GlobalModel, plan: RoundPlan, previous_best: EvaluatedModel | None) -> None:
        """Update ``progress`` after the lineage has accepted the result of ``plan``, and pause a failing study."""
        untrained = self.progress.untrained
        if self._is_uncounted(model, is_statistics=plan.kind == STATISTICS_ROUND):
            untrained += 1
        failures = self._count_failures(model, previous_best)
        history = self._updated_site_history(model, plan, previous_best)
        self.progress = replace(self.progress, untrained=untrained, failures=failures, sites=history, is_resumed=False)
        self._count_restart(plan)

        recent = self.lineage.models[-MAX_FAILED_ROUNDS:]
        keeps_rolling_back = all(_is_automatic_rollback(entry) for entry in recent)
        is_failing = failures >= MAX_FAILED_ROUNDS or keeps_rolling_back
        if not is_failing:
            return
        if self.state == "open" and self.next_round_kind != FINAL_EVALUATION:
            self.state = "paused"
            self.state_reason = PAUSED_AFTER_FAILURES

    def _count_restart(self, plan: RoundPlan) -> None:
        """Count a round that has reset ``rounds.patience`` without a comparison, so that no site can do so for ever."""
        patience = self.study.rounds.patience
        has_restarted = plan.has_outdated_metrics and not self.lineage.tracker.is_outdated
        if patience and has_restarted and plan.vote is None:
            data = self.progress.data.with_restart(self.trained_rounds, patience)
            self.progress = replace(self.progress, data=data)

    def _count_failures(self, model: GlobalModel, previous_best: EvaluatedModel | None) -> int:
        """Return the value of ``Progress.failures`` after the lineage has accepted ``model``."""
        failures = self.progress.failures
        best = self.lineage.tracker.best
        has_advanced_without_metrics = best is None and model.updates > 0
        if best != previous_best or has_advanced_without_metrics:
            failures = 0

        if _is_automatic_rollback(model) and model.because not in TIMEOUT_REASONS:
            failures += 1
        return failures

    def _updated_site_history(
        self, model: GlobalModel, plan: RoundPlan, previous_best: EvaluatedModel | None
    ) -> SiteHistory:
        """Return the value of ``Progress.sites`` after the lineage has accepted ``model``, the result of ``plan``."""
        history = self.progress.sites
        is_operator_rollback = model.request is not None
        if is_operator_rollback:
            history = history.after_operator_rollback()

        if plan.masked_sum is None or not plan.masked_sum.reports:
            return history
        if model.judged is None:  # the round has no metrics of its base model
            return history

        reports = self.study.of_training_sites(plan.masked_sum.reports)
        if not self.lineage.is_trained(plan.base):
            return history.with_untrained(reports)

        best = self.lineage.tracker.best
        is_base_best = best is not None and best.digest == plan.base
        if is_base_best or not history.reference:
            history = history.with_best(reports, is_new=best != previous_best)
            if self.noise is not None:
                history = history.with_peaks(self.study.rounds.monitored_metric)
        return history


def _is_automatic_rollback(entry: GlobalModel) -> bool:
    return entry.rolled_back_to is not None and entry.request is None


def _format_rounds(count: int) -> str:
    return "one round" if count == 1 else f"{count} rounds"
