"""Model selection: the single place that determines a study's best model, for early stopping and automatic rollback.

Models are compared:

- by the monitored metric, ``rounds.watch``. The loss is used while that metric is uninformative: the accuracy of a
  model that always predicts the majority class only measures the class balance, and some tasks have no accuracy;
- only on nearly the same validation set, which changes when a site is absent;
- only if they are trained: a newly initialized network is never the best model.

With differential privacy, the model with the best value may only have had the luckiest noise. The best model is then
the newest one that is not worse than that value by more than both margins.

If the study shares site metrics, the sites' vote decides instead (``appliance.federation.studies.site_metrics``).

An operator who rolls back to a model has information that the metrics lack. From then on, only that model and the ones
committed after the rollback are candidates.
"""

import copy
from collections import Counter, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace

from msgspec import UNSET, Struct, UnsetType, structs

from appliance.common.ids import Digest, NodeName, Version
from appliance.protocol.metric_noise import Interval, MetricNoise
from appliance.protocol.metrics import LOSS, MetricSpec, margin_of_error
from appliance.protocol.model_metadata import Metrics

MAX_VALIDATION_SET_DIFFERENCE = 0.1
"""Evaluations are not compared if their validation sets differ by more than this fraction."""
RECENT_EVALUATIONS = 9
"""The number of recent evaluations whose most frequent validation set is the one on which the best model is chosen."""
MAX_GROUPS = 16
MAX_FAILED_ROUNDS = 3
"""The number of invalid sums and automatic rollbacks without a better model, after which a study is paused."""


class EvaluatedModel(Struct, frozen=True):
    """A model with its evaluation metrics.

    Attributes:
        absent: the members that did not take part in the evaluation; None if unknown.
        members: the cluster size at the time.
        is_better: the sites' vote on whether it is better than the best model; None without a vote.
    """

    version: Version
    digest: Digest
    metrics: Metrics
    absent: frozenset[NodeName] | None = None
    members: int = 1
    is_better: bool | None = None

    def interval(self, metric: MetricSpec, noise: MetricNoise) -> Interval:
        return noise.interval(metric, self.metrics, self.members - len(self.absent or ()))

    def is_comparable_to(self, other: "EvaluatedModel") -> bool:
        """Return whether both models were evaluated on nearly the same validation set."""
        fewer, more = sorted((self.metrics.samples, other.metrics.samples))
        changed_sites = 0.0
        if self.absent is not None and other.absent is not None:
            changed_sites = len(self.absent ^ other.absent) / 2 / max(1, self.members, other.members)
        return max(1 - fewer / max(1, more), changed_sites) <= MAX_VALIDATION_SET_DIFFERENCE


def without_details(metrics: Metrics) -> Metrics:
    """Return metrics without the results by class and the ROC curve, which make up most of their size."""
    has_details = metrics.by_class is not UNSET or metrics.roc is not UNSET
    return structs.replace(metrics, by_class=UNSET, roc=UNSET) if has_details else metrics


