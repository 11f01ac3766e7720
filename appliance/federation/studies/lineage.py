"""A study's lineage: its committed global models in order, with their metrics."""

import copy
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice, pairwise
from operator import attrgetter

from msgspec import UNSET, Struct
from msgspec.structs import replace

from appliance.common.ids import Digest, Version
from appliance.federation.studies.best_model import BestModelTracker, EvaluatedModel, SavedTracker, without_details
from appliance.federation.studies.retention import select_models
from appliance.protocol.metric_noise import MetricNoise
from appliance.protocol.metrics import ACCURACY, MetricSpec
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.settings import Models

RETAINED_ENTRIES = 10_000
"""The number of consecutive recent entries retained: a week at one model per minute, and the limit of ``Models``."""
MAX_ENTRIES = RETAINED_ENTRIES + 1000
"""The length at which protocol 1 trims the lineage to ``RETAINED_ENTRIES``, in one batch."""
DETAILED_ENTRIES = 100
"""The number of recent entries whose results by class and ROC curve outlast a thinning."""
_FIRST_VERSIONS = 3
"""The initial model, the result of the statistics round and the first trained model are never dropped."""
_RETAINED_ROLLBACKS = 20


class SavedLineage(Struct, frozen=True, forbid_unknown_fields=True):
    """What a thinned lineage knows beyond its entries, in a snapshot.

    Attributes:
        thinned_at: the newest version at the last thinning.
        metrics: those of each evaluated version whose successor was dropped.
        study_rounds: the training round of each version up to the first one after the last gap.
        untrained: the digests of newly initialized networks.
    """

    thinned_at: Version
    metrics: dict[Version, Metrics]
    study_rounds: dict[Version, int | None]
    untrained: list[Digest]
    last_evaluated: tuple[Version, Metrics] | None
    tracker: SavedTracker


