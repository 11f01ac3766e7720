"""Model metadata: evaluation metrics, lineage entries, masked sums and tensor layouts."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, NodeName, RequestId, Round, StudyName, Term, Version
from appliance.protocol.transcript import Question

Accuracy = Annotated[float, Meta(ge=0.0, le=1.0)]
Loss = Annotated[float, Meta(ge=-1.7976931348623157e308, le=1.7976931348623157e308)]
"""Any finite number: a negative log-likelihood can be below 0."""
MAX_LOSS = 10**15
"""Maximum absolute loss per sample. A NaN loss is replaced by this value."""
MAX_SAMPLES = 10**12
SampleCount = Annotated[int, Meta(ge=0, le=MAX_SAMPLES)]
SampleTotal = Annotated[int, Meta(ge=0, le=MAX_SAMPLES * 100_000)]
"""The total sample count of a model's updates. The bound is wide enough for any counts that the updates may claim."""
MAX_WALL_TIME = 1e12
"""In seconds since the Unix epoch; later than any system clock can be set to."""
WallTime = Annotated[float, Meta(ge=0.0, le=MAX_WALL_TIME)]
"""Excludes NaN and infinity: JSON can't represent them, so a Byzantine leader could make the lineage unreadable."""

MAX_EPSILON = 1e9
Epsilon = Annotated[float, Meta(ge=0.0, le=MAX_EPSILON)]
"""The epsilon of differential privacy: a bound on what the models reveal about any single row."""

MAX_CLASSES = 1000
"""The limit on a task's classes. With more, a site's evaluation statistics would be larger than many models."""
ClassCount = Annotated[int, Meta(ge=0, le=MAX_CLASSES)]

MAX_METRIC_NAME_LENGTH = 40
MetricName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9 %._/()-]{0,39}\Z")]
"""The display name of a task's custom metric."""
MAX_CUSTOM_METRICS = 64
MAX_METRICS = MAX_CUSTOM_METRICS + 1
"""A program's study also has ``EXACT_ACCURACY`` or ``NO_ACCURACY``."""
MAX_REPORTED_METRICS = 16
"""The most custom metrics in a ``SiteReport``. All sites' reports of a round must fit into one entry of the log."""
_MAX_FORMATTED_METRICS = 8
MetricNames = Annotated[tuple[MetricName, ...], Meta(max_length=MAX_METRICS)]

Encoding = Literal["float32", "float16", "int8"]
"""The wire encoding of an update's weights (``sealed.compression`` and ``secagg.quantization``)."""
MIN_COMPRESSED_VALUES = 4096
"""In a sum, smaller tensors, such as biases and normalization layers, stay exact. They cost few bytes."""
ENCODING_BITS: dict[Encoding, int] = {"float32": 32, "float16": 16, "int8": 8}


RoundKind = Literal["describe", "train", "judge", "analyze"]
"""The work that sites do in a round.

``describe``: the statistics round before the first training, in which sites report sums of their table columns.
``train``: evaluate the base model, then train it. ``judge``: only evaluate the base model, the study's final one.
``analyze``: contribute to the next sum of an analysis.
"""

# The kinds of rounds and work orders. Peers and sites' programs read these strings, so they can't change.
STATISTICS_ROUND: Final = "describe"
TRAINING_ROUND: Final = "train"
FINAL_EVALUATION: Final = "judge"
ANALYSIS_ROUND: Final = "analyze"
INITIAL_MODEL: Final = "first"
"""The kind of the work order that asks for a study's initial model. No round has this kind."""


MAX_REPORTED_CLASSES = 100
"""Tasks with more classes have no results by class, because each entry of the lineage would carry them."""
_CountByClass = Annotated[tuple[SampleCount, ...], Meta(max_length=MAX_REPORTED_CLASSES)]


