"""Model selection: the single place that determines a study's best model, for early stopping and automatic rollback.

Models are compared:

- by the monitored metric, ``rounds.watch``. The loss is used while that metric is uninformative: the accuracy of a
  model that always predicts the majority class only measures the class balance, and some tasks have no accuracy;
- only on nearly the same validation set, which changes when a site is absent;
- only if they are trained: a newly initialized network is never the best model.

An operator who rolls back to a model has information that the metrics lack. From then on, only that model and the ones
committed after the rollback are candidates.
"""

from collections import Counter, deque
from dataclasses import dataclass, field

from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Version
from appliance.common.metrics import LOSS, MetricSpec, by_chance
from appliance.common.model_metadata import Metrics

OTHER_ROWS = 0.1
"""Evaluations are not compared if their validation sets differ by more than this fraction."""
RECENT = 9
"""The reference validation set is the most frequent one among this many latest evaluations."""
MOST_GROUPS = 16


class EvaluatedModel(Struct, frozen=True):
    """A model with its evaluation metrics.

    Attributes:
        absent: the members that did not take part in the evaluation; None if unknown.
        members: the cluster size at the time.
    """

    version: Version
    digest: Digest
    metrics: Metrics
    absent: frozenset[NodeName] | None = None
    members: int = 1

    def has_rows_of(self, other: "EvaluatedModel") -> bool:
        """Return whether both models were evaluated on nearly the same validation set."""
        fewer, more = sorted((self.metrics.samples, other.metrics.samples))
        moved = 0.0
        if self.absent is not None and other.absent is not None:
            moved = len(self.absent ^ other.absent) / 2 / max(1, self.members, other.members)
        return max(1 - fewer / max(1, more), moved) <= OTHER_ROWS


@dataclass(slots=True)
class _Race:
    """Tracks the best model by one metric.

    Attributes:
        since_best: the number of evaluations since the best one.
        varies: whether any two models had different values.
    """

    measure: MetricSpec
    best: EvaluatedModel | None = None
    since: int = 0
    varies: bool = False

    def take(self, judged: EvaluatedModel) -> None:
        value = self.measure.value_of(judged.metrics)
        if value is None:
            return
        best = None if self.best is None else self.measure.value_of(self.best.metrics)
        if best is not None:
            self.varies = self.varies or value != best
        self.since += 1
        if best is None or self.measure.gain(value, best) > 0:
            self.best, self.since = judged, 0


@dataclass(slots=True)
class _Rows:
    """The models that were evaluated on nearly the same validation set.

    Attributes:
        representative: the first of them.
        beats_baseline: whether any of them was significantly more accurate than the majority-class baseline.
        initial_metrics: the metrics of the study's untrained initial model.
    """

    example: EvaluatedModel
    watched: _Race
    by_loss: _Race = field(default_factory=lambda: _Race(LOSS))
    beats_guessing: bool = False
    began: Metrics | None = None

    def take(self, judged: EvaluatedModel) -> None:
        self.watched.take(judged)
        self.by_loss.take(judged)
        metrics = judged.metrics
        if metrics.usual is not None:
            least = metrics.usual + by_chance(metrics.usual, metrics.samples)
            self.beats_guessing = self.beats_guessing or metrics.accuracy > least

    @property
    def race(self) -> _Race:
        """The ranking by the monitored metric if that is informative; otherwise the ranking by loss."""
        best = self.watched.best
        if best is None:
            return self.by_loss
        if self.watched.measure.name == "accuracy" and best.metrics.usual is not None:
            return self.watched if self.beats_guessing else self.by_loss
        return self.watched if self.watched.varies or not self.by_loss.varies else self.by_loss


