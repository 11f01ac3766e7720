"""Work orders from a node to its trainer, and their results."""

from collections.abc import Collection, Mapping
from concurrent.futures import Future
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.aggregation.shared_persons import SharedPersons
from appliance.common.data_problems import DataProblem, Overlap
from appliance.common.errors import DiskFullError, ErrorFields, OperatorError, PrivacyError, TrainerDiskFullError
from appliance.common.ids import DataName, Digest, NodeName, Round, StudyName, Version
from appliance.protocol.data_reports import DataReport
from appliance.protocol.messages import CodeFailure
from appliance.protocol.model_metadata import Accuracy, ClassCount, Loss, MetricNames, RoundKind, SampleCount
from appliance.protocol.settings import NonNegative
from appliance.protocol.study import Study
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.site.connection import Ending, FailureKind, ProblemKind
from appliance.task_types.registry import task_type

WorkKind = Literal["first"] | RoundKind
ScriptState = Literal["running", "yielded", "finishing", "ended", "failed"]
MAX_OUTCOME_LENGTH = 5000
UNKNOWN_ORIGIN = "unknown"
"""The key of ``WorkOrder.origins`` for ancestors of the initial model whose studies the node does not know."""


def origins_at(site: NodeName, training_sites: Mapping[str, Collection[NodeName]]) -> dict[str, bool]:
    """Return a site's ``WorkOrder.origins``, given the sites that may have trained in each origin."""
    return {start: start == UNKNOWN_ORIGIN or site in sites for start, sites in training_sites.items()}


def is_charged_to_ledger(study: Study) -> bool:
    """Return whether the trainer accounts for a study's privacy loss. Other programs do that themselves."""
    if study.is_private_script:
        return True
    return study.privacy.epsilon is not None and not task_type(study.task).runs_program


def is_served_by_own_program(study: Study, fingerprint: str, *, is_starter: bool) -> bool:
    """Return whether the initial model shows that this site's own program, without a ledger, runs a built-in task."""
    if not study.task.is_built_in or study.task.has_built_in_fingerprint(fingerprint):
        return False

    # The built-in trainer rejects another program's fingerprint, but accepts an empty one. An empty fingerprint
    # therefore shows only that the site that started the study ran its own program.
    return is_starter or bool(fingerprint)


class RecordedStudy(Struct, frozen=True, kw_only=True):
    """A study with a privacy budget, and the least that this site has contributed according to the cluster.

    Attributes:
        rounds: the number of rounds that the site has trained.
        last_round: the earliest round, counted across all studies, in which the site can have computed its latest
            contribution. It is 0 if the number is unknown, and None if the site has contributed to no round.
    """

    name: StudyName
    digest: Digest
    data: DataName
    epsilon: NonNegative
    delta: NonNegative
    rounds: int
    last_round: Round | None

    @classmethod
    def of_study(cls, study: Study, *, rounds: int, last_round: Round | None) -> "RecordedStudy":
        return cls(
            name=study.name,
            digest=study.digest,
            data=study.task.data,
            epsilon=study.privacy.epsilon or 0.0,
            delta=study.privacy.delta,
            rounds=rounds,
            last_round=last_round,
        )


class AmendmentStart(Struct, frozen=True):
    """Where an amendment of a study began.

    Attributes:
        study: the digest of the amended settings.
        after: the last training round before the amendment.
        until: the last training round that the study has committed with it; None while it is in effect.
        rollback: the latest version that has restored the model from which the amendment began; 0 if none has.
        can_be_undone: whether a further rollback to that model would restore the kept state.
        discarded_rounds: the number of training rounds between ``after`` and ``rollback``.
    """

    study: Digest
    after: int
    until: int | None = None
    rollback: Version = 0
    can_be_undone: bool = True
    discarded_rounds: int = 0


