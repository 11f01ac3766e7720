"""Model selection: the single place that determines a study's best model, for early stopping and automatic rollback.

Models are compared:

- by the monitored metric, ``rounds.watch``. The loss is used while that metric is uninformative: the accuracy of a
  model that always predicts the majority class only measures the class balance, and some tasks have no accuracy;
- only on nearly the same validation set, which changes when a site is absent;
- only if they are trained: a newly initialized network is never the best model.

With differential privacy, the model with the best value may only have had the luckiest noise. The best model is then
the newest one that is not worse than that value by more than both margins.

If the study shares site metrics, the sites' vote decides instead (``appliance.federation.studies.site_metrics``).

When a site's validation set changes, the pooled metrics so far are outdated. Selection restarts with the next evaluated
model, unless the sites with unchanged validation sets can still vote.

An operator who rolls back to a model has information that the metrics lack. From then on, only that model and the ones
committed after the rollback are candidates.
"""

import copy
from collections import Counter, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from msgspec import UNSET, Struct, UnsetType, structs

from appliance.common.ids import Digest, NodeName, Version
from appliance.protocol.metric_noise import Interval, MetricNoise
from appliance.protocol.metrics import LOSS, MetricSpec, margin_of_error
from appliance.protocol.model_metadata import Metrics

MAX_VALIDATION_SET_DIFFERENCE = 0.1
"""Evaluations are not compared if their validation sets differ by more than this fraction."""
RECENT_EVALUATIONS = 9
"""The best model is chosen on the validation set that is most frequent among this many recent evaluations."""
MAX_GROUPS = 16
MAX_FAILED_ROUNDS = 3
"""The number of invalid sums and automatic rollbacks without a better model, after which a study is paused."""


class EvaluatedModel(Struct, frozen=True):
    """A model with its evaluation metrics.

    Attributes:
        absent: the members that did not take part in the evaluation; None if unknown.
        members: the cluster size at the time.
        is_better: the sites' vote on whether this model is better than the best model; None without a vote.
    """

    version: Version
    digest: Digest
    metrics: Metrics
    absent: frozenset[NodeName] | None = None
    members: int = 1
    is_better: bool | None = None

    def interval(self, metric: MetricSpec, noise: MetricNoise) -> Interval:
        evaluating_sites = self.members - len(self.absent or ())
        return noise.interval(metric, self.metrics, evaluating_sites)

    def is_comparable_to(self, other: "EvaluatedModel") -> bool:
        """Return whether both models were evaluated on nearly the same validation set."""
        fewer, more = sorted((self.metrics.samples, other.metrics.samples))
        sample_difference = 1 - fewer / max(1, more)

        site_difference = 0.0
        if self.absent is not None and other.absent is not None:
            swapped_sites = len(self.absent ^ other.absent) / 2
            site_difference = swapped_sites / max(1, self.members, other.members)

        return max(sample_difference, site_difference) <= MAX_VALIDATION_SET_DIFFERENCE


def without_details(metrics: Metrics) -> Metrics:
    """Return metrics without the results by class, the ROC curve and the calibration, which are most of their size."""
    if metrics.by_class is UNSET and metrics.roc is UNSET and metrics.scores is UNSET:
        return metrics
    return structs.replace(metrics, by_class=UNSET, roc=UNSET, scores=UNSET)


