"""The replicated state of one study, and the rules for its next round, its rollbacks and its end.

The texts here enter the replicated state or the log, so they must stay byte for byte.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import InitVar, dataclass, field
from typing import Literal

from msgspec import UNSET, Struct
from msgspec.structs import replace

from appliance.common.ids import Digest, NodeName, Round, StudyName, Version
from appliance.federation.studies.best_model import MAX_FAILED_ROUNDS, EvaluatedModel
from appliance.federation.studies.lineage import RETAINED_ENTRIES, Lineage, SavedLineage
from appliance.federation.studies.rollback_reasons import TIMEOUT_REASONS
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.site_metrics import MIN_RETAINED_ROUNDS, SiteHistory, Vote
from appliance.protocol.guarantee import Guarantee
from appliance.protocol.metric_noise import MetricNoise, metric_noise
from appliance.protocol.model_metadata import GlobalModel, RoundKind, WallTime
from appliance.protocol.stored_texts import PAUSED_FOR_STUDY, is_preemption
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.study_validation import find_width_error
from appliance.protocol.transcript import Question

State = Literal["open", "paused", "finished"]
"""An ``open`` study is training or queued."""

PAUSED_AFTER_FAILURES = (
    f"{MAX_FAILED_ROUNDS} rounds failed without a better model, because of invalid sums or automatic rollbacks"
)


class AnalysisProgress(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The state of an analysis.

    Attributes:
        sites: the sites of its first committed masked sum, and so of all; empty before it.
        sums: the number of totals in its transcript.
        has_result: whether the newest version has the result, in which tables may be missing if it has failed.
    """

    sites: tuple[NodeName, ...] = ()
    sums: int = 0
    has_result: bool = False
    has_failed: bool = False


