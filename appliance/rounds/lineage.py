"""A study's lineage: its committed global models in order, with their metrics."""

from collections.abc import Iterable, Sequence
from itertools import pairwise

from appliance.common.ids import Digest, Version
from appliance.common.metrics import ACCURACY, MetricSpec
from appliance.common.model_metadata import GlobalModel, Metrics
from appliance.common.settings import Models
from appliance.rounds.best_model import BestModelTracker, EvaluatedModel

KEPT = 10_000
"""The number of entries retained: a week at one model per minute. It bounds memory use and snapshot size."""
MOST = KEPT + 1000
"""The length at which the lineage is trimmed to ``RETAINED_ENTRIES``, in one batch."""
_HOUR_S, _DAY_S = 3600, 86_400


class Lineage:
    """An append-only sequence of the most recent committed global models, oldest first (invariant 2).

    Every node applies the same log entries in the same order. Whether an entry extends the lineage depends only on the
    entries before it, so all nodes accept and ignore the same ones. Two leaders that both proposed a model for the same
    round therefore can't fork it.
    """

    def __init__(self, models: Iterable[GlobalModel] = (), measure: MetricSpec = ACCURACY, *, fresh: int = 1) -> None:
        """Restore a lineage from the ``entries`` of another one.

        Args:
            metric: the metric by which models are compared.
            untrained_versions: the number of initial versions that are untrained.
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
        """Tracks the best model, and the number of evaluations since."""
        self._newest: tuple[GlobalModel, Metrics] | None = None
        self._untrained: set[Digest] = set()
        for model, after in pairwise(self.entries):
            self._compare(model, after)

    def _compare(self, model: GlobalModel, after: GlobalModel) -> None:
        """Record the evaluation of ``model`` that ``successor`` carries, and the rollback if ``successor`` is one."""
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
        """The best model and its metrics; None until a trained model has been evaluated."""
        found = self.race.judged
        model = None if found is None else self.at(found.version)
        return None if found is None or model is None else (model, found.metrics)

    @property
    def models(self) -> Sequence[GlobalModel]:
        """The most recent committed models, oldest first; fewer than ``MAX_ENTRIES``."""
        return self._models

    @property
    def head(self) -> GlobalModel | None:
        """The newest committed model; None before the first."""
        return self._models[-1] if self._models else None

    @property
    def newest(self) -> GlobalModel | None:
        """The newest entry: the final evaluation if there is one, otherwise the head."""
        return self._tally or self.head

    @property
    def next_version(self) -> Version:
        return 0 if self.head is None else self.head.version + 1

    @property
    def entries(self) -> list[GlobalModel]:
        """All entries needed to restore this lineage: the models, and the final evaluation if there is one."""
        return [*self._models, *(() if self._tally is None else (self._tally,))]

    @property
    def judged(self) -> tuple[GlobalModel, Metrics] | None:
        """The most recently evaluated model and its metrics."""
        return self._newest

    def at(self, version: Version) -> GlobalModel | None:
        """Return a version's entry; None if it has been trimmed, or does not exist yet."""
        place = version - self._models[0].version if self._models else -1
        return self._models[place] if 0 <= place < len(self._models) else None

    def kept(self, rule: Models) -> frozenset[Digest]:
        """Return the models to retain on disk: the best one, the most recent ones, and one per hour and per day.

        Only hours and days in which a model was committed count. A leader with a wrong clock can therefore add a model
        to the retained set, but can't cause the others to be deleted.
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
        """Apply a committed model or final evaluation if it extends the head, and return whether it does.

        An entry that does not extend the head comes from a leader that was deposed while its proposal was in flight.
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
            self._compare_all()  # gives the same state as on a node that restores these entries from a snapshot
        self._kept = None
        return True

    def _is_next(self, model: GlobalModel) -> bool:
        head = self.head
        base = None if head is None else head.digest
        if self._tally is not None or model.base != base:
            return False  # no entry can follow the final evaluation
        if model.is_tally:
            return head is not None and (model.version, model.digest) == (head.version, head.digest)
        if model.rolled_back_to is not None:
            target = self.at(model.rolled_back_to)
            if target is None or target.digest != model.digest:
                return False
        return model.version == self.next_version
