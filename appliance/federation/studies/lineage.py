"""A study's lineage: its committed global models in order, with their metrics."""

import copy
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice, pairwise
from operator import attrgetter

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from appliance.common.ids import Digest, Version
from appliance.federation.studies.best_model import BestModelTracker, EvaluatedModel, SavedTracker, without_details
from appliance.federation.studies.retention import select_models
from appliance.protocol.metric_noise import MetricNoise
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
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
_RECENT_FORMER_BEST = 2


class SavedLineage(Struct, frozen=True, forbid_unknown_fields=True):
    """What a lineage knows beyond its entries after a thinning or a change of the validation set, in a snapshot.

    Attributes:
        thinned_at: the newest version at the last thinning; None if there was none.
        metrics: the metrics of each evaluated version whose successor was dropped.
        study_rounds: the training round of each version, up to the first version after the last gap.
        untrained: the digests of newly initialized networks.
        former_best: ``Lineage.former_best``, unless it is empty.
    """

    thinned_at: Version | None
    metrics: dict[Version, Metrics]
    study_rounds: dict[Version, int | None]
    untrained: list[Digest]
    last_evaluated: tuple[Version, Metrics] | None
    tracker: SavedTracker
    former_best: dict[Version, Metrics] | UnsetType = UNSET


class Lineage:
    """An append-only sequence of a study's committed global models, oldest first. A long lineage lacks old versions.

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
        """Create an empty lineage, or restore a lineage from its ``entries``.

        Args:
            metric: the metric by which models are compared.
            untrained_versions: the number of versions at the start of the study that are untrained, and so can't be
                the best model.
            saved: the result of the original lineage's ``save``.
            noise: the noise that model selection allows for.
        """
        self._models = list(models)
        self._final_evaluation: GlobalModel | None = None
        if self._models and self._models[-1].is_tally:
            self._final_evaluation = self._models.pop()

        self._metric = metric
        self._noise = noise
        self._untrained_versions = untrained_versions
        self._retained_cache: tuple[Models, frozenset[Digest]] | None = None
        self._thinned_at: Version | None = None
        self._needs_saving = saved is not None
        """Whether the entries no longer suffice to rebuild the tracker."""
        self._metrics_before_gaps: dict[Version, Metrics] = {}
        self.study_rounds: dict[Version, int | None] = {}
        """The training round of each version for which a gap makes it impossible to count the rounds."""
        self.former_best: dict[Version, Metrics] = {}
        """The retained models that were the best until selection restarted, with their metrics at that time."""

        if saved is None:
            self._rebuild_tracker(self.entries)
        else:
            self._rebuild_tracker(entries=())
            self._restore(saved)

    def _rebuild_tracker(self, entries: Sequence[GlobalModel]) -> None:
        self.tracker = BestModelTracker(self._metric, self._noise)
        """Tracks the best model, and the number of evaluations since."""
        self._last_evaluated: tuple[Version, Metrics] | None = None
        self._untrained: set[Digest] = set()
        for model, successor in pairwise(entries):
            self._track(model, successor)

    def _track(self, model: GlobalModel, successor: GlobalModel) -> None:
        """Record what ``successor`` adds: an evaluation of ``model``, a rollback, or both."""
        if model.version < self._untrained_versions:
            self._untrained.add(model.digest)

        # Only entries from protocol 2 on have a study digest.
        is_protocol_2_result = successor.updates > 0 and successor.study_digest is not UNSET
        # A statistics round that is repeated yields the untrained network under a later version.
        if is_protocol_2_result and self._awaits_statistics(model):
            self._untrained.add(successor.digest)

        metrics = successor.judged
        if metrics is not None:
            self._last_evaluated = model.version, metrics
            if self._restarts_selection(successor):
                if successor.is_better is UNSET:
                    self._retain_best()
                self.tracker.restart()
            elif self.tracker.is_outdated and successor.is_better is UNSET:
                metrics = None  # they can't be compared with the best model's
        elif is_protocol_2_result and successor.digest == model.digest:
            # The round left the model unchanged. Reusing its metrics counts the round towards ``rounds.patience``.
            metrics = self.tracker.get_metrics(model.digest)
        elif is_protocol_2_result and self.tracker.is_outdated:
            # No site validates any more, so no model of the new data could ever replace the best model.
            self._retain_best()
            self.tracker.restart()

        if metrics is not None:
            absent = frozenset(successor.absent) if successor.updates else None
            vote = None if successor.is_better is UNSET else successor.is_better
            evaluated = EvaluatedModel(
                version=model.version,
                digest=model.digest,
                metrics=metrics,
                absent=absent,
                members=successor.members,
                is_better=vote,
            )
            self.tracker.record(evaluated, is_trained=self.is_trained(model.digest))

        if successor.rolled_back_to is not None:
            if successor.request is not None:
                self.tracker.on_operator_rollback(successor.digest)
            elif successor.digest != successor.base:
                self.tracker.on_automatic_rollback(successor.digest)

    def _restarts_selection(self, entry: GlobalModel) -> bool:
        """Return whether the model that an entry evaluates replaces all models with outdated metrics."""
        if not self.tracker.is_outdated:
            return False
        if self.tracker.best is None:
            return True
        if entry.is_better is not UNSET:
            return entry.is_better
        # In the final evaluation, the last model would become the best without any comparison.
        return not entry.is_tally

    def _retain_best(self) -> None:
        """Add the best model to ``former_best``. No model has beaten it, and the new data may be faulty."""
        best = self.tracker.best
        if best is None:
            return

        # The model with the best value always stays, so that a series of reports can't displace it.
        self.former_best = {**self.former_best, best.version: without_details(best.metrics)}
        recent = sorted(self.former_best)[-_RECENT_FORMER_BEST:]
        versions = sorted({self._find_top_former_best(), *recent})
        self.former_best = {version: self.former_best[version] for version in versions}

    def _find_top_former_best(self) -> Version:
        """Return the oldest version in ``former_best`` that has the best value."""
        metric = self._metric
        if any(metric.get_value(metrics) is None for metrics in self.former_best.values()):
            metric = LOSS

        def score(version: Version) -> float:
            value = metric.get_value(self.former_best[version]) or 0.0
            return metric.improvement(value, 0.0)

        return max(sorted(self.former_best), key=score)

    @property
    def former_best_digests(self) -> set[Digest]:
        models = [self.get(version) for version in self.former_best]
        return {model.digest for model in models if model is not None}

    def with_outdated_metrics(self, *, is_outdated: bool = True) -> "Lineage":
        """Return a copy that compares no pooled metrics so far with later ones, because a validation set changed."""
        other = self.copy()
        other.tracker.is_outdated = is_outdated
        other._needs_saving = True
        return other

    def _awaits_statistics(self, model: GlobalModel) -> bool:
        """Return whether an entry commits or restores an initial model that its next round leaves untrained."""
        if self._untrained_versions <= 1 or model.updates:
            return False
        oldest = self._models[0]
        return oldest.version == 0 and model.digest == oldest.digest

    def is_trained(self, digest: Digest) -> bool:
        """Return False for a newly initialized network. The result is valid once the model has a successor."""
        return digest not in self._untrained

    @property
    def best(self) -> tuple[GlobalModel, Metrics] | None:
        """The best model and its metrics; None until a trained model has been evaluated."""
        evaluated = self.tracker.best
        if evaluated is None:
            return None
        model = self.get(evaluated.version)
        if model is None:
            return None
        return model, evaluated.metrics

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
        if self._final_evaluation is None:
            return list(self._models)
        return [*self._models, self._final_evaluation]

    @property
    def last_evaluated(self) -> tuple[GlobalModel, Metrics] | None:
        """The most recently evaluated model and its metrics; None if there is none, or if it has been dropped."""
        if self._last_evaluated is None:
            return None

        version, metrics = self._last_evaluated
        model = self.get(version)
        if model is None:
            return None
        return model, metrics

    def get(self, version: Version) -> GlobalModel | None:
        """Return a version's entry; None if it has been trimmed, or does not exist yet."""
        models = self._models
        if not models or version > models[-1].version:
            return None

        # Recent versions are consecutive, so they need no search.
        versions_behind_head = models[-1].version - version
        index = max(0, len(models) - 1 - versions_behind_head)
        if models[index].version != version:
            index = bisect_left(models, version, key=attrgetter("version"))
        return models[index] if models[index].version == version else None

    def get_metrics(self, version: Version) -> Metrics | None:
        """Return a retained version's metrics, which the next entry carried; None if the version has none."""
        metrics = self._metrics_before_gaps.get(version)
        if metrics is not None:
            return metrics
        successor = self.get_successor(version)
        return None if successor is None else successor.judged

    def contributing_versions(self, version: Version) -> set[Version]:
        """Return a version and those that it was trained from, back to the last gap. Rollbacks discard the others."""
        versions = set()
        model = self.get(version)
        while model is not None:
            versions.add(model.version)
            base = model.version - 1 if model.rolled_back_to is None else model.rolled_back_to
            model = self.get(base) if base >= 0 else None
        return versions

    def evaluating_sites(self, model: GlobalModel) -> int:
        """Return an upper bound on the number of sites that evaluated a model."""
        successor = self.get_successor(model.version)
        if successor is None:
            return model.members
        return successor.updates or successor.members or model.members

    def get_successor(self, version: Version) -> GlobalModel | None:
        """Return the entry of the round that started from a version; None if there is none, or it was dropped."""
        head_version = self.next_version - 1
        if version == head_version:
            return self._final_evaluation
        return self.get(version + 1)

    def retained_models(self, policy: Models) -> frozenset[Digest]:
        """Return the digests of the models to retain on disk: the best models, and the policy's selection."""
        if self._retained_cache is not None:
            cached_policy, cached_digests = self._retained_cache
            if cached_policy == policy:
                return cached_digests

        retained = select_models(self._models, policy)
        if self.best is not None:
            best, _ = self.best
            retained.append(best)

        digests = frozenset(model.digest for model in retained) | self.former_best_digests
        self._retained_cache = policy, digests
        return digests

    def copy(self) -> "Lineage":
        """Return an independent copy."""
        other = copy.copy(self)
        other._models = list(self._models)
        other._untrained = set(self._untrained)
        other.tracker = self.tracker.copy()
        return other

    @property
    def is_freshly_thinned(self) -> bool:
        """Whether no model was added since the last thinning."""
        return self._thinned_at == self.next_version - 1

    def thinned(self, limit: int, study_rounds: Mapping[Version, int | None]) -> "Lineage":
        """Return a copy with only the entries that a retention policy up to ``limit``, or the tracker, can need.

        ``study_rounds`` has the training round of each version.
        """
        detailed_count = min(limit, DETAILED_ENTRIES)
        recent_versions = {model.version for model in self._models[-detailed_count:]}
        detailed_versions = recent_versions | self.tracker.candidates
        retained_versions = self._select_versions(limit) | detailed_versions
        retained = [model for model in self._models if model.version in retained_versions]

        def thin_metrics(version: Version, metrics: Metrics | None) -> Metrics | None:
            if metrics is None or version in detailed_versions:
                return metrics
            return without_details(metrics)

        # An entry carries the metrics of the version before it. At a gap, these metrics are stored separately.
        other = self.copy()
        other._models = retained[:1]  # the loop adds all entries but the oldest
        other._metrics_before_gaps = {}
        last_gap_end = -1  # below every version
        for previous, model in pairwise(retained):
            if previous.version + 1 == model.version:
                carried_metrics = thin_metrics(previous.version, model.judged)
            else:
                carried_metrics = None
                last_gap_end = model.version
            if carried_metrics is None:
                metrics = thin_metrics(previous.version, self.get_metrics(previous.version))
                if metrics is not None:
                    other._metrics_before_gaps[previous.version] = metrics

            if carried_metrics is model.judged:
                other._models.append(model)
            else:
                other._models.append(replace(model, judged=carried_metrics))

        uncountable_versions = [model.version for model in retained if model.version <= last_gap_end]
        other.study_rounds = {version: study_rounds[version] for version in uncountable_versions}

        digests = {model.digest for model in retained}
        detailed_digests = {model.digest for model in retained if model.version in detailed_versions}
        other.tracker.retain(digests, detailed_digests)
        other._untrained &= digests
        other._thinned_at = self.next_version - 1
        other._needs_saving = True
        other._retained_cache = None
        return other

    def _select_versions(self, limit: int) -> set[Version]:
        """Return the versions that outlast a thinning to this retention limit, apart from the tracker's candidates."""
        largest_policy = Models(keep=limit, hourly=limit, daily=limit)
        rollbacks = (model for model in reversed(self._models) if model.rolled_back_to is not None)

        selected = self._models[-limit:]
        selected.extend(select_models(self._models, largest_policy))
        selected.extend(islice(rollbacks, _RETAINED_ROLLBACKS))

        versions = {model.version for model in selected}
        versions.update(range(_FIRST_VERSIONS))
        versions.update(self.former_best)
        if self._last_evaluated is not None:
            last_evaluated_version, _ = self._last_evaluated
            versions.add(last_evaluated_version)
        return versions

    def save(self) -> SavedLineage | None:
        """Return what a snapshot needs besides ``entries``; None if they suffice."""
        if not self._needs_saving:
            return None

        results = {model.version: self._get_result(model.version) for model in self._models}
        return SavedLineage(
            thinned_at=self._thinned_at,
            metrics=self._metrics_before_gaps,
            study_rounds=self.study_rounds,
            untrained=sorted(self._untrained),
            last_evaluated=self._last_evaluated,
            tracker=self.tracker.save(results.get),
            former_best=self.former_best or UNSET,
        )

    def _restore(self, saved: SavedLineage) -> None:
        self._thinned_at = saved.thinned_at
        self._metrics_before_gaps = saved.metrics
        self.study_rounds = saved.study_rounds
        self._untrained = set(saved.untrained)
        self._last_evaluated = saved.last_evaluated
        self.former_best = saved.former_best or {}
        self.tracker.restore(saved.tracker, self._get_result)

    def _get_result(self, version: Version) -> tuple[Digest, Metrics] | None:
        model = self.get(version)
        metrics = self.get_metrics(version)
        if model is None or metrics is None:
            return None
        return model.digest, metrics

    def apply(self, model: GlobalModel, *, trims: bool = True, may_continue: bool = False) -> bool:
        """Apply a committed model or final evaluation if it extends the head, and return whether it does.

        An entry that does not extend the head comes from a leader that was deposed while its proposal was in flight.

        Args:
            trims: whether to drop all but the most recent entries of a long lineage, as protocol 1 does.
            may_continue: whether an amendment has taken effect since the final evaluation, which the entry replaces.
        """
        if not self._extends_head(model, may_continue=may_continue):
            return False

        if self.head is not None:
            self._track(self.head, model)
        if self._final_evaluation is not None:
            self._drop_final_evaluation(self._final_evaluation, successor=model)
        if model.is_tally:
            self._final_evaluation = model
        else:
            self._models.append(model)

        if trims and len(self._models) >= MAX_ENTRIES:
            del self._models[:-RETAINED_ENTRIES]
            self._rebuild_tracker(self.entries)  # the same state as on a node that restores them from a snapshot
        self._retained_cache = None
        return True

    def _drop_final_evaluation(self, final: GlobalModel, successor: GlobalModel) -> None:
        """Forget the entry that an extension replaces, but not its metrics if they stay the model's only ones."""
        if final.judged is not None and successor.judged is None:
            self._metrics_before_gaps = {**self._metrics_before_gaps, final.version: final.judged}
        self._final_evaluation = None
        self._needs_saving = True  # the tracker has counted that entry

    def _extends_head(self, model: GlobalModel, *, may_continue: bool) -> bool:
        if self._final_evaluation is not None and not may_continue:
            return False  # only an amended study continues after its final evaluation

        head = self.head
        base = None if head is None else head.digest
        if model.base != base:
            return False

        if model.is_tally:  # the final evaluation repeats the head
            if head is None:
                return False
            return model.version == head.version and model.digest == head.digest

        if model.rolled_back_to is not None:
            target = self.get(model.rolled_back_to)
            if target is None or target.digest != model.digest:
                return False
        return model.version == self.next_version