class WorkOrder(Struct, frozen=True):
    """A unit of work for the trainer.

    Attributes:
        kind: the type of work.

            - ``first``: create the study's untrained initial model.
            - ``train``: evaluate the base model, then train from it.
            - ``judge``: only evaluate the base model.
            - ``describe``: return this site's column statistics.
            - ``analyze``: contribute to the next sum of an analysis, whose base is its transcript.
        round: the round that the work belongs to, counted across all studies. For an initial model, the next round.
        base: the digest of the base model, which is the model to start from. None only with ``first``, for a newly
            initialized network.
        study: the complete study definition.
        task: the fingerprint of the study's task, or empty if unknown. A site with another fingerprint must not train.
        classes: the number of classes, or 0 if the task is not classification.
        columns: the number of columns for which ``describe`` returns statistics.
        metrics: the names of the task's custom metrics.
        number: an ID that is unique on this node, assigned when the work is queued. The round number can't serve
            as the ID: a round may be reopened for another study, and a study's initial model is created while a round
            is open.
        is_multi_label: whether a sample may belong to any number of the classes.
        study_round: the number of the study's training round, from 1; 0 outside the training rounds.
        schedule_round: equals ``study_round``. The site API documents both.
        is_validation_only: whether this site only evaluates the study's models (``rounds.validation_only``).
        started_at: the leader's wall time when the study was started. It tells apart two starts of the same file.
        min_updates: the fewest updates with which the round can close.
        site: this site's name.
        origins: the studies from which the initial model descends, by ``start_id``, each with whether this site may
            have trained in it. ``UNKNOWN_ORIGIN`` stands for the studies that the node does not know.
        has_trained: whether this site may have trained in an earlier round of the study.
        recorded_studies: the studies that the privacy ledgers must hold. Set in a round of a study that is charged to
            a ledger.
        last_rounds: by ``start_id``, the round that ``RecordedStudy.last_round`` describes, for this study
            and its origins. A trainer's record that ends earlier comes from a backup.
        variant_of: the digest of the original, if the node has approved the study only as a variant.
        has_column_counts: see ``InitialModel.has_column_counts``.
        keeps_cohort: set if ``Study.evaluates_cohort_of`` holds for the study of the initial model.
        amendments: set if the study has been amended; see ``find_amendment_starts``.
        is_summing: set in the site API if the order belongs to the sums of the study's script (``SummingStudy``).
        totals: with ``first``, the digest of the transcript that ``federated_sum`` reads.
        protocol: always this release's protocol version. The site API documents it.
    """

    kind: WorkKind
    round: Round
    base: Digest | None
    study: Study
    task: str = ""
    classes: ClassCount = 0
    columns: int = 0
    metrics: MetricNames = ()
    number: int = 0
    is_multi_label: bool = False
    study_round: int = 0
    schedule_round: int = 0
    is_validation_only: bool = False
    started_at: float = 0.0
    min_updates: int = 1
    site: str = ""
    origins: dict[str, bool] = {}
    has_trained: bool = False
    recorded_studies: tuple[RecordedStudy, ...] | UnsetType = UNSET
    last_rounds: dict[str, Round] | UnsetType = UNSET
    variant_of: Digest | UnsetType = UNSET
    has_column_counts: bool | UnsetType = UNSET
    keeps_cohort: bool | UnsetType = UNSET
    amendments: tuple[AmendmentStart, ...] | UnsetType = UNSET
    is_summing: bool | UnsetType = UNSET
    totals: Digest | UnsetType = UNSET
    protocol: int = PROTOCOL_VERSION


class WorkResult(Struct, frozen=True):
    """The result of completed work. The weights are stored durably on the node.

    Attributes:
        digest: the digest of the trained weights, which are in ``UpdateStore.weights``.
        samples: the number of training samples.
        counts: evaluation statistics of the base model on this site's validation set (``aggregation.counts``).
        kept: statistics on the held-out samples that ``counts`` omits, or empty if none. They never leave this site.
        task, classes, metrics: the task's fingerprint, its number of classes, and the names of its custom metrics. Only
            set for an initial model.
        epsilon: the privacy budget that the study has spent at this site, or 0 without differential privacy.
        is_multi_label: whether the task is multi-label classification. Only set for an initial model.
    """

    digest: Digest
    samples: SampleCount = 0
    counts: bytes = b""
    task: str = ""
    classes: ClassCount = 0
    metrics: MetricNames = ()
    epsilon: NonNegative = 0.0
    kept: bytes = b""
    is_multi_label: bool = False