class ClassResults(Struct, frozen=True, forbid_unknown_fields=True):
    """A classifier's results, with one item per class in each field.

    Attributes:
        samples: the samples of the class.
        predicted: the samples that were predicted as the class.
        correct: the true positives.
        auroc: one-vs-rest; None if no sample or every sample has the class.
        negatives: the samples that are known not to have the class. Only set if labels are missing.
    """

    samples: _CountByClass
    predicted: _CountByClass
    correct: _CountByClass
    auroc: Annotated[tuple[Accuracy | None, ...], Meta(max_length=MAX_REPORTED_CLASSES)]
    negatives: _CountByClass | UnsetType = UNSET

    def __post_init__(self) -> None:
        if self.negatives is not UNSET and len(self.negatives) != len(self.samples):
            raise ValueError("negatives has another length than samples")
        rows = zip(self.samples, self.predicted, self.correct, self.auroc, strict=True)
        for samples, predicted, correct, _ in rows:
            if correct > min(samples, predicted):
                raise ValueError("a class has more true positives than samples or predictions")


ROC_STEPS = 32
ROC_SCALE = 1000
RocCurve = Annotated[
    tuple[Annotated[int, Meta(ge=0, le=ROC_SCALE)], ...], Meta(min_length=ROC_STEPS + 1, max_length=ROC_STEPS + 1)
]
"""Item i is the true positive rate, in thousandths, at the false positive rate (i / 32)². Low rates matter most."""


MAX_CALIBRATION_BINS = 10
_CountByBin = Annotated[tuple[SampleCount, ...], Meta(max_length=MAX_CALIBRATION_BINS)]
_ProbabilitySum = Annotated[float, Meta(ge=0.0, le=MAX_SAMPLES)]