class Origin(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Where a study's initial model came from; see ``appliance.federation.studies.provenance``.

    Attributes:
        guarantee: that of the initial model, over all earlier studies.
        study, study_digest, version: the study that had the model, and its version there; None if there is none.
    """

    guarantee: Guarantee
    study: StudyName | None = None
    study_digest: Digest | None = None
    version: Version | None = None


class Progress(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The part of a study's state that protocols 2 and 3 add.

    Attributes:
        untrained: the number of versions that do not count towards ``rounds.last``: rollbacks, and repeats of the
            statistics round.
        failures: the number of invalid sums and automatic rollbacks since the best model.
        sites: the sites' reports, if the study shares site metrics.
        predates_upgrade: whether the study committed a model under protocol 1.
        is_resumed: whether an operator resumed this trial study, and it has not committed a model since.
        origin: recorded if the study starts under protocol 3, and has ``initial`` or a privacy budget.
        members: as in ``StartStudy``.
        joined: for each member that was admitted later, the round in which it first approved the study.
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


@dataclass(slots=True)
class StudyState:
    """The replicated state of one study.

    Attributes:
        started_by, started_at: the site that started it, and the leader's wall time at that moment.
        approvals: the sites that have approved it (True) or refused it (False).
        state_reason: the reason why it is paused or finished.
        cohorts: with secure aggregation, the sites whose updates were summed, keyed by the digest of the round's base
            model; see ``RoundPlan.required_cohort``.
        lineage: the study's committed global models, restored from ``models`` and ``saved``.
        retention_limit: see ``appliance.federation.studies.state_size``.
        digest: the digest of the study's settings.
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
        untrained_rounds = self.has_statistics_round + self.study.kind.untrained_rounds
        untrained_versions = 0 if self.study.initial else 1 + untrained_rounds
        metric = self.study.rounds.monitored_metric
        self.lineage = Lineage(models, metric, untrained_versions=untrained_versions, saved=saved, noise=self.noise)
        self.digest = self.study.digest

    @property
    def noise(self) -> MetricNoise | None:
        """The noise that model selection allows for. A study that started before protocol 3 keeps its rules."""
        return None if self.progress.origin is None else metric_noise(self.study)

    def thin(self) -> None:
        """Drop the versions beyond the retention limit. Changes no object that a copy of this state shares."""
        if (head := self.lineage.head) is None:
            return
        self.lineage = self.lineage.thinned(self.retention_limit, dict(self.study_rounds()))
        # Every model that a rollback can restore keeps its cohort, which prevents a differencing attack.
        bases = {head.digest} if self.state == "finished" else {model.digest for model in self.lineage.models}
        self.cohorts = {base: cohort for base, cohort in self.cohorts.items() if base in bases}
        if self.state == "finished":
            sites = self.progress.sites
            versions = {*sorted(sites.reports)[-MIN_RETAINED_ROUNDS:], *self.lineage.tracker.candidates}
            reports = {version: each for version, each in sites.reports.items() if version in versions}
            self.progress = replace(self.progress, sites=replace(sites, reports=reports))

    def reset_retention_limit(self) -> None:
        """Let a study that can still train retain as many versions as the settings allow."""
        if self.state != "finished":
            self.retention_limit = RETAINED_ENTRIES

    def approvers(self, members: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the members that have approved the study."""
        return frozenset(member for member in members if self.approvals.get(member))

    @property
    def initial_sites(self) -> tuple[NodeName, ...]:
        """``privacy.sites``, or else the members at the start, sorted. Empty if it has neither, before protocol 3."""
        return tuple(sorted(self.study.privacy.sites or self.progress.members))

    @property
    def fixed_sites(self) -> tuple[NodeName, ...]:
        """The sites that every sum of an analysis needs; empty in training, and while they are whoever is a member."""
        return (self.progress.analysis.sites or self.initial_sites) if self.study.kind.needs_all_sites else ()

    def sites(self, members: Collection[NodeName]) -> tuple[NodeName, ...]:
        """Return the sites that may take part, sorted. A new member may join a training that names no sites."""
        return self.fixed_sites or tuple(sorted(filter(self.study.includes, members)))

    def undecided_sites(self, members: Collection[NodeName]) -> tuple[NodeName, ...]:
        """Return the members whose approval or refusal the study needs before it begins."""
        if not self.study.privacy.sites or self.lineage.head is not None:
            return ()
        return tuple(site for site in self.sites(members) if site not in self.approvals)

    def controlling_sites(self, members: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the members that may pause, resume, stop, delete or roll back the study.

        They are the sites that it names unless they have refused it, or else those that have approved it. Until it
        begins, the site that started it may withdraw it. Any member controls a trial, and a study without sites.
        """
        candidates = {*self.sites(members), *([self.started_by] if self.lineage.head is None else [])}
        is_named = bool(self.study.privacy.sites)
        sites = frozenset(site for site in candidates if site in members and self.approvals.get(site, is_named))
        return sites if sites and not self.study.is_trial else frozenset(members)

    def find_approval_error(self, site: NodeName) -> str:
        """Return why the study has no room for this site; otherwise an empty string."""
        approved = filter(self.study.includes, {site, *self.approvers(self.approvals)})
        return find_width_error(self.study, len(self.study.training_sites(approved)))

    def record_decision(self, site: NodeName, next_round: Round, *, approves: bool) -> None:
        self.approvals[site], progress = approves, self.progress
        if approves and progress.members and site not in (*progress.members, *progress.joined):
            self.progress = replace(progress, joined={**progress.joined, site: next_round})
        if not approves and site in progress.analysis.sites:
            self.fail_analysis(f"{site} has withdrawn, and sums without it would reveal its numbers")

    def update_analysis(self, **changes: object) -> None:
        self.progress = replace(self.progress, analysis=replace(self.progress.analysis, **changes))

    def fail_analysis(self, reason: str) -> None:
        """End this analysis without a complete result, unless it has ended."""
        if self.state != "finished":
            self.state, self.state_reason = "finished", f"it has failed: {reason}"
            self.update_analysis(has_failed=True)

    def record_sum(self, question: Question) -> None:
        """Update an analysis after the lineage has accepted the result of a sum."""
        sums = self.progress.analysis.sums
        if not question.is_final:
            self.update_analysis(sums=sums + 1)
            return
        # A final sum that was committed before the study was stopped still gives the result.
        success = f"it has its result after {sums} sum{'s' * (sums != 1)}"
        self.state, self.state_reason = "finished", f"it has failed: {question.error}" if question.error else success
        self.update_analysis(has_result=True, has_failed=bool(question.error))

    @property
    def is_preempted(self) -> bool:
        """Whether this trial study was paused because another study trained."""
        return self.state == "paused" and is_preemption(self.state_reason)

    def preempt(self, other: Study) -> None:
        """Pause this study if it is a trial and ``other``, which has committed a model, is not.

        A trial that an operator has resumed stays in the queue until it has had its turn.
        """
        if self.study.is_trial and not other.is_trial and self.state == "open" and not self.progress.is_resumed:
            self.state, self.state_reason = "paused", PAUSED_FOR_STUDY + other.name

    @property
    def has_statistics_round(self) -> bool:
        """Whether the study begins with a statistics round, in which sites report column sums or row counts."""
        if self.study.is_evaluation_only or not self.study.kind.has_model:
            return False
        return bool(self.initial.columns) or self.study.privacy.exchange == "sum"

    @property
    def untrained_versions(self) -> int:
        """The number of versions after the initial model that do not count towards ``rounds.last``."""
        return self.has_statistics_round + self.progress.untrained

    @property
    def trained_rounds(self) -> int:
        """The number of rounds that count towards ``rounds.last`` so far."""
        head = self.lineage.head
        return 0 if head is None else max(0, head.version - self.untrained_versions)

    @property
    def study_round(self) -> int | None:
        """The number of the next round among the study's training rounds, from 1; None if it is not one of them."""
        is_training = self.state != "finished" and self.lineage.head is not None and self.next_round_kind == "train"
        return self.trained_rounds + 1 if is_training else None

    def study_rounds(self) -> Iterator[tuple[Version, int | None]]:
        """Yield each retained version, newest first, with the training round that produced it, if one did."""
        untrained, models = self.untrained_versions, self.lineage.models
        for index in reversed(range(len(models))):
            model = models[index]
            if model.version in self.lineage.study_rounds:
                yield model.version, self.lineage.study_rounds[model.version]
                continue
            is_statistics = index > 0 and self._needs_statistics(models[index - 1])
            is_trained = model.version > 0 and model.rolled_back_to is None and not is_statistics
            yield model.version, model.version - untrained if is_trained else None
            untrained -= model.study_digest is not UNSET and self._is_uncounted(model, is_statistics=is_statistics)

    def _is_uncounted(self, model: GlobalModel, *, is_statistics: bool) -> bool:
        """Return whether protocol 2 adds an entry to ``Progress.untrained``."""
        # A privacy budget is planned for ``rounds.last`` rounds, and a discarded round spends it too.
        is_free = self.study.privacy.epsilon is None and model.version > self.has_statistics_round
        return is_free and (model.rolled_back_to is not None or is_statistics)

    def _needs_statistics(self, base: GlobalModel) -> bool:
        # The statistics round is repeated after a rollback to the initial model. Its own result may have the same
        # bytes, if no site has enough rows.
        is_result = base.updates and base.study_digest is not UNSET
        return base.digest == self.initial.digest and self.has_statistics_round and not is_result

    @property
    def stop_reason(self) -> str:
        """The reason why training has ended; empty while it continues. The text enters the replicated state."""
        rounds, head, tracker = self.study.rounds, self.lineage.head, self.lineage.tracker
        if head is None:
            return ""
        if self.study.is_evaluation_only:
            return "it has judged its model"
        if rounds.last is not None and self.trained_rounds >= rounds.last:
            return f"it has trained {_format_rounds(rounds.last)}"
        if rounds.patience and tracker.since_best >= rounds.patience:
            return f"{tracker.metric.name} has not improved for {_format_rounds(rounds.patience)}"
        return ""

    @property
    def next_round_kind(self) -> RoundKind:
        """The work that sites do in the study's next round."""
        if not self.study.kind.has_model:
            return "analyze"
        head = self.lineage.head
        if head is not None and self._needs_statistics(head):
            return "describe"
        return "judge" if self.stop_reason else "train"

    def rollback_reason(self, head: EvaluatedModel, vote: Vote | None) -> str:
        """Return the reason to roll back from ``head`` to the best model; empty if none is due."""
        tracker = self.lineage.tracker
        if vote is None:
            return tracker.rollback_reason(
                head, self.study.aggregation.most_drop, min_gain=self.study.kind.min_rollback_gain
            )
        if not vote.is_much_worse or tracker.best is None or not tracker.may_restore_best(head.digest):
            return ""
        return (
            f"{vote.worse} of {vote.voters} sites found version {head.version} much worse than version "
            f"{tracker.best.version}"
        )

    def record_progress(self, model: GlobalModel, plan: RoundPlan, previous_best: EvaluatedModel | None) -> None:
        """Update ``progress`` after the lineage has accepted the result of ``plan``, and pause a failing study."""
        progress, best = self.progress, self.lineage.tracker.best
        untrained, failures, sites = progress.untrained, progress.failures, progress.sites
        is_rollback = model.rolled_back_to is not None
        untrained += self._is_uncounted(model, is_statistics=plan.kind == "describe")
        if best != previous_best or (best is None and model.updates):
            failures = 0
        if model.request is not None:
            sites = sites.after_operator_rollback()
        elif is_rollback:
            failures += model.because not in TIMEOUT_REASONS
        if plan.masked_sum is not None and plan.masked_sum.reports and model.judged is not None:
            reports = self.study.of_training_sites(plan.masked_sum.reports)
            if not self.lineage.is_trained(plan.base):
                sites = sites.with_untrained(reports)
            elif not sites.reference or (best is not None and best.digest == plan.base):
                sites = sites.with_best(reports, is_new=best != previous_best)
                sites = sites if self.noise is None else sites.with_peaks(self.study.rounds.monitored_metric)
        self.progress = replace(progress, untrained=untrained, failures=failures, sites=sites, is_resumed=False)
        recent = self.lineage.models[-MAX_FAILED_ROUNDS:]
        keeps_failing = all(each.rolled_back_to is not None and each.request is None for each in recent)
        if (
            (failures >= MAX_FAILED_ROUNDS or keeps_failing)
            and self.state == "open"
            and self.next_round_kind != "judge"
        ):
            self.state, self.state_reason = "paused", PAUSED_AFTER_FAILURES


def _format_rounds(count: int) -> str:
    return "one round" if count == 1 else f"{count} rounds"