class ValidationMetrics(Struct, frozen=True, forbid_unknown_fields=True):
    """Accuracy and loss of a model on this site's validation set."""

    accuracy: Accuracy
    loss: Loss


class IdlePolicy(Struct, frozen=True):
    """Limits on a trainer's local work (personalization) while the node has no work for it.

    Attributes:
        may_train: whether the current time is within this site's training hours.
        is_idle: whether the cluster has no study left to train.
        studies: the digests of all studies by name, or None if this node does not currently know them.
        revisions: for each amended study, the digests of all of its revisions, oldest first.
    """

    may_train: bool = False
    is_idle: bool = False
    studies: dict[StudyName, Digest] | None = None
    revisions: dict[StudyName, tuple[Digest, ...]] = {}

    @property
    def first_digests(self) -> dict[StudyName, Digest]:
        """The ``Study.first_digest`` of each known study."""
        amended = {name: digests[0] for name, digests in self.revisions.items()}
        return (self.studies or {}) | amended


class FinalModel(Struct, frozen=True):
    """A finished study's latest global model.

    Attributes:
        started_at: that of the study's work orders.
        study: the digest of the revision with which the study has finished.
        amendments: as in a work order.
    """

    digest: Digest
    started_at: float
    trained_rounds: int
    study: Digest | None = None
    amendments: tuple[AmendmentStart, ...] = ()


class ProgramAdvance(Struct, frozen=True):
    """A sign that a program's own code has moved on, such as a step, a rising progress, or a new work.

    Attributes:
        count: differs from that of the previous advance.
        passed_rounds: how often the program has gone on to another round. It may also wait after it has submitted.
        has_trained: whether the program has taken a step in this work, or reported a progress above 0.
        is_final_evaluation: whether the study may finish after this work.
    """

    count: int
    study: Digest
    passed_rounds: int
    has_trained: bool
    is_final_evaluation: bool = False


class SiteInfo(Struct, frozen=True):
    """The response of ``GET /v1/site``.

    Attributes:
        studies: the state of each study, or None if this node does not currently know them.
        refused: the studies that this site has refused.
        work, work_study: the number of the unfinished work and the digest of its study; None if there is none.
        has_auxiliary_work: whether the trainer's auxiliary process has work, or awaits the next sum of an analysis.
            Only that process sees such work in ``work``, ``advances``, ``latest_advance`` and ``claims``.
        advances: ``Assignment.advances`` of ``work``.
        latest_advance: that of any program since the node started; None if there was none.
        claims: the number of times that the node has given a program a work order.
        final_models: for the finished studies of programs, which a script's personal epochs continue.
        continuable: the studies in which an amendment, or its withdrawal, may let this site train again.
    """

    name: str = ""
    studies: dict[StudyName, str] | None = None
    refused: tuple[StudyName, ...] = ()
    work: int | None = None
    work_study: Digest | None = None
    has_auxiliary_work: bool = False
    advances: int = 0
    latest_advance: ProgramAdvance | None = None
    claims: int = 0
    final_models: dict[StudyName, FinalModel] = {}
    continuable: tuple[StudyName, ...] = ()


class SiteEvaluation(Struct, frozen=True):
    """The number of samples on which a site has evaluated a model, and the metrics that it has shared, by name."""

    samples: int
    metrics: dict[str, float]


