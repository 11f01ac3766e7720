"""The lineage of a study: which global models were committed, in which order, and how good each of them is."""

from collections.abc import Iterable, Sequence
from itertools import pairwise

from appliance.common.ids import Digest, Version
from appliance.common.metrics import ACCURACY, MetricSpec
from appliance.common.model_metadata import GlobalModel, Metrics
from appliance.common.settings import Models
from appliance.rounds.best_model import BestModelTracker, EvaluatedModel

KEPT = 10_000
"""Newest models that are remembered: a week of one a minute. So memory and snapshots stay bounded for years."""
MOST = KEPT + 1000
"""How many models are remembered at most; then the oldest are forgotten together."""
_HOUR_S, _DAY_S = 3600, 86_400


class Lineage:
    """The newest committed global models, oldest first; it only grows at its end (invariant 2).

    Every node applies the same consensus entries in the same order. Whether an entry extends the lineage depends on
    nothing but the entries before it, so all nodes take and drop the same ones: two leaders that both proposed a model
    for one round can't fork it.
    """

    def __init__(self, models: Iterable[GlobalModel] = (), measure: MetricSpec = ACCURACY, *, fresh: int = 1) -> None:
        """Begin with what another lineage held.

        Args:
            measure: the one by which models are compared.
            fresh: how many versions, from 0 on, nobody has trained.
        """
        found = list(models)
        self._tally = found.pop() if found and found[-1].is_tally else None
        self._models = found
        self._measure = measure
        self._fresh = fresh
        self._kept: tuple[Models, frozenset[Digest]] | None = None
        self._compare_all()

    def _compare_all(self) -> None:
        self.race = BestModelTracker(self._measure)
        """Which model is the best one, and for how long."""
        self._newest: tuple[GlobalModel, Metrics] | None = None
        self._untrained: set[Digest] = set()
        for model, after in pairwise(self.entries):
            self._compare(model, after)

    def _compare(self, model: GlobalModel, after: GlobalModel) -> None:
        """Take in what an entry says of the model before it, and where it goes back to."""
        if model.version < self._fresh:
            self._untrained.add(model.digest)
        if after.judged is not None:
            self._newest = model, after.judged
            absent = frozenset(after.absent) if after.updates else None
            judged = EvaluatedModel(model.version, model.digest, after.judged, absent, after.members)
            self.race.take(judged, is_trained=model.digest not in self._untrained)
        if after.rolled_back_to is not None and after.request is not None:
            self.race.chosen(after.digest)
        elif after.rolled_back_to is not None and after.digest != after.base:
            self.race.returned(after.digest)

    @property
    def best(self) -> tuple[GlobalModel, Metrics] | None:
        """The best judged model and its metrics; None before one is judged that somebody has trained."""
        found = self.race.judged
        model = None if found is None else self.at(found.version)
        return None if found is None or model is None else (model, found.metrics)

    @property
    def models(self) -> Sequence[GlobalModel]:
        """The newest committed models, ``KEPT`` or some more, oldest first."""
        return self._models

    @property
    def head(self) -> GlobalModel | None:
        """The newest committed model; None before the first."""
        return self._models[-1] if self._models else None

    @property
    def newest(self) -> GlobalModel | None:
        """The newest entry: the last model, or the tally that has judged it."""
        return self._tally or self.head

    @property
    def next_version(self) -> Version:
        """The version to come."""
        return 0 if self.head is None else self.head.version + 1

    @property
    def entries(self) -> list[GlobalModel]:
        """All that another lineage needs to hold the same: the models, and the tally that has judged the last one."""
        return [*self._models, *(() if self._tally is None else (self._tally,))]

    @property
    def judged(self) -> tuple[GlobalModel, Metrics] | None:
        """The newest judged model and its metrics."""
        return self._newest

    def at(self, version: Version) -> GlobalModel | None:
        """Return the entry of a version; None if it is not remembered, or to come."""
        place = version - self._models[0].version if self._models else -1
        return self._models[place] if 0 <= place < len(self._models) else None

    def kept(self, rule: Models) -> frozenset[Digest]:
        """Return the models whose bytes a node keeps: the best one, the newest, and one an hour and a day.

        Hours and days are those in which models were committed. So a leader whose clock is wrong can add a model to
        those that are kept, but can't have the others removed.
        """
        if self._kept is not None and self._kept[0] == rule:
            return self._kept[1]
        newest: dict[Digest, None] = {}
        hours: dict[int, Digest] = {}
        days: dict[int, Digest] = {}
        for model in reversed(self._models):
            if len(newest) < rule.keep:
                newest[model.digest] = None
            if len(hours) < rule.hourly:
                hours.setdefault(int(model.committed_at // _HOUR_S), model.digest)
            if len(days) < rule.daily:
                days.setdefault(int(model.committed_at // _DAY_S), model.digest)
        best = () if self.best is None else (self.best[0].digest,)
        self._kept = rule, frozenset((*newest, *hours.values(), *days.values(), *best))
        return self._kept[1]

    def apply(self, model: GlobalModel) -> bool:
        """Append a committed model if it follows the head, or take in its tally; tell whether it did.

        A model that doesn't follow comes from a leader that was replaced while its proposal was on the way.
        """
        if not self._is_next(model):
            return False
        if self.head is not None:
            self._compare(self.head, model)
        if model.is_tally:
            self._tally = model
        else:
            self._models.append(model)
        if len(self._models) >= MOST:
            del self._models[:-KEPT]
            self._compare_all()  # as on a node that starts from a snapshot of these
        self._kept = None
        return True

    def _is_next(self, model: GlobalModel) -> bool:
        head = self.head
        base = None if head is None else head.digest
        if self._tally is not None or model.base != base:
            return False  # nothing comes after a tally
        if model.is_tally:
            return head is not None and (model.version, model.digest) == (head.version, head.digest)
        if model.rolled_back_to is not None:
            target = self.at(model.rolled_back_to)
            if target is None or target.digest != model.digest:
                return False
        return model.version == self.next_version