class ScoreStatistics(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a binary classifier's score histograms say beyond the AUROC. An event is a sample of the second class.

    Attributes:
        auroc_error: the standard error of the AUROC (DeLong et al. 1988).
        expected: the sum of the predicted probabilities of the event.
        expected_squares: the sum of their squares.
        expected_at_events: their sum over the events.
        bin_samples, bin_events, bin_predicted: the samples, the events and the mean predicted probability in each bin
            of the calibration plot, by ascending probability.
    """

    auroc_error: Accuracy
    expected: _ProbabilitySum
    expected_squares: _ProbabilitySum
    expected_at_events: _ProbabilitySum
    bin_samples: _CountByBin = ()
    bin_events: _CountByBin = ()
    bin_predicted: Annotated[tuple[Accuracy, ...], Meta(max_length=MAX_CALIBRATION_BINS)] = ()

    def __post_init__(self) -> None:
        for samples, events, _ in zip(self.bin_samples, self.bin_events, self.bin_predicted, strict=True):
            if not samples or events > samples:
                raise ValueError("a calibration bin is empty, or has more events than samples")


class Metrics(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A model's evaluation results on validation data.

    Attributes:
        accuracy: the fraction of correct predictions; see ``has_accuracy``.
        loss: the mean loss per sample; by default the cross entropy, in nats.
        samples: the number of evaluated samples.
        f1, auroc, average_precision: for the second class in binary classification, otherwise the macro average. None
            if the task is not classification, or a class has no samples.
        calibration_error: the expected calibration error (ECE).
        own: the task's custom metrics by name, each averaged over the samples for which it is defined.
        usual: the majority-class baseline: the accuracy of always predicting the most frequent class.
        sensitivity, specificity: in binary classification, the recall of the second and of the first class.
        by_class: the results for each class.
        roc: the curve whose area is ``auroc``.
        scores: in binary classification, the statistics for confidence intervals and calibration.
        averaged_labels: in a site's report of a multi-label task, how many labels its averages cover, unless all.

    ``sensitivity``, ``specificity``, ``by_class`` and ``roc`` are set from protocol 2, for pooled metrics. ``scores``
    is set from protocol 4, for pooled metrics, and in a site's report with ``privacy.site_calibration``.
    """

    accuracy: Accuracy
    loss: Loss
    samples: SampleCount
    f1: Accuracy | None = None
    auroc: Accuracy | None = None
    average_precision: Accuracy | None = None
    calibration_error: Accuracy | None = None
    own: Annotated[dict[MetricName, Loss], Meta(max_length=MAX_METRICS)] = {}
    usual: Accuracy | None = None
    sensitivity: Accuracy | UnsetType = UNSET
    specificity: Accuracy | UnsetType = UNSET
    by_class: ClassResults | UnsetType = UNSET
    roc: RocCurve | UnsetType = UNSET
    scores: ScoreStatistics | UnsetType = UNSET
    averaged_labels: SampleCount | UnsetType = UNSET

    @property
    def has_accuracy(self) -> bool:
        """Whether ``accuracy`` is meaningful. A task without classes may not define it, and then reports 0."""
        has_majority_baseline = self.usual is not None
        return has_majority_baseline or self.accuracy > 0

    def __str__(self) -> str:
        return self.format(margins={})

    def format(self, margins: dict[MetricName, float]) -> str:
        """Format the accuracy and the loss with any margins, and the custom metrics."""

        def with_margin(name: MetricName, value: float) -> str:
            if name in margins:
                return f"{name} {value:.4f} ± {margins[name]:.4f}"
            return f"{name} {value:.4f}"

        parts = []
        if self.has_accuracy:
            parts.append(with_margin("accuracy", self.accuracy))
        parts.append(with_margin("loss", self.loss))
        return ", ".join(parts + self.format_custom("g"))

    def format_custom(self, number_format: str) -> list[str]:
        """Format as many custom metrics as suit a line of text, and count the others."""
        parts = [f"{name} {value:{number_format}}" for name, value in self.own.items()]
        omitted = len(parts) - _MAX_FORMATTED_METRICS
        if omitted > 0:
            parts[_MAX_FORMATTED_METRICS:] = [f"and {omitted} more"]
        return parts


MAX_NORM = 1e50
Norm = Annotated[float, Meta(ge=0.0, le=MAX_NORM)]


class Norms(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The L2 norms of an update's delta from its base model: of its parameters, and of its BatchNorm statistics."""

    parameters: Norm = 0.0
    batch_norm: Norm = 0.0


class SiteReport(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The summary statistics that a site shares by name in one round, with ``privacy.site_metrics = "shared"``.

    Attributes:
        samples: the site's number of training samples.
        metrics: the metrics of the round's base model on the site's validation set; None if the site can't share any.
        norms: the norms of the site's update before any limit is applied, rounded up.
        min_limits: the norm limits that the site retains from its previous round, or else ``norms`` if the study has
            no norm limit. The leader fills them in.
    """

    samples: Annotated[int, Meta(ge=1, le=MAX_SAMPLES)]
    metrics: Metrics | None = None
    norms: Norms = Norms()
    min_limits: Norms = Norms()


class CountedRounds(Struct, frozen=True, forbid_unknown_fields=True):
    """Some rounds of a study: their number, and the versions of the first and the last."""

    count: int
    first: Version
    last: Version

    def __str__(self) -> str:
        if self.count == 1:
            return f"1 round (version {self.first})"
        return f"{self.count:,} rounds (versions {self.first} to {self.last})"


SiteReports = Annotated[dict[NodeName, SiteReport], Meta(max_length=1000)]
EXACT_ENCODING: Final = 2
"""Identifies the secure aggregation encoding (``appliance.federation.secagg.encoding``)."""


class RoundTimes(Struct, frozen=True, forbid_unknown_fields=True):
    """Where a round's time went, on the leader's clock. The rest was spent waiting: for late sites, or on retries.

    Attributes:
        training_s: from the start of the round until the last site reported its update.
        transfer_s: from the start of the delivery that succeeded until the model was proposed. It includes masking,
            encryption and aggregation.
    """

    training_s: Annotated[float, Meta(ge=0.0, le=1e9)]
    transfer_s: Annotated[float, Meta(ge=0.0, le=1e9)]


class GlobalModel(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="GlobalModel"):
    """A committed global model: one entry of a study's lineage, the history of its models (``/v1/lineage``).

    Sites evaluate a model in the following round, before they train it. An entry therefore holds the metrics of its
    *base* model (the one that its round started from), and its own metrics are in the next entry.

    Attributes:
        version: 0 for the initial model, incremented for each later one.
        round: the round that produced it. Rounds are numbered across all studies. A rollback and the commit of an
            initial model each use up a round number.
        term, leader: the consensus term and the node that aggregated it.
        base: the digest of the previous model; None for the initial model.
        members: the number of members when the round closed; if ``privacy.sites`` is set, only its sites count.
        updates: the number of aggregated updates.
        samples: the total number of training samples of those updates.
        committed_at: Unix time on the leader's wall clock; informational, never compared.
        duration_s: the time from the start of the round to the proposal, on the leader's monotonic clock.
        task: the fingerprint that identifies the learning task.
        classes: the number of classes; 0 if the task is not classification.
        judged: the base model's metrics, from the evaluation statistics of all sites; None if there were none.
        absent: the members that did not contribute, with their reasons.
        rolled_back_to: for a rollback, the version that is restored; otherwise None.
        because: the reason for the rollback, such as an operator's request or a drop in the base model's metrics.
        request: the id of the operator's rollback request.
        key_id: the id of the leader's public key to which the updates were encrypted. A round can be opened more than
            once, and this identifies the attempt whose updates were aggregated. Empty if none were.
        is_tally: whether this entry records the final evaluation round. That round produces no model, so the entry
            repeats the study's last one.
        roster: the id of the secure aggregation cohort whose sum produced this model; empty without secure aggregation.
        epsilon: the privacy budget that the study has spent so far; 0 without differential privacy.
        study_digest: binds the entry to its study, since study names can be reused. Present from protocol 2.
        is_better: the sites' vote on whether the base model is better than the best so far; unset without a vote.
        times: the parts of ``duration_s``, from protocol 2. Unset without updates, or if the leader changed in between.
        question: in an analysis, what the sites added. ``digest`` then identifies a ``Transcript``.
        is_unaccounted: true, and otherwise unset, once a site has trained without reporting an epsilon, or has reported
            more than the budget. ``epsilon`` does not cover its rows. From protocol 3.
    """

    study: StudyName
    version: Version
    round: Round
    term: Term
    leader: NodeName
    digest: Digest
    base: Digest | None
    members: Annotated[int, Meta(ge=0, le=100_000)]
    updates: Annotated[int, Meta(ge=0, le=100_000)]
    samples: SampleTotal
    committed_at: WallTime
    duration_s: Annotated[float, Meta(ge=0.0, le=1e9)] = 0.0
    task: Annotated[str, Meta(max_length=300)] = ""
    classes: ClassCount = 0
    judged: Metrics | None = None
    absent: Annotated[dict[NodeName, Absence], Meta(max_length=1000)] = {}
    rolled_back_to: Version | None = None
    because: Annotated[str, Meta(max_length=300)] = ""
    request: RequestId | None = None
    key_id: Annotated[bytes, Meta(max_length=32)] = b""
    is_tally: bool = False
    roster: Annotated[bytes, Meta(max_length=32)] = b""
    epsilon: Epsilon = 0.0
    study_digest: Digest | UnsetType = UNSET
    is_better: bool | UnsetType = UNSET
    times: RoundTimes | UnsetType = UNSET
    question: Question | UnsetType = UNSET
    is_unaccounted: bool | UnsetType = UNSET

    @property
    def waiting_s(self) -> float | None:
        """The part of ``duration_s`` that was neither training nor transfer; None without ``times``."""
        if not self.times:
            return None
        return max(0.0, self.duration_s - self.times.training_s - self.times.transfer_s)

    def with_timestamp(self, now: float) -> "GlobalModel":
        """Return a copy with ``committed_at`` set to ``now``, clamped to the range that all nodes accept."""
        committed_at = min(max(now, 0.0), MAX_WALL_TIME)
        return msgspec.structs.replace(self, committed_at=committed_at)


class MaskedSum(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="LockedSum"):
    """The log entry for a round's masked sum in secure aggregation.

    Once it is committed, the members unmask this sum, and no other sum of the same round.

    Attributes:
        base: the global model from which the updates were trained.
        roster: the id of the ``Cohort`` on which all its members agreed.
        digest: the digest of the masked values.
        members: the sites whose updates are in the sum, sorted.
        holders: the nodes that hold shares of their self-mask seeds, sorted.
        voters: the number of voters, on which the threshold for unmasking depends.
        absent: the members whose updates are not in the sum, with their reasons.
        duration_s: the time from the start of the round to this sum.
        epsilon: the privacy budget that the study has spent so far; 0 without differential privacy.
        reports: the cohort's site reports, or empty if it has none. Unset if the sum has protocol 1's encoding.
    """

    study: StudyName
    round: Round
    term: Term
    leader: NodeName
    base: Digest
    roster: Annotated[bytes, Meta(min_length=32, max_length=32)]
    digest: Digest
    members: Annotated[tuple[NodeName, ...], Meta(max_length=1000)]
    holders: Annotated[tuple[NodeName, ...], Meta(max_length=1000)]
    voters: Annotated[int, Meta(ge=0, le=100_000)]
    absent: Annotated[dict[NodeName, Absence], Meta(max_length=1000)] = {}
    duration_s: Annotated[float, Meta(ge=0.0, le=1e9)] = 0.0
    epsilon: Epsilon = 0.0
    # With one more field, msgspec writes a longer map header, which would change the snapshots of protocol 1.
    reports: SiteReports | UnsetType = UNSET

    @property
    def site_count(self) -> int:
        """The number of sites that could take part. Protocol 1 may list only some of the absent ones."""
        listed = len(self.members) + len(self.absent)
        return listed if self.is_exact else max(self.voters, listed)

    @property
    def is_exact(self) -> bool:
        """Whether the sum has the exact encoding of protocol 2."""
        return self.reports is not UNSET

    @property
    def question(self) -> Question | None:
        """What the sites added, if the study is an analysis; otherwise None."""
        return None

    def for_question(self, question: Question | None) -> "MaskedSum":
        """Return this entry as the sum of an analysis, or unchanged without a question."""
        if question is None:
            return self
        fields = msgspec.structs.asdict(self)
        return AnalysisSum(**fields, asked=question)


class AnalysisSum(MaskedSum, frozen=True, kw_only=True, tag="AnalysisSum"):
    """The masked sum of a round of an analysis. It is a type of its own because ``MaskedSum`` can't gain a field."""

    asked: Question

    @property
    def question(self) -> Question:
        return self.asked


TensorRole = Literal["parameter", "statistic", "counter", "frozen"]
"""A parameter is trained. A statistic follows the data, like BatchNorm's variance. A counter holds integers. A frozen
tensor is a parameter that an earlier study has trained, and that this one leaves unchanged."""


class TensorLayout(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The name, safetensors dtype (such as ``F32``) and shape of one tensor, and its role if its model describes it."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    role: TensorRole | None = None


ModelLayout = tuple[TensorLayout, ...]
"""All tensors of a model, sorted by name. An update must match it exactly."""


MAX_RESIDUAL_BINS = 20


class ResidualBin(Struct, frozen=True, forbid_unknown_fields=True):
    """The residuals (target minus prediction) of validation rows with similar predictions, in the target's unit.

    Attributes:
        predicted: the mean prediction.
        mean, std: the mean and the standard deviation of the residuals.
    """

    rows: SampleCount
    predicted: Loss
    mean: Loss
    std: Loss


class Residuals(Struct, frozen=True, forbid_unknown_fields=True):
    """A regression model's residuals on this site's validation set, by ascending prediction. They stay at the site."""

    model: Digest
    bins: Annotated[tuple[ResidualBin, ...], Meta(max_length=MAX_RESIDUAL_BINS)]


class Gain(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A site's benefit from federated training, measured on its validation set.

    It stays at the site, except for the metrics that a study with ``privacy.site_gains`` shares.

    Attributes:
        model: the digest of the global model that was compared.
        together: the metrics of the global model.
        alone: the metrics of the local model, trained on this site's data only; None if there is none.
        own: the metrics of the personalized ensemble of both models; None if only the global model predicts.
        saved: the reduction in mean loss of the site's predictions, compared with the local model.
        error: the standard error of ``saved``.
        why: a sentence that explains why the site has no local model or no ensemble; otherwise empty.
    """

    model: Digest
    together: Metrics
    alone: Metrics | None = None
    own: Metrics | None = None
    saved: Loss = 0.0
    error: Annotated[float, Meta(ge=0.0, le=1.7976931348623157e308)] = 0.0
    why: Annotated[str, Meta(max_length=1000)] = ""

    @property
    def effective_metrics(self) -> Metrics:
        """The metrics of the predictor that the site uses: the ensemble if there is one, else the global model."""
        ensemble_metrics = self.own
        global_metrics = self.together
        return ensemble_metrics or global_metrics

    @property
    def is_beneficial(self) -> bool | None:
        """Whether federated training beats local-only training here; None if the difference is not significant.

        The threshold is three standard errors. With two, a quarter of the verdicts were wrong in our measurements.
        """
        loss_reduction = self.saved
        standard_error = self.error
        if not standard_error or abs(loss_reduction) <= _SIGNIFICANCE_Z * standard_error:
            return None
        return loss_reduction > 0


_SIGNIFICANCE_Z = 3.0