class BestModelTracker:
    """Tracks a study's best model. Evaluations must be recorded in commit order."""

    def __init__(self, watch: MetricSpec) -> None:
        self._watch = watch
        self._begin()

    def _begin(self) -> None:
        self._groups: list[_Rows] = []
        self._recent: deque[int] = deque(maxlen=RECENT)
        self._usual = 0
        self._known: dict[Digest, tuple[EvaluatedModel, bool]] = {}
        self._returned: set[Digest] = set()

    @property
    def _race(self) -> _Race:
        return self._groups[self._usual].race if self._groups else _Race(self._watch)

    @property
    def measure(self) -> MetricSpec:
        """The metric by which the models are currently compared."""
        return self._race.measure

    @property
    def judged(self) -> EvaluatedModel | None:
        """The best model; None until a trained model has been evaluated."""
        return self._race.best

    @property
    def since(self) -> int:
        """The number of evaluations since the best one, on the same validation set."""
        return self._race.since

    def known(self, digest: Digest) -> Metrics | None:
        """Return a model's recorded metrics; None if it has not been evaluated."""
        found = self._known.get(digest)
        return None if found is None else found[0].metrics

    def take(self, judged: EvaluatedModel, *, is_trained: bool) -> None:
        """Record an evaluation. ``is_trained`` is False for an untrained initial model."""
        place = next((place for place, rows in enumerate(self._groups) if judged.has_rows_of(rows.example)), None)
        if place is None:
            self._groups.append(_Rows(judged, _Race(self._watch)))
            place = len(self._groups) - 1
        rows = self._groups[place]
        if judged.digest in self._known:
            rows.watched.since += 1  # evaluating the same model again is not an improvement
            rows.by_loss.since += 1
        elif is_trained:
            rows.take(judged)
        else:
            rows.began = rows.began or judged.metrics
        self._known.setdefault(judged.digest, (judged, is_trained))
        self._recent.append(place)
        often = Counter(self._recent)
        if often[place] > often[self._usual]:
            self._usual = place
        self._forget_rows()

    def _forget_rows(self) -> None:
        """Drop the groups without a recent evaluation once there are too many."""
        if len(self._groups) <= MOST_GROUPS:
            return
        kept = sorted({*self._recent, self._usual})
        places = {before: now for now, before in enumerate(kept)}
        self._groups = [self._groups[place] for place in kept]
        self._recent = deque((places[place] for place in self._recent), maxlen=RECENT)
        self._usual = places[self._usual]

    def returned(self, digest: Digest) -> None:
        """Record an automatic rollback. Each model is the target of at most one."""
        self._returned.add(digest)

    def chosen(self, digest: Digest) -> None:
        """Record an operator's rollback, which removes all other models from the candidates."""
        known = self._known.get(digest)
        self._begin()
        if known is not None:
            self.take(known[0], is_trained=known[1])

    def fallen(self, head: EvaluatedModel, most_drop: float) -> str:
        """Return the reason to roll back from the head to the best model; empty if no rollback is due.

        The cluster never rolls back twice to the same model. A drop in a proportion, such as the accuracy, is tolerated
        as long as the loss is no higher than the best model's.
        """
        # The returned text is committed to the log as ``GlobalModel.because``, and validators recompute and compare it,
        # including those of other releases. It must stay byte for byte.
        groups = self._groups if head.absent is not None else self._groups[self._usual : self._usual + 1]
        rows = next((rows for rows in groups if head.has_rows_of(rows.example)), None)
        best = None if rows is None else rows.race.best
        if rows is None or best is None or best is not self.judged or most_drop >= 1:
            return ""
        if best.digest == head.digest or best.digest in self._returned:
            return ""
        measure = rows.race.measure
        was, present = measure.value_of(best.metrics), measure.value_of(head.metrics)
        if was is None or present is None:
            return ""
        text = f"{measure.name} went from {was:.4g} (version {best.version}) to {present:.4g} (version {head.version})"
        if not measure.is_share:
            began = None if rows.began is None else measure.value_of(rows.began)
            is_lost = began is not None and measure.gain(present, began) <= 0 < measure.gain(was, began)
            return f"{text}, which is no better than at the study's beginning" if is_lost else ""
        noise = 2**0.5 * by_chance(was, _rarest(best.metrics))
        if was - present <= most_drop + noise or head.metrics.loss <= best.metrics.loss:
            return ""
        return f"{text}, by more than aggregation.most_drop = {most_drop:g}"


def _rarest(metrics: Metrics) -> float:
    """Return the effective sample size, which shrinks with class imbalance: rare classes dominate most metrics."""
    return metrics.samples * (1.0 if metrics.usual is None else min(1.0, 2 * (1 - metrics.usual)))
