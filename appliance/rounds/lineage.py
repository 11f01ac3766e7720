"""A study's lineage: its committed global models in order, with their metrics."""

from collections.abc import Iterable, Sequence
from itertools import pairwise

from msgspec import UNSET

from appliance.common.ids import Digest, Version
from appliance.common.metrics import ACCURACY, MetricSpec
from appliance.common.model_metadata import GlobalModel, Metrics
from appliance.common.settings import Models
from appliance.rounds.best_model import BestModelTracker, EvaluatedModel

RETAINED_ENTRIES = 10_000
"""The number of entries retained: a week at one model per minute. It bounds memory use and snapshot size."""
MAX_ENTRIES = RETAINED_ENTRIES + 1000
"""The length at which the lineage is trimmed to ``RETAINED_ENTRIES``, in one batch."""
_HOUR_S, _DAY_S = 3600, 86_400


class Lineage:
    """An append-only sequence of a study's most recent committed global models, oldest first.

    Every node applies the same log entries in the same order. Whether an entry extends the lineage depends only on the
    entries before it, so all nodes accept and ignore the same ones. Two leaders that both proposed a model for the same
    round therefore can't fork it.
    """

    def __init__(
        self, models: Iterable[GlobalModel] = (), metric: MetricSpec = ACCURACY, *, untrained_versions: int = 1
    ) -> None:
        """Restore a lineage from the ``entries`` of another one.

        Args:
            metric: the metric by which models are compared.
            untrained_versions: the number of versions at the start of the study that are untrained, and so can't be
                the best model.
        """
        entries = list(models)
        self._final_evaluation = entries.pop() if entries and entries[-1].is_tally else None
        self._models = entries
        self._metric = metric
        self._untrained_versions = untrained_versions
        self._retained_cache: tuple[Models, frozenset[Digest]] | None = None
        self._rebuild_tracker()

    def _rebuild_tracker(self) -> None:
        self.tracker = BestModelTracker(self._metric)
        """Tracks the best model, and the number of evaluations since."""
        self._last_evaluated: tuple[GlobalModel, Metrics] | None = None
        self._untrained: set[Digest] = set()
        for model, successor in pairwise(self.entries):
            self._track(model, successor)

    def _track(self, model: GlobalModel, successor: GlobalModel) -> None:
        """Record the evaluation of ``model`` that ``successor`` carries, and the rollback if ``successor`` is one."""
        if model.version < self._untrained_versions:
            self._untrained.add(model.digest)
        # A statistics round that is repeated yields the untrained network under a later version.
        is_initial = (
            self._untrained_versions > 1 and self._models[0].version == 0 and model.digest == self._models[0].digest
        )
        if is_initial and not model.updates and successor.updates and successor.study_digest is not UNSET:
            self._untrained.add(successor.digest)
        metrics = successor.judged
        if metrics is not None:
            self._last_evaluated = model, metrics
        elif successor.updates and successor.digest == model.digest and successor.study_digest is not UNSET:
            metrics = self.tracker.get_metrics(model.digest)  # a converged study runs out of patience in any case
        if metrics is not None:
            absent = frozenset(successor.absent) if successor.updates else None
            vote = None if successor.is_better is UNSET else successor.is_better
            evaluated = EvaluatedModel(model.version, model.digest, metrics, absent, successor.members, vote)
            self.tracker.record(evaluated, is_trained=self.is_trained(model.digest))
        if successor.rolled_back_to is not None and successor.request is not None:
            self.tracker.on_operator_rollback(successor.digest)
        elif successor.rolled_back_to is not None and successor.digest != successor.base:
            self.tracker.on_automatic_rollback(successor.digest)

    def is_trained(self, digest: Digest) -> bool:
        """Return whether a model that has a successor is more than a newly initialized network."""
        return digest not in self._untrained

    @property
    def best(self) -> tuple[GlobalModel, Metrics] | None:
        """The best model and its metrics; None until a trained model has been evaluated."""
        evaluated = self.tracker.best
        model = None if evaluated is None else self.get(evaluated.version)
        return None if evaluated is None or model is None else (model, evaluated.metrics)

    @property
    def models(self) -> Sequence[GlobalModel]:
        """The most recent committed models, oldest first; fewer than ``MAX_ENTRIES``."""
        return self._models

    @property
    def head(self) -> GlobalModel | None:
        """The newest committed model; None before the first."""
        return self._models[-1] if self._models else None

    @property
    def last_entry(self) -> GlobalModel | None:
        """The newest entry: the final evaluation if there is one, otherwise the head."""
        return self._final_evaluation or self.head

    @property
    def next_version(self) -> Version:
        return 0 if self.head is None else self.head.version + 1

    @property
    def entries(self) -> list[GlobalModel]:
        """All entries needed to restore this lineage: the models, and the final evaluation if there is one."""
        return [*self._models, *(() if self._final_evaluation is None else (self._final_evaluation,))]

    @property
    def last_evaluated(self) -> tuple[GlobalModel, Metrics] | None:
        """The most recently evaluated model and its metrics."""
        return self._last_evaluated

    def get(self, version: Version) -> GlobalModel | None:
        """Return a version's entry; None if it has been trimmed, or does not exist yet."""
        index = version - self._models[0].version if self._models else -1
        return self._models[index] if 0 <= index < len(self._models) else None

    def retained_models(self, policy: Models) -> frozenset[Digest]:
        """Return the models to retain on disk: the best one, the most recent ones, and one per hour and per day.

        Only hours and days in which a model was committed count. A leader with a wrong clock can therefore add a model
        to the retained set, but can't cause the others to be deleted.
        """
        if self._retained_cache is not None and self._retained_cache[0] == policy:
            return self._retained_cache[1]
        newest: dict[Digest, None] = {}
        hours: dict[int, Digest] = {}
        days: dict[int, Digest] = {}
        for model in reversed(self._models):
            if len(newest) < policy.keep:
                newest[model.digest] = None
            if len(hours) < policy.hourly:
                hours.setdefault(int(model.committed_at // _HOUR_S), model.digest)
            if len(days) < policy.daily:
                days.setdefault(int(model.committed_at // _DAY_S), model.digest)
        best = () if self.best is None else (self.best[0].digest,)
        self._retained_cache = policy, frozenset((*newest, *hours.values(), *days.values(), *best))
        return self._retained_cache[1]

    def apply(self, model: GlobalModel) -> bool:
        """Apply a committed model or final evaluation if it extends the head, and return whether it does.

        An entry that does not extend the head comes from a leader that was deposed while its proposal was in flight.
        """
        if not self._extends_head(model):
            return False
        if self.head is not None:
            self._track(self.head, model)
        if model.is_tally:
            self._final_evaluation = model
        else:
            self._models.append(model)
        if len(self._models) >= MAX_ENTRIES:
            del self._models[:-RETAINED_ENTRIES]
            self._rebuild_tracker()  # gives the same state as on a node that restores these entries from a snapshot
        self._retained_cache = None
        return True

    def _extends_head(self, model: GlobalModel) -> bool:
        head = self.head
        base = None if head is None else head.digest
        if self._final_evaluation is not None or model.base != base:
            return False  # no entry can follow the final evaluation
        if model.is_tally:
            return head is not None and (model.version, model.digest) == (head.version, head.digest)
        if model.rolled_back_to is not None:
            target = self.get(model.rolled_back_to)
            if target is None or target.digest != model.digest:
                return False
        return model.version == self.next_version
