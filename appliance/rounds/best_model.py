"""Decides which model of a study is the best one. Nothing else does.

Models are compared only by what can be compared:

- by one measure: the one that ``rounds.watch`` names. While that tells nothing, by the loss: the accuracy of a model
  that always gives the most common answer says only how common that is, and some tasks have no accuracy;
- on much the same rows: without a site, its rows are missing, too;
- once somebody has trained them: a fresh network is no achievement.

An operator who goes back to a model has seen something that the figures don't show. From then on only that model and
later ones count.
"""

from collections import Counter, deque
from dataclasses import dataclass, field

from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Version
from appliance.common.metrics import LOSS, MetricSpec, by_chance
from appliance.common.model_metadata import Metrics

OTHER_ROWS = 0.1
"""Judgements whose rows differ by a greater share are not compared."""
RECENT = 9
"""The usual rows are the most frequent ones among this many latest judgements."""
MOST_GROUPS = 16


class EvaluatedModel(Struct, frozen=True):
    """A model, and how good it is.

    Attributes:
        absent: the members whose rows are not among those it was judged on; None if nobody knows.
        members: how many there were.
    """

    version: Version
    digest: Digest
    metrics: Metrics
    absent: frozenset[NodeName] | None = None
    members: int = 1

    def has_rows_of(self, other: "EvaluatedModel") -> bool:
        """Tell whether both were judged on much the same rows."""
        fewer, more = sorted((self.metrics.samples, other.metrics.samples))
        moved = 0.0
        if self.absent is not None and other.absent is not None:
            moved = len(self.absent ^ other.absent) / 2 / max(1, self.members, other.members)
        return max(1 - fewer / max(1, more), moved) <= OTHER_ROWS


@dataclass(slots=True)
class _Race:
    """The models by one measure.

    Attributes:
        since: how many were judged after the best one.
        varies: whether two models had different values.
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
    """All models that were judged on much the same rows.

    Attributes:
        example: the first of them.
        beats_guessing: whether a model was right more often than one that always gives the most common answer.
        began: how good the model was with which the study began.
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
        """The race that tells the models apart."""
        best = self.watched.best
        if best is None:
            return self.by_loss
        if self.watched.measure.name == "accuracy" and best.metrics.usual is not None:
            return self.watched if self.beats_guessing else self.by_loss
        return self.watched if self.watched.varies or not self.by_loss.varies else self.by_loss


class BestModelTracker:
    """Takes in each judgement of a study's models, in their order."""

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
        """The measure that compares the models now."""
        return self._race.measure

    @property
    def judged(self) -> EvaluatedModel | None:
        """The best model; None before one is judged that somebody has trained."""
        return self._race.best

    @property
    def since(self) -> int:
        """How many models were judged after the best one, on the same rows."""
        return self._race.since

    def known(self, digest: Digest) -> Metrics | None:
        """Return how good a model was found to be; None if nobody has judged it."""
        found = self._known.get(digest)
        return None if found is None else found[0].metrics

    def take(self, judged: EvaluatedModel, *, is_trained: bool) -> None:
        """A model was judged. ``is_trained``: it is not the one with which the study began."""
        place = next((place for place, rows in enumerate(self._groups) if judged.has_rows_of(rows.example)), None)
        if place is None:
            self._groups.append(_Rows(judged, _Race(self._watch)))
            place = len(self._groups) - 1
        rows = self._groups[place]
        if judged.digest in self._known:
            rows.watched.since += 1  # the same model again is no progress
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
        """Forget rows on which no model was judged lately."""
        if len(self._groups) <= MOST_GROUPS:
            return
        kept = sorted({*self._recent, self._usual})
        places = {before: now for now, before in enumerate(kept)}
        self._groups = [self._groups[place] for place in kept]
        self._recent = deque((places[place] for place in self._recent), maxlen=RECENT)
        self._usual = places[self._usual]

    def returned(self, digest: Digest) -> None:
        """The cluster went back to a model by itself, which it does only once."""
        self._returned.add(digest)

    def chosen(self, digest: Digest) -> None:
        """An operator went back to a model: all other models, earlier and later ones, are out of the race."""
        known = self._known.get(digest)
        self._begin()
        if known is not None:
            self.take(known[0], is_trained=known[1])

    def fallen(self, head: EvaluatedModel, most_drop: float) -> str:
        """Say why the cluster should go back from its newest model to the best one; nothing if it should not.

        Not twice to the same model, and not while the loss is lower than the best one's.
        """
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
    """Return how many rows decide: in any measure but the accuracy, the rarer answers weigh as much as all."""
    return metrics.samples * (1.0 if metrics.usual is None else min(1.0, 2 * (1 - metrics.usual)))