class Lineage:
    """An append-only sequence of a study's committed global models, oldest first. A long one lacks old versions.

    Every node applies the same log entries in the same order. Whether an entry extends the lineage depends only on the
    entries before it, so all nodes accept and ignore the same ones. Two leaders that both proposed a model for the same
    round therefore can't fork it.
    """

    def __init__(
        self,
        models: Iterable[GlobalModel] = (),
        metric: MetricSpec = ACCURACY,
        *,
        untrained_versions: int = 1,
        saved: SavedLineage | None = None,
        noise: MetricNoise | None = None,
    ) -> None:
        """Restore a lineage from the ``entries`` of another one.

        Args:
            metric: the metric by which models are compared.
            untrained_versions: the number of versions at the start of the study that are untrained, and so can't be
                the best model.
            saved: the result of the other lineage's ``save``.
            noise: the noise that model selection allows for.
        """
        entries = list(models)
        self._final_evaluation = entries.pop() if entries and entries[-1].is_tally else None
        self._models = entries
        self._metric, self._noise = metric, noise
        self._untrained_versions = untrained_versions
        self._retained_cache: tuple[Models, frozenset[Digest]] | None = None
        self._thinned_at: Version | None = None
        self._metrics_before_gaps: dict[Version, Metrics] = {}
        self.study_rounds: dict[Version, int | None] = {}
        """The training rounds of the versions for which a gap makes it impossible to count them."""
        self._rebuild_tracker(self.entries if saved is None else ())
        if saved is not None:
            self._restore(saved)

    def _rebuild_tracker(self, entries: Sequence[GlobalModel]) -> None:
        self.tracker = BestModelTracker(self._metric, self._noise)
        """Tracks the best model, and the number of evaluations since."""
        self._last_evaluated: tuple[Version, Metrics] | None = None
        self._untrained: set[Digest] = set()
        for model, successor in pairwise(entries):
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
            self._last_evaluated = model.version, metrics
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
        """The retained models, oldest first. The recent ones are consecutive.

        In a thinned range, ``judged`` may be incomplete or None: use ``get_metrics``.
        """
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
        if self._last_evaluated is None or (model := self.get(self._last_evaluated[0])) is None:
            return None
        return model, self._last_evaluated[1]

    def get(self, version: Version) -> GlobalModel | None:
        """Return a version's entry; None if it has been trimmed, or does not exist yet."""
        models = self._models
        if not models or version > models[-1].version:
            return None
        index = max(0, len(models) - 1 - (models[-1].version - version))
        if models[index].version != version:
            index = bisect_left(models, version, key=attrgetter("version"))
        return models[index] if models[index].version == version else None

    def get_metrics(self, version: Version) -> Metrics | None:
        """Return the metrics of a retained version, which the entry after it carried; None if it has none."""
        if (metrics := self._metrics_before_gaps.get(version)) is not None:
            return metrics
        successor = self._get_successor(version)
        return None if successor is None else successor.judged

    def evaluating_sites(self, model: GlobalModel) -> int:
        """Return an upper bound on the number of sites that evaluated a model."""
        successor = self._get_successor(model.version)
        return model.members if successor is None else successor.updates or successor.members or model.members

    def _get_successor(self, version: Version) -> GlobalModel | None:
        return self._final_evaluation if version == self.next_version - 1 else self.get(version + 1)

    def retained_models(self, policy: Models) -> frozenset[Digest]:
        """Return the models to retain on disk: the best one, and those that the policy selects."""
        if self._retained_cache is None or self._retained_cache[0] != policy:
            best = () if self.best is None else (self.best[0],)
            digests = frozenset(model.digest for model in (*select_models(self._models, policy), *best))
            self._retained_cache = policy, digests
        return self._retained_cache[1]

    def copy(self) -> "Lineage":
        """Return an independent copy."""
        other = copy.copy(self)
        other._models, other._untrained, other.tracker = [*self._models], {*self._untrained}, self.tracker.copy()
        return other

    @property
    def is_freshly_thinned(self) -> bool:
        """Whether no model was added since the last thinning."""
        return self._thinned_at == self.next_version - 1

    def thinned(self, limit: int, study_rounds: Mapping[Version, int | None]) -> "Lineage":
        """Return a copy with only the entries that a retention policy up to ``limit``, or the tracker, can need.

        ``study_rounds`` has the training round of each version.
        """
        models = self._models
        detailed = {model.version for model in models[-min(limit, DETAILED_ENTRIES) :]} | self.tracker.candidates
        rollbacks = islice((each for each in reversed(models) if each.rolled_back_to is not None), _RETAINED_ROLLBACKS)
        selected = (*models[-limit:], *select_models(models, Models(limit, limit, limit)), *rollbacks)
        versions = {*range(_FIRST_VERSIONS), *detailed, *(model.version for model in selected)}
        versions.update(() if self._last_evaluated is None else (self._last_evaluated[0],))
        retained = [model for model in models if model.version in versions]

        def reduce(version: Version, metrics: Metrics | None) -> Metrics | None:
            return metrics if metrics is None or version in detailed else without_details(metrics)

        other = self.copy()
        other._models, other._metrics_before_gaps, last_gap = retained[:1], {}, -1
        for previous, model in pairwise(retained):
            if previous.version + 1 == model.version:
                judged = reduce(previous.version, model.judged)
            else:
                judged, last_gap = None, model.version
                if metrics := reduce(previous.version, self.get_metrics(previous.version)):
                    other._metrics_before_gaps[previous.version] = metrics
            other._models.append(model if judged is model.judged else replace(model, judged=judged))
        other.study_rounds = {each.version: study_rounds[each.version] for each in retained if each.version <= last_gap}
        digests = {model.digest for model in retained}
        other.tracker.retain(digests, {model.digest for model in retained if model.version in detailed})
        other._untrained &= digests
        other._thinned_at, other._retained_cache = self.next_version - 1, None
        return other

    def save(self) -> SavedLineage | None:
        """Return what a snapshot needs besides ``entries``; None unless the lineage was thinned."""
        if self._thinned_at is None:
            return None
        results = {model.version: self._get_result(model.version) for model in self._models}
        return SavedLineage(
            self._thinned_at,
            self._metrics_before_gaps,
            self.study_rounds,
            sorted(self._untrained),
            self._last_evaluated,
            self.tracker.save(results.get),
        )

    def _restore(self, saved: SavedLineage) -> None:
        self._thinned_at, self._metrics_before_gaps = saved.thinned_at, saved.metrics
        self.study_rounds, self._untrained = saved.study_rounds, set(saved.untrained)
        self._last_evaluated = saved.last_evaluated
        self.tracker.restore(saved.tracker, self._get_result)

    def _get_result(self, version: Version) -> tuple[Digest, Metrics] | None:
        model, metrics = self.get(version), self.get_metrics(version)
        return None if model is None or metrics is None else (model.digest, metrics)

    def apply(self, model: GlobalModel, *, trims: bool = True) -> bool:
        """Apply a committed model or final evaluation if it extends the head, and return whether it does.

        An entry that does not extend the head comes from a leader that was deposed while its proposal was in flight.

        Args:
            trims: whether to drop all but the most recent entries of a long lineage, as protocol 1 does.
        """
        if not self._extends_head(model):
            return False
        if self.head is not None:
            self._track(self.head, model)
        if model.is_tally:
            self._final_evaluation = model
        else:
            self._models.append(model)
        if trims and len(self._models) >= MAX_ENTRIES:
            del self._models[:-RETAINED_ENTRIES]
            self._rebuild_tracker(self.entries)  # the same state as on a node that restores them from a snapshot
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