class FollowedRound(Struct, frozen=True):
    """The model after a round.

    Attributes:
        metrics: its pooled metrics by name; None until the sites have evaluated it.
        absent: the members that did not contribute to it.
        weights: the training weight of each site that contributed to it.
        evaluations: the evaluation of each site that was in the next round; None for a site that shared none.

    ``weights`` and ``evaluations`` are None if the study does not share them, or no longer retains them.
    """

    model: Digest
    is_stored: bool
    metrics: dict[str, float] | None
    absent: tuple[NodeName, ...] = ()
    weights: dict[NodeName, int] | None = None
    evaluations: dict[NodeName, SiteEvaluation | None] | None = None


class FollowedStudy(Struct, frozen=True):
    """A Flower study that this site has started, and whose ServerApp it must run.

    Attributes:
        id: its ``start_id``.
        sites: its sites when it started, sorted.
    """

    study: Study
    id: str
    is_finished: bool
    rounds: list[FollowedRound]
    sites: tuple[NodeName, ...] = ()


class ServerAppOutcome(Struct, frozen=True, forbid_unknown_fields=True):
    """How the ServerApp of a ``FollowedStudy`` has ended.

    Attributes:
        text: the cause of a failure. Otherwise the ServerApp's directory, and a further line for each note.
        may_pause: false for a failure that says nothing about the study's models; otherwise unset.
    """

    id: str
    kind: Literal["agreed", "stopped", "failed"]
    text: Annotated[str, Meta(max_length=MAX_OUTCOME_LENGTH)]
    may_pause: bool | UnsetType = UNSET


class ScriptReport(Struct, frozen=True, forbid_unknown_fields=True):
    """The state of a bundle's script. It stays at this site.

    Attributes:
        state: ``finishing`` at the moment when the script outlasts its study, and takes no more work. ``yielded`` if
            it was ended for another study's work, and will start again.
        text: what has happened to the script, or what it does, as the predicate of a sentence.
    """

    state: ScriptState
    text: Annotated[str, Meta(max_length=5000)] = ""


class StepsReport(Struct, frozen=True, forbid_unknown_fields=True):
    """Says that a program has advanced. ``steps`` are its optimizer steps in this work; None if it is starting."""

    steps: Annotated[int, Meta(ge=0, le=2**53)] | None = None


class HangReport(Struct, frozen=True, forbid_unknown_fields=True):
    """The trainer's report on a program that does not advance. Both fields are empty once it continues by itself.

    Attributes:
        text: what the trainer has done about a hang; empty if the program may only be slow.
        stalled_s: the time since the program's latest advance.
    """

    text: Annotated[str, Meta(max_length=5000)] = ""
    stalled_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0


class StepProgress(Struct, frozen=True):
    """A program's optimizer steps in its current work. They stay at this site, because they reveal its number of rows.

    Attributes:
        expected: the steps of the previous round; None if there was none, or if ``done`` exceeds them.
        left_s: the time for the remaining steps at the pace so far; None if that is unknown.
    """

    done: int
    expected: int | None = None
    left_s: float | None = None