class _SavedEvaluation(Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """An ``EvaluatedModel`` in a snapshot. ``result`` is None if the lineage has that version's digest and metrics."""

    version: Version
    result: tuple[Digest, Metrics] | None
    absent: tuple[NodeName, ...] | None
    members: int
    is_better: bool | None


_SavedRanking = tuple[_SavedEvaluation | None, int, bool]
"""The fields ``best``, ``since_best`` and ``varies`` of a ``_Ranking``, in a snapshot."""


class _SavedGroup(Struct, frozen=True, forbid_unknown_fields=True):
    representative: _SavedEvaluation
    by_monitored: _SavedRanking
    by_loss: _SavedRanking
    beats_baseline: bool
    initial_metrics: Metrics | None
    peaks: tuple[Interval | None, Interval | None] | UnsetType = UNSET


class SavedTracker(Struct, frozen=True, forbid_unknown_fields=True):
    """A ``BestModelTracker`` in a snapshot. A thinned lineage lacks the entries to rebuild the tracker."""

    groups: list[_SavedGroup]
    recent: list[int]
    reference_group: int
    evaluations: list[tuple[_SavedEvaluation, bool]]
    rollback_targets: dict[Digest, int]
    is_outdated: bool | UnsetType = UNSET


ResultLookup = Callable[[Version], tuple[Digest, Metrics] | None]
"""Returns a version's digest and metrics; None if the lineage lacks either."""


def _save_evaluation(evaluated: EvaluatedModel, lookup: ResultLookup) -> _SavedEvaluation:
    result = (evaluated.digest, evaluated.metrics)
    is_in_lineage = lookup(evaluated.version) == result
    absent = None if evaluated.absent is None else tuple(sorted(evaluated.absent))
    return _SavedEvaluation(
        version=evaluated.version,
        result=None if is_in_lineage else result,
        absent=absent,
        members=evaluated.members,
        is_better=evaluated.is_better,
    )


def _restore_evaluation(saved: _SavedEvaluation, lookup: ResultLookup) -> EvaluatedModel:
    result = saved.result or lookup(saved.version)
    if result is None:
        raise ValueError(f"the lineage has no evaluation of version {saved.version}")

    digest, metrics = result
    absent = None if saved.absent is None else frozenset(saved.absent)
    return EvaluatedModel(
        version=saved.version,
        digest=digest,
        metrics=metrics,
        absent=absent,
        members=saved.members,
        is_better=saved.is_better,
    )


@dataclass(slots=True)
class _Ranking:
    """Tracks the best model by one metric.

    Attributes:
        since_best: the number of evaluations since the best model was evaluated.
        varies: whether any two models had different values.
        peak: with noisy metrics, the best value so far.
    """

    metric: MetricSpec
    best: EvaluatedModel | None = None
    since_best: int = 0
    varies: bool = False
    peak: Interval | None = None

    def record(self, evaluated: EvaluatedModel, noise: MetricNoise | None) -> None:
        value = self.metric.get_value(evaluated.metrics)
        if value is None and evaluated.is_better is None:
            return

        best_value = None if self.best is None else self.metric.get_value(self.best.metrics)
        if best_value is not None and value is not None:
            self.varies = self.varies or value != best_value

        # The sites' vote decides. Without a vote, the margins of the noise decide, and without noise, the values.
        is_better = evaluated.is_better
        if noise is not None and value is not None:
            interval = evaluated.interval(self.metric, noise)
            if self.peak is None or self.metric.improvement(value, self.peak.value) > 0:
                self.peak = interval
            if is_better is None:
                is_better = not interval.is_worse_than(self.peak, self.metric)
        elif is_better is None:
            if best_value is None or value is None:
                is_better = True
            else:
                is_better = self.metric.improvement(value, best_value) > 0

        if is_better or self.best is None:
            self.best = evaluated
            self.since_best = 0
        else:
            self.since_best += 1

    def save(self, lookup: ResultLookup) -> _SavedRanking:
        best = None if self.best is None else _save_evaluation(self.best, lookup)
        return best, self.since_best, self.varies

    @classmethod
    def restore(
        cls, saved: _SavedRanking, metric: MetricSpec, peak: Interval | None, lookup: ResultLookup
    ) -> "_Ranking":
        saved_best, since_best, varies = saved
        best = None if saved_best is None else _restore_evaluation(saved_best, lookup)
        return cls(metric=metric, best=best, since_best=since_best, varies=varies, peak=peak)


@dataclass(slots=True)
class _EvaluationGroup:
    """The models that were evaluated on nearly the same validation set.

    Attributes:
        representative: the group's first model. A later model joins the group if it is comparable to the first.
        by_monitored, by_loss: the group's best model by the monitored metric, and by the loss.
        beats_baseline: whether any model was significantly more accurate than the majority-class baseline.
        initial_metrics: the metrics of the study's untrained initial model.
    """

    representative: EvaluatedModel
    by_monitored: _Ranking
    by_loss: _Ranking = field(default_factory=lambda: _Ranking(LOSS))
    beats_baseline: bool = False
    initial_metrics: Metrics | None = None

    def record(self, evaluated: EvaluatedModel, noise: MetricNoise | None) -> None:
        self.by_monitored.record(evaluated, noise)
        self.by_loss.record(evaluated, noise)
        self.beats_baseline = self.beats_baseline or beats_baseline(evaluated.metrics)

    @property
    def ranking(self) -> _Ranking:
        """The ranking by the monitored metric if that is informative; otherwise the ranking by loss."""
        best = self.by_monitored.best
        if best is None:
            return self.by_loss

        has_baseline = best.metrics.usual is not None
        if self.by_monitored.metric.name == "accuracy" and has_baseline:
            return self.by_monitored if self.beats_baseline else self.by_loss
        if self.by_loss.varies and not self.by_monitored.varies:
            return self.by_loss
        return self.by_monitored

    def copy(self) -> "_EvaluationGroup":
        by_monitored = replace(self.by_monitored)
        by_loss = replace(self.by_loss)
        return replace(self, by_monitored=by_monitored, by_loss=by_loss)

    def save(self, lookup: ResultLookup, *, has_noise: bool) -> _SavedGroup:
        peaks = (self.by_monitored.peak, self.by_loss.peak)
        return _SavedGroup(
            representative=_save_evaluation(self.representative, lookup),
            by_monitored=self.by_monitored.save(lookup),
            by_loss=self.by_loss.save(lookup),
            beats_baseline=self.beats_baseline,
            initial_metrics=self.initial_metrics,
            peaks=peaks if has_noise else UNSET,
        )

    @classmethod
    def restore(cls, saved: _SavedGroup, monitored: MetricSpec, lookup: ResultLookup) -> "_EvaluationGroup":
        monitored_peak, loss_peak = saved.peaks or (None, None)
        return cls(
            representative=_restore_evaluation(saved.representative, lookup),
            by_monitored=_Ranking.restore(saved.by_monitored, monitored, monitored_peak, lookup),
            by_loss=_Ranking.restore(saved.by_loss, LOSS, loss_peak, lookup),
            beats_baseline=saved.beats_baseline,
            initial_metrics=saved.initial_metrics,
        )


class _Evaluation(NamedTuple):
    """The first recorded evaluation of a model. ``is_trained`` is False for an untrained initial model."""

    model: EvaluatedModel
    is_trained: bool


class BestModelTracker:
    """Tracks a study's best model. Evaluations must be recorded in commit order."""

    def __init__(self, monitored: MetricSpec, noise: MetricNoise | None = None) -> None:
        self._monitored = monitored
        self._noise = noise
        self.restart()

    def restart(self) -> None:
        """Forget all evaluations."""
        self.is_outdated = False
        """Whether a site's validation set has changed since the best model was evaluated."""
        self._reset()

    def _reset(self) -> None:
        self._groups: list[_EvaluationGroup] = []
        self._recent: deque[int] = deque(maxlen=RECENT_EVALUATIONS)
        """The index of the group of each recent evaluation."""
        self._reference_group = 0
        """The index of the group from which the best model is chosen."""
        self._evaluations: dict[Digest, _Evaluation] = {}
        self._rollback_targets: Counter[Digest] = Counter()

    def copy(self) -> "BestModelTracker":
        """Return an independent copy."""
        other = copy.copy(self)
        other._groups = [group.copy() for group in self._groups]
        other._recent = self._recent.copy()
        other._evaluations = self._evaluations.copy()
        other._rollback_targets = self._rollback_targets.copy()
        return other

    @property
    def candidates(self) -> set[Version]:
        """The versions that are the best model on some validation set, by the monitored metric or by the loss."""
        versions = set()
        for group in self._groups:
            for ranking in (group.by_monitored, group.by_loss):
                if ranking.best is not None:
                    versions.add(ranking.best.version)
        return versions

    def retain(self, digests: Collection[Digest], detailed: Collection[Digest]) -> None:
        """Forget the evaluations of all models but ``digests``, and the details of all but ``detailed``."""
        self._evaluations = {
            digest: evaluation for digest, evaluation in self._evaluations.items() if digest in digests
        }

        for digest, (evaluated, is_trained) in self._evaluations.items():
            if digest in detailed:
                continue
            metrics = without_details(evaluated.metrics)
            had_details = metrics is not evaluated.metrics
            if had_details:
                reduced = structs.replace(evaluated, metrics=metrics)
                self._evaluations[digest] = _Evaluation(model=reduced, is_trained=is_trained)

        targets = {digest: count for digest, count in self._rollback_targets.items() if digest in digests}
        self._rollback_targets = Counter(targets)

    def save(self, lookup: ResultLookup) -> SavedTracker:
        """Return the state for a snapshot."""
        has_noise = self._noise is not None
        groups = [group.save(lookup, has_noise=has_noise) for group in self._groups]

        evaluations = []
        for evaluated, is_trained in self._evaluations.values():
            saved = _save_evaluation(evaluated, lookup)
            evaluations.append((saved, is_trained))

        return SavedTracker(
            groups=groups,
            recent=list(self._recent),
            reference_group=self._reference_group,
            evaluations=evaluations,
            rollback_targets=dict(self._rollback_targets),
            is_outdated=self.is_outdated or UNSET,
        )

    def restore(self, saved: SavedTracker, lookup: ResultLookup) -> None:
        """Replace the state with a result of ``save``. Raises ValueError if ``saved`` does not match the lineage."""
        self._groups = [_EvaluationGroup.restore(group, self._monitored, lookup) for group in saved.groups]
        self._recent = deque(saved.recent, maxlen=RECENT_EVALUATIONS)
        self._reference_group = saved.reference_group

        evaluations = {}
        for saved_evaluation, is_trained in saved.evaluations:
            evaluated = _restore_evaluation(saved_evaluation, lookup)
            evaluations[evaluated.digest] = _Evaluation(model=evaluated, is_trained=is_trained)
        self._evaluations = evaluations

        self._rollback_targets = Counter(saved.rollback_targets)
        self.is_outdated = bool(saved.is_outdated)

    @property
    def _ranking(self) -> _Ranking:
        if not self._groups:
            return _Ranking(metric=self._monitored)
        return self._groups[self._reference_group].ranking

    @property
    def metric(self) -> MetricSpec:
        """The metric by which the models are currently compared."""
        return self._ranking.metric

    @property
    def is_constant(self) -> bool:
        """Whether the monitored metric has had the same value for all trained models."""
        if not self._groups:
            return True
        return not self._groups[self._reference_group].by_monitored.varies

    @property
    def best(self) -> EvaluatedModel | None:
        """The best model; None until a trained model has been evaluated."""
        return self._ranking.best

    @property
    def since_best(self) -> int:
        """The number of evaluations on the same validation set since the best model was evaluated."""
        return self._ranking.since_best

    def get_metrics(self, digest: Digest) -> Metrics | None:
        """Return a model's recorded metrics; None if it has not been evaluated."""
        evaluation = self._evaluations.get(digest)
        return None if evaluation is None else evaluation.model.metrics

    def record(self, evaluated: EvaluatedModel, *, is_trained: bool) -> None:
        """Record an evaluation. ``is_trained`` is False for an untrained initial model."""
        index = self._find_or_add_group(evaluated)
        group = self._groups[index]
        if evaluated.digest in self._evaluations:
            group.by_monitored.since_best += 1  # evaluating the same model again is not an improvement
            group.by_loss.since_best += 1
        elif is_trained:
            group.record(evaluated, self._noise)
        elif group.initial_metrics is None:
            group.initial_metrics = evaluated.metrics
        self._evaluations.setdefault(evaluated.digest, _Evaluation(model=evaluated, is_trained=is_trained))

        self._recent.append(index)
        frequency = Counter(self._recent)
        if frequency[index] > frequency[self._reference_group]:
            self._reference_group = index
        self._prune_groups()

    def _find_or_add_group(self, evaluated: EvaluatedModel) -> int:
        """Return the index of the group in which a model is ranked."""
        has_vote = evaluated.is_better is not None
        if has_vote and self._groups:
            return self._reference_group  # each site has compared the models on its own validation set

        for index, group in enumerate(self._groups):
            if evaluated.is_comparable_to(group.representative):
                return index

        ranking = _Ranking(metric=self._monitored)
        self._groups.append(_EvaluationGroup(representative=evaluated, by_monitored=ranking))
        return len(self._groups) - 1

    def _prune_groups(self) -> None:
        """Drop the groups without a recent evaluation once there are too many."""
        if len(self._groups) <= MAX_GROUPS:
            return

        retained = sorted({*self._recent, self._reference_group})
        new_indices = {old_index: new_index for new_index, old_index in enumerate(retained)}
        self._groups = [self._groups[index] for index in retained]
        self._recent = deque((new_indices[index] for index in self._recent), maxlen=RECENT_EVALUATIONS)
        self._reference_group = new_indices[self._reference_group]

    def on_automatic_rollback(self, digest: Digest) -> None:
        """Record an automatic rollback to the model with this digest."""
        self._rollback_targets[digest] += 1

    def may_restore_best(self, head: Digest) -> bool:
        """Return whether the sites' vote may roll back from ``head`` to the best model.

        A model is restored at most ``MAX_FAILED_ROUNDS`` times, so a study that is resumed after that moves on.
        """
        best = self.best
        if best is None or best.digest == head:
            return False
        return self._rollback_targets[best.digest] < MAX_FAILED_ROUNDS

    def on_operator_rollback(self, digest: Digest) -> None:
        """Record an operator's rollback, which removes all other models from the candidates."""
        evaluation = self._evaluations.get(digest)
        self._reset()
        if evaluation is not None:
            self.record(evaluation.model, is_trained=evaluation.is_trained)

    def rollback_reason(self, head: EvaluatedModel, max_drop: float, *, min_gain: float = 0.0) -> str:
        """Return the reason to roll back from ``head``, the newest model, to the best one; empty if none is due.

        Pooled metrics never cause two rollbacks to the same model.
        """
        # The returned text is committed to the log as ``GlobalModel.because``, and validators recompute and compare it,
        # including those of other releases. It must stay byte for byte.
        group = self._find_rollback_group(head)
        if group is None or self.is_outdated:
            return ""
        best = group.ranking.best
        if best is None or best is not self.best:
            return ""
        if best.digest == head.digest or best.digest in self._rollback_targets:
            return ""

        metric = group.ranking.metric
        margin = 0.0
        if self._noise is not None:
            margin = head.interval(metric, self._noise).margin + best.interval(metric, self._noise).margin
        is_due = is_much_worse(
            metric,
            head=head.metrics,
            best=best.metrics,
            initial=group.initial_metrics,
            max_drop=max_drop,
            margin=margin,
            min_gain=min_gain,
        )
        if not is_due:
            return ""

        best_value = metric.get_value(best.metrics)
        head_value = metric.get_value(head.metrics)
        text = (
            f"{metric.name} went from {best_value:.4g} (version {best.version}) to {head_value:.4g} (version "
            f"{head.version})"
        )
        if not metric.is_proportion:
            return f"{text}, which is no better than at the study's beginning"
        return f"{text}, by more than aggregation.most_drop = {max_drop:g}"

    def _find_rollback_group(self, head: EvaluatedModel) -> _EvaluationGroup | None:
        """Return the first group that is comparable to ``head``; None if there is none.

        If it is unknown which sites evaluated ``head``, only the reference group is considered.
        """
        for index, group in enumerate(self._groups):
            if head.absent is None and index != self._reference_group:
                continue
            if head.is_comparable_to(group.representative):
                return group
        return None


def beats_baseline(metrics: Metrics) -> bool:
    """Return whether a model is significantly more accurate than always predicting the majority class."""
    baseline = metrics.usual
    if baseline is None:
        return False
    return metrics.accuracy > baseline + margin_of_error(baseline, metrics.samples)


def is_much_worse(
    metric: MetricSpec,
    head: Metrics,
    best: Metrics,
    initial: Metrics | None,
    max_drop: float,
    *,
    margin: float = 0.0,
    min_gain: float = 0.0,
) -> bool:
    """Return whether the drop from ``best`` to ``head`` justifies a rollback.

    A proportion, such as the accuracy, must drop by more than ``max_drop`` and the sampling error while the loss rises.
    Any other metric must be no better than for the untrained model, ``initial``, on which ``best`` must have improved
    by more than the fraction ``min_gain``. The drop must also exceed ``margin``, which allows for DP noise.
    A ``max_drop`` of 1 disables rollbacks.
    """
    best_value = metric.get_value(best)
    head_value = metric.get_value(head)
    if best_value is None or head_value is None or max_drop >= 1:
        return False
    if metric.improvement(best_value, head_value) <= margin:
        return False

    if metric.is_proportion:
        sampling_error = margin_of_error(best_value, effective_sample_size(best))
        difference_error = 2**0.5 * sampling_error  # both values have this error
        tolerated_drop = max_drop + difference_error + margin
        return best_value - head_value > tolerated_drop and head.loss > best.loss

    initial_value = None if initial is None else metric.get_value(initial)
    if initial_value is None:
        return False

    required_gain = min_gain
    if min_gain and metric.name != "R2":  # R2 is already relative
        required_gain = min_gain * abs(initial_value)
    head_gain = metric.improvement(head_value, initial_value)
    best_gain = metric.improvement(best_value, initial_value)
    return head_gain <= 0 and best_gain > required_gain


def effective_sample_size(metrics: Metrics) -> float:
    """Return the effective sample size, which shrinks with class imbalance: rare classes dominate most metrics."""
    majority_fraction = metrics.usual
    if majority_fraction is None:
        return float(metrics.samples)
    minority_fraction = 1 - majority_fraction
    return metrics.samples * min(1.0, 2 * minority_fraction)