class _SavedEvaluation(Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """An ``EvaluatedModel`` in a snapshot. ``result`` is None if the lineage has that version's digest and metrics."""

    version: Version
    result: tuple[Digest, Metrics] | None
    absent: tuple[NodeName, ...] | None
    members: int
    is_better: bool | None


_SavedRanking = tuple[_SavedEvaluation | None, int, bool]


class _SavedGroup(Struct, frozen=True, forbid_unknown_fields=True):
    representative: _SavedEvaluation
    by_monitored: _SavedRanking
    by_loss: _SavedRanking
    beats_baseline: bool
    initial_metrics: Metrics | None
    peaks: tuple[Interval | None, Interval | None] | UnsetType = UNSET


class SavedTracker(Struct, frozen=True, forbid_unknown_fields=True):
    """A ``BestModelTracker`` in a snapshot. A thinned lineage lacks the entries to compute it again."""

    groups: list[_SavedGroup]
    recent: list[int]
    reference_group: int
    evaluations: list[tuple[_SavedEvaluation, bool]]
    rollback_targets: dict[Digest, int]


ResultLookup = Callable[[Version], tuple[Digest, Metrics] | None]
"""Returns a version's digest and metrics, if the lineage has them."""


@dataclass(slots=True)
class _Ranking:
    """Tracks the best model by one metric.

    Attributes:
        since_best: the number of evaluations since the best one.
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
        best = None if self.best is None else self.metric.get_value(self.best.metrics)
        if best is not None and value is not None:
            self.varies = self.varies or value != best
        self.since_best += 1
        is_better = evaluated.is_better
        if noise is not None and value is not None:
            interval = evaluated.interval(self.metric, noise)
            if self.peak is None or self.metric.improvement(value, self.peak.value) > 0:
                self.peak = interval
            if is_better is None:
                is_better = not interval.is_worse_than(self.peak, self.metric)
        if is_better is None:
            is_better = best is None or value is None or self.metric.improvement(value, best) > 0
        if is_better or self.best is None:
            self.best, self.since_best = evaluated, 0


@dataclass(slots=True)
class _EvaluationGroup:
    """The models that were evaluated on nearly the same validation set.

    Attributes:
        representative: the group's first model. A later model joins the group if it is comparable to this one.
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
        if self.by_monitored.metric.name == "accuracy" and best.metrics.usual is not None:
            return self.by_monitored if self.beats_baseline else self.by_loss
        return self.by_monitored if self.by_monitored.varies or not self.by_loss.varies else self.by_loss


class BestModelTracker:
    """Tracks a study's best model. Evaluations must be recorded in commit order."""

    def __init__(self, monitored: MetricSpec, noise: MetricNoise | None = None) -> None:
        self._monitored, self._noise = monitored, noise
        self._reset()

    def _reset(self) -> None:
        self._groups: list[_EvaluationGroup] = []
        self._recent: deque[int] = deque(maxlen=RECENT_EVALUATIONS)
        self._reference_group = 0
        self._evaluations: dict[Digest, tuple[EvaluatedModel, bool]] = {}
        self._rollback_targets: Counter[Digest] = Counter()

    def copy(self) -> "BestModelTracker":
        """Return an independent copy."""
        other = copy.copy(self)
        other._groups = [
            replace(group, by_monitored=replace(group.by_monitored), by_loss=replace(group.by_loss))
            for group in self._groups
        ]
        other._recent, other._evaluations = self._recent.copy(), self._evaluations.copy()
        other._rollback_targets = self._rollback_targets.copy()
        return other

    @property
    def candidates(self) -> set[Version]:
        """The versions that are the best model, or become it if another validation set or metric decides."""
        rankings = (ranking for group in self._groups for ranking in (group.by_monitored, group.by_loss))
        return {ranking.best.version for ranking in rankings if ranking.best is not None}

    def retain(self, digests: Collection[Digest], detailed: Collection[Digest]) -> None:
        """Forget the evaluations of all models but ``digests``, and the details of all but ``detailed``."""
        self._evaluations = {digest: each for digest, each in self._evaluations.items() if digest in digests}
        for digest, (evaluated, is_trained) in self._evaluations.items():
            if digest not in detailed and (metrics := without_details(evaluated.metrics)) is not evaluated.metrics:
                self._evaluations[digest] = structs.replace(evaluated, metrics=metrics), is_trained
        self._rollback_targets = Counter({d: count for d, count in self._rollback_targets.items() if d in digests})

    def save(self, lookup: ResultLookup) -> SavedTracker:
        """Return the state for a snapshot."""

        def save(each: EvaluatedModel) -> _SavedEvaluation:
            result, absent = (each.digest, each.metrics), None if each.absent is None else tuple(sorted(each.absent))
            is_known = lookup(each.version) == result
            return _SavedEvaluation(each.version, None if is_known else result, absent, each.members, each.is_better)

        def ranking(each: _Ranking) -> _SavedRanking:
            return None if each.best is None else save(each.best), each.since_best, each.varies

        groups = [
            _SavedGroup(
                save(g.representative),
                ranking(g.by_monitored),
                ranking(g.by_loss),
                g.beats_baseline,
                g.initial_metrics,
                UNSET if self._noise is None else (g.by_monitored.peak, g.by_loss.peak),
            )
            for g in self._groups
        ]
        evaluations = [(save(evaluated), is_trained) for evaluated, is_trained in self._evaluations.values()]
        return SavedTracker(groups, [*self._recent], self._reference_group, evaluations, {**self._rollback_targets})

    def restore(self, saved: SavedTracker, lookup: ResultLookup) -> None:
        """Replace the state with a result of ``save``. Raises ValueError if it does not match the lineage."""

        def load(each: _SavedEvaluation) -> EvaluatedModel:
            if (result := each.result or lookup(each.version)) is None:
                raise ValueError(f"the lineage has no evaluation of version {each.version}")
            absent = None if each.absent is None else frozenset(each.absent)
            return EvaluatedModel(each.version, *result, absent, each.members, each.is_better)

        def ranking(metric: MetricSpec, each: _SavedRanking, peak: Interval | None) -> _Ranking:
            return _Ranking(metric, None if each[0] is None else load(each[0]), each[1], each[2], peak)

        self._groups = [
            _EvaluationGroup(
                load(group.representative),
                ranking(self._monitored, group.by_monitored, group.peaks[0] if group.peaks else None),
                ranking(LOSS, group.by_loss, group.peaks[1] if group.peaks else None),
                group.beats_baseline,
                group.initial_metrics,
            )
            for group in saved.groups
        ]
        self._recent, self._reference_group = deque(saved.recent, maxlen=RECENT_EVALUATIONS), saved.reference_group
        evaluations = ((load(each), is_trained) for each, is_trained in saved.evaluations)
        self._evaluations = {each[0].digest: each for each in evaluations}
        self._rollback_targets = Counter(saved.rollback_targets)

    @property
    def _ranking(self) -> _Ranking:
        return self._groups[self._reference_group].ranking if self._groups else _Ranking(self._monitored)

    @property
    def metric(self) -> MetricSpec:
        """The metric by which the models are currently compared."""
        return self._ranking.metric

    @property
    def is_constant(self) -> bool:
        """Whether the monitored metric has had the same value for all trained models."""
        return not (self._groups and self._groups[self._reference_group].by_monitored.varies)

    @property
    def best(self) -> EvaluatedModel | None:
        """The best model; None until a trained model has been evaluated."""
        return self._ranking.best

    @property
    def since_best(self) -> int:
        """The number of evaluations since the best one, on the same validation set."""
        return self._ranking.since_best

    def get_metrics(self, digest: Digest) -> Metrics | None:
        """Return a model's recorded metrics; None if it has not been evaluated."""
        evaluation = self._evaluations.get(digest)
        return None if evaluation is None else evaluation[0].metrics

    def record(self, evaluated: EvaluatedModel, *, is_trained: bool) -> None:
        """Record an evaluation. ``is_trained`` is False for an untrained initial model."""
        index = next(
            (index for index, group in enumerate(self._groups) if evaluated.is_comparable_to(group.representative)),
            None,
        )
        if evaluated.is_better is not None and self._groups:
            index = self._reference_group  # each site has compared the models on its own validation set
        if index is None:
            self._groups.append(_EvaluationGroup(evaluated, _Ranking(self._monitored)))
            index = len(self._groups) - 1
        group = self._groups[index]
        if evaluated.digest in self._evaluations:
            group.by_monitored.since_best += 1  # evaluating the same model again is not an improvement
            group.by_loss.since_best += 1
        elif is_trained:
            group.record(evaluated, self._noise)
        else:
            group.initial_metrics = group.initial_metrics or evaluated.metrics
        self._evaluations.setdefault(evaluated.digest, (evaluated, is_trained))
        self._recent.append(index)
        frequency = Counter(self._recent)
        if frequency[index] > frequency[self._reference_group]:
            self._reference_group = index
        self._prune_groups()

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
        """Record an automatic rollback."""
        self._rollback_targets[digest] += 1

    def may_restore_best(self, head: Digest) -> bool:
        """Return whether the sites' vote may roll back from ``head``. A study that is resumed moves on instead."""
        best = self.best
        return best is not None and best.digest != head and self._rollback_targets[best.digest] < MAX_FAILED_ROUNDS

    def on_operator_rollback(self, digest: Digest) -> None:
        """Record an operator's rollback, which removes all other models from the candidates."""
        evaluation = self._evaluations.get(digest)
        self._reset()
        if evaluation is not None:
            self.record(evaluation[0], is_trained=evaluation[1])

    def rollback_reason(self, head: EvaluatedModel, max_drop: float, *, min_gain: float = 0.0) -> str:
        """Return the reason to roll back from ``head``, the newest model, to the best one; empty if none is due.

        Pooled metrics never cause two rollbacks to the same model.
        """
        # The returned text is committed to the log as ``GlobalModel.because``, and validators recompute and compare it,
        # including those of other releases. It must stay byte for byte.
        groups = (
            self._groups if head.absent is not None else self._groups[self._reference_group : self._reference_group + 1]
        )
        group = next((group for group in groups if head.is_comparable_to(group.representative)), None)
        best = None if group is None else group.ranking.best
        if group is None or best is None or best is not self.best:
            return ""
        if best.digest == head.digest or best.digest in self._rollback_targets:
            return ""
        metric = group.ranking.metric
        best_value, head_value = metric.get_value(best.metrics), metric.get_value(head.metrics)
        margin = 0.0 if self._noise is None else sum(each.interval(metric, self._noise).margin for each in (head, best))
        if not is_much_worse(
            metric, head.metrics, best.metrics, group.initial_metrics, max_drop, margin=margin, min_gain=min_gain
        ):
            return ""
        text = (
            f"{metric.name} went from {best_value:.4g} (version {best.version}) to {head_value:.4g} (version "
            f"{head.version})"
        )
        if not metric.is_proportion:
            return f"{text}, which is no better than at the study's beginning"
        return f"{text}, by more than aggregation.most_drop = {max_drop:g}"


def beats_baseline(metrics: Metrics) -> bool:
    """Return whether a model is significantly more accurate than always predicting the majority class."""
    usual = metrics.usual
    return usual is not None and metrics.accuracy > usual + margin_of_error(usual, metrics.samples)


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
    Any other metric must be no better than that of the untrained model, ``initial``. The drop must also exceed
    ``margin``, which allows for DP noise.
    """
    best_value, head_value = metric.get_value(best), metric.get_value(head)
    if best_value is None or head_value is None or max_drop >= 1:
        return False
    if metric.improvement(best_value, head_value) <= margin:
        return False
    if not metric.is_proportion:
        start = None if initial is None else metric.get_value(initial)
        if start is None:
            return False
        if min_gain and metric.name != "R2":  # R2 is already relative
            min_gain *= abs(start)
        return metric.improvement(head_value, start) <= 0 and metric.improvement(best_value, start) > min_gain
    noise = 2**0.5 * margin_of_error(best_value, _effective_sample_size(best))
    return best_value - head_value > max_drop + noise + margin and head.loss > best.loss


def _effective_sample_size(metrics: Metrics) -> float:
    """Return the effective sample size, which shrinks with class imbalance: rare classes dominate most metrics."""
    return metrics.samples * (1.0 if metrics.usual is None else min(1.0, 2 * (1 - metrics.usual)))