class Assignment:
    """A work order and its future result. A worker thread waits for the result, and the event loop sets it.

    Attributes:
        is_auxiliary: whether the work is for the trainer's auxiliary process, because the main process is not free.
        withholds_metrics: whether the node sends no metrics, because an extended study has those of the base model.
        has_begun: whether the code and the data are loaded for this work.
        is_with_trainer: whether the built-in trainer has taken the work, or a program that it has started.
        last_contribution: ``RecordedStudy.last_round`` of a study with ``privacy.epsilon``, or 0 if there is none.
        committed_epsilon: the highest epsilon that the study's models record, from any site.
        fraction_done: the progress, 0 to 1.
        advances: a counter that rises whenever the work advances, and never on a mere heartbeat. Only its changes
            have a meaning.
        steps: None unless the program has reported its steps.
        hang: the text of the latest ``HangReport``.
        stalled_since: when the program has last advanced, if the trainer has reported a long gap; otherwise None.
        device: the device that the program has named for this work; empty if it has named none.
        has_recovered: whether the program has got further than in the failed attempts before this one.
        problem: a warning for the operator that does not stop the work, or empty.
        problem_kind: what ``problem`` is about; ``other`` if it is empty.
        data_report: the state of the data that the work uses; None unless the trainer has reported it.
        persons: the persons behind the scores that a script has reported.
        data_problem: the kind of problem that the trainer has found in its data, if any.
        code_failure: where the code of the study's bundle has raised an exception, if it has.
        has_own_loop: whether the task overrides ``Task.fit``. The trainer reports it for an initial model.
        is_restartable: whether a restart between rounds loses nothing. A program declares it with an initial model.
        notices: the program's notices, by their keys.
        metric_names: the metrics that a program has reported by name, as the study names them.
        allows_any_metric: whether the program needs no loss, accuracy or monitored metric. Only for ``simulate``.
        overlap: the result of the trainer's check of its validation set. A program may have none.
        ending: ``pause`` or ``stop`` if the work was cancelled, else empty.
        validation_metrics: metrics of the new weights, or None until the trainer has reported them.
    """

    def __init__(self, order: WorkOrder) -> None:
        self.order = order
        self.is_auxiliary = False
        self.withholds_metrics = False
        self.has_begun = False
        self.is_with_trainer = False
        self.last_contribution: Round = 0
        self.committed_epsilon = 0.0
        self.fraction_done = 0.0
        self._reported_fraction = 0.0
        self._estimated_fraction = 0.0
        self.advances = 0
        self.steps: StepProgress | None = None
        self.hang = ""
        self.device = ""
        self.stalled_since: float | None = None
        self.has_recovered = False
        self.problem = ""
        self.problem_kind: ProblemKind = "other"
        self.data_report: DataReport | None = None
        self.persons = SharedPersons()
        self.data_problem: DataProblem | None = None
        self.code_failure: CodeFailure | UnsetType = UNSET
        self.has_own_loop = False
        self.is_restartable = False
        self.notices: dict[str, str] = {}
        self.metric_names: tuple[str, ...] = ()
        self.allows_any_metric = False
        self.overlap: Overlap = "unknown" if any(order.origins.values()) else "none"
        self.ending: Ending = ""
        self.validation_metrics: ValidationMetrics | None = None
        self._result: Future[WorkResult | None] = Future()

    @property
    def is_done(self) -> bool:
        """Whether the work has completed, failed or been cancelled."""
        return self._result.done()

    def record_fraction(self, fraction_done: float, *, is_loading: bool = False) -> None:
        """Record the fraction that the trainer has reported. It falls if the trainer has restarted."""
        if not is_loading:
            self.has_begun = True
        if fraction_done > self._reported_fraction:
            self.advances += 1
        self._reported_fraction = fraction_done
        self.fraction_done = max(fraction_done, self._estimated_fraction)

    def estimate_fraction(self, fraction_done: float) -> None:
        """Record the fraction that the program's steps suggest. A script itself reports only whole epochs."""
        self._estimated_fraction = fraction_done
        self.fraction_done = max(fraction_done, self._reported_fraction)

    def wait(self) -> WorkResult | None:
        """Block and return the result, or None if the work was cancelled. Raises OperatorError if it failed."""
        return self._result.result()

    def cancel(self, ending: Ending) -> None:
        """Cancel the work. The trainer finds out with its next progress report."""
        if not self.is_done:
            self.ending = ending
            self._result.set_result(None)

    def complete(self, result: WorkResult) -> None:
        """Set the result."""
        self.fraction_done = 1.0
        self._result.set_result(result)

    def fail(self, reason: str | OperatorError, why: FailureKind = "task") -> None:
        """Make ``wait`` raise PrivacyError if the privacy budget is spent, else OperatorError."""
        fields = reason.fields if isinstance(reason, OperatorError) else ErrorFields(cause=reason)
        if why == "privacy":
            self._result.set_exception(PrivacyError.from_fields(fields._replace(kind=PrivacyError.kind)))
        elif fields.kind == DiskFullError.kind:
            self._result.set_exception(TrainerDiskFullError.from_fields(fields))
        else:
            self._result.set_exception(OperatorError.from_fields(fields))
