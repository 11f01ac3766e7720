"""Life cycle of a study's local model: local-only training, then comparison with each global model."""

import contextlib
import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, TypeVar

import torch
from msgspec.structs import replace

from appliance.aggregation.column_statistics import read_statistics
from appliance.aggregation.serialization import Array
from appliance.common.clock import Clock
from appliance.common.errors import ApplianceError, OperatorError, StateError
from appliance.common.ids import Digest, compute_digest
from appliance.common.small_counts import MIN_VALIDATION_SAMPLES
from appliance.protocol.model_metadata import Gain
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type
from appliance.trainer.datasets.plain_datasets import has_batches
from appliance.trainer.datasets.sample_datasets import Samples
from appliance.trainer.personalization.cross_fitting import OutOfFoldLogits, sample_indices
from appliance.trainer.personalization.ensemble import load_local_network
from appliance.trainer.personalization.federation_gain import NO_ENSEMBLE, compare_classifiers, compare_without_ensemble
from appliance.trainer.personalization.local_training import LocalTraining, is_large
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore, ModelKind
from appliance.trainer.personalization.study_loss import Interrupted, StudyLoss
from appliance.trainer.tabular.tree_model import load_trees
from appliance.trainer.trainer import Trainer

if TYPE_CHECKING:
    from appliance.trainer.trees.local_boosting import LocalBoosting

MAX_STORED_WEIGHTS = 1000
_MAX_CRASHES = 2
_PROBED_SAMPLES = 10_000
_MAX_REASON_CHARACTERS = 500
TURNED_OFF = "personalization is turned off (trainer.personalization in node.toml)"
NEEDS_IDLE_CLUSTER = "the model is large, so personalization runs only while no study is training"
TREES_NEED_IDLE_CLUSTER = "trees are compared with a local model once no study is training"
HAS_LOCAL_LAYERS = "the task's local layers already personalize the model"
ONLY_VALIDATES = "this site only validates (rounds.validation_only)"
DID_NOT_TRAIN = "local-only training did not improve on the untrained network"
ROWS_CHANGED = "this site's rows changed before this version was compared with a local model"

_Trained = tuple[ModelKind, bytes, bytes]
"""A local model's kind and content, and its ``OutOfFoldLogits`` (empty if the task has no ensemble)."""
_FetchModel = Callable[[Digest], bytes | None]
"""Returns a global model, or None if the node has deleted it. Raises Interrupted if the node is unreachable."""
_ReportGain = Callable[[Gain], None]
"""Reports a global model's gain to this site's node only. Raises Interrupted if the node is unreachable."""

_T = TypeVar("_T")

log = logging.getLogger(__name__)


@dataclass(eq=False)
class LocalModel:
    """The local model of one study. It shares the trainer's ``Network``, so it must not run during a work order.

    Attributes:
        directory: the trainer's state directory.
        save_interval_s: the minimum time between periodic checkpoints (``trainer.checkpoint_s``); 0 disables them.
        enabled: ``trainer.personalization``. If false, nothing is queued.
        has_later_rows: whether the site's rows have changed since the study's last round.
        needs_idle_cluster: whether ``run`` must wait until no study is training: the model is large, or it is trees,
            whose rounds leave no gap for a local model to finish.
    """

    trainer: Trainer
    study: Study
    directory: Path
    save_interval_s: float
    clock: Clock
    enabled: bool = True
    has_later_rows: bool = False

    def __post_init__(self) -> None:
        self._is_boosted = task_type(self.study.task).local_model == "trees"
        self.needs_idle_cluster = self._is_boosted or is_large(self.trainer)
        self._store = LocalModelStore(self.directory)
        self._training: LocalTraining | LocalBoosting | None = None
        self._record: LocalModelRecord | None = None

    def enqueue(self, global_digest: Digest) -> None:
        """Queue a round's base model for comparison with the local model."""
        self.has_later_rows = False
        try:
            self._discard_if_changed()
            if not self.enabled:
                return

            record = self._load_record()
            if global_digest not in record.global_digests:
                waiting = (*record.waiting, global_digest)
                self._save_record(replace(record, waiting=waiting[-MAX_STORED_WEIGHTS:]))
        except StateError as error:
            log.warning("study %s: can't save the local model: %s", self.study.name, error)

    def _discard_if_changed(self) -> None:
        """Remove a local model of rows that have changed during the study, because some may have been withdrawn."""
        record = self._load_record()
        is_replaced_anyway = record.is_outdated and not self.trainer.data_changes
        has_results = record.rows is not None or bool(record.why)
        if has_results and not is_replaced_anyway and record.rows != self._data_digest:
            self._store.remove(self.study.name)
            self._save_record(LocalModelRecord(study=self.study, waiting=record.global_digests))

    @property
    def inactive_reason(self) -> str:
        """The reason why the model is not trained between rounds, or an empty string if it is."""
        if not self.enabled:
            return TURNED_OFF
        if not self.needs_idle_cluster:
            return ""
        if reason := _skip_reason(self.trainer):
            return reason
        return TREES_NEED_IDLE_CLUSTER if self._is_boosted else NEEDS_IDLE_CLUSTER

    @property
    def has_pending_work(self) -> bool:
        """Whether ``run`` would use the data. Raises StateError."""
        record = self._load_record()
        if self._belongs_to_earlier_rows(record):
            return False
        return bool(record.waiting) or not self._is_up_to_date(record)

    def _belongs_to_earlier_rows(self, record: LocalModelRecord) -> bool:
        """Only a round replaces such a model, so that an export does not change a finished study's predictions."""
        if self.has_later_rows:
            return True
        has_comparable_digest = record.rows is not None and not record.is_outdated
        return has_comparable_digest and record.rows != self._data_digest

    def _abandon_comparisons(self, record: LocalModelRecord) -> None:
        """Let the queued versions keep the model that predicts for them. A further round queues them again."""
        rejected = {digest: ROWS_CHANGED for digest in record.waiting if digest not in record.parts}
        why = record.why if record.model else record.why or ROWS_CHANGED
        self._save_record(replace(record, waiting=(), rejected=rejected | record.rejected, why=why))

    def run(self, stop: Event, fetch: _FetchModel, report: _ReportGain) -> None:
        """Train the local model and compare it with the queued global models, until done or ``stop`` is set.

        A failure discards the local model, but does not affect the study's rounds.
        """
        name = self.study.name
        try:
            record = self._load_record()
            if not self.has_pending_work:
                if record.waiting:
                    self._abandon_comparisons(record)
                return

            crashes = self._store.begin_attempt(name)
            if crashes >= _MAX_CRASHES:
                record = self._disable(record, "local-only training crashed the trainer process twice; see its log")
            with contextlib.suppress(Interrupted):
                self._run_pending(record, stop, fetch, report)
            self._store.end_attempt(name)
        except StateError as error:
            log.warning("study %s: can't save the local model: %s", name, error)
        finally:
            if self.needs_idle_cluster:
                self._training = None  # it may hold copies of the model

    def _run_pending(self, record: LocalModelRecord, stop: Event, fetch: _FetchModel, report: _ReportGain) -> None:
        while not stop.is_set():
            try:
                if not self._is_up_to_date(record):
                    self._require_valid_samples(stop)
                    record = self._train(record, fetch, stop)
                elif record.waiting:
                    self._require_valid_samples(stop)
                    record = self._compare_next(record, fetch, stop, report)
                else:
                    return
            except (Interrupted, StateError):
                raise
            except Exception as error:  # a plug-in may raise anything, and rounds must continue
                record = self._record_failure(record, error)

    def _record_failure(self, record: LocalModelRecord, error: Exception) -> LocalModelRecord:
        """Log a failure, and save a record with which the failed step is not repeated."""
        unexpected_error = None if isinstance(error, ApplianceError) else error
        log.warning("study %s: local-only training failed", self.study.name, exc_info=unexpected_error)

        is_disabled = bool(record.why)
        if is_disabled and self._is_up_to_date(record):  # even evaluating the global model fails
            return self._save_record(replace(record, waiting=()))

        cause = error or type(error).__name__
        reason = f"local-only training failed: {cause}"
        return self._disable(record, reason[:_MAX_REASON_CHARACTERS])

    def _require_valid_samples(self, stop: Event) -> None:
        """Raise OperatorError for a bad sample, before the sample breaks the GPU that the next private round needs."""
        for screening in (self.trainer.screening, self.trainer.evaluator.screening):
            if not screening:
                continue
            if not screening.run(stop):
                raise Interrupted
            if screening.omitted:
                raise OperatorError("the data has a bad sample; p2pfl-node check names it")

    def _is_up_to_date(self, record: LocalModelRecord) -> bool:
        has_same_data = record.rows == self._data_digest
        return has_same_data and not record.is_outdated

    @functools.cached_property
    def _data_digest(self) -> Digest:
        """A digest of the task and its data. It covers the validation set, whose logits are stored."""
        return compute_digest(self.trainer.data_digest.encode() + self.trainer.task.held_out.digest())

    def _load_record(self) -> LocalModelRecord:
        """Return the stored record if it belongs to any revision of this study, otherwise an empty record."""
        if self._record is None:
            stored = self._store.get(self.study.name)
            if stored is not None and stored.study.first_digest == self.study.first_digest:
                self._record = replace(stored, study=self.study)
            else:
                self._record = LocalModelRecord(study=self.study)
        return self._record

    def _save_record(self, record: LocalModelRecord) -> LocalModelRecord:
        self._store.put(record)
        self._record = record
        return record

    def _disable(self, record: LocalModelRecord, reason: str) -> LocalModelRecord:
        """Fall back to the global model alone until the site's data changes."""
        newest_only = record.global_digests[-1:]
        disabled = LocalModelRecord(study=record.study, rows=self._data_digest, why=reason, waiting=newest_only)
        return self._save_record(disabled)

    def _train(self, record: LocalModelRecord, fetch: _FetchModel, stop: Event) -> LocalModelRecord:
        """Train the local model. Meanwhile, versions that are already personalized keep the previous local model."""
        if reason := _skip_reason(self.trainer):
            return self._disable(record, reason)

        name = self.study.name
        global_digests = record.global_digests[-MAX_STORED_WEIGHTS:]
        trained = self._fit_trees(stop)
        if trained is None:
            trained = self._train_network(global_digests, fetch, stop)
        if trained is None:
            return self._disable(record, DID_NOT_TRAIN)

        kind, content, logits = trained
        self._store.retain_outdated(record)
        model_digest = self._store.put_model(name, content)
        logits_digest = self._store.put_logits(name, logits) if logits else None
        log.info("study %s: the local model is trained", name)

        return self._save_record(
            LocalModelRecord(
                study=self.study,
                rows=self._data_digest,
                model=model_digest,
                kind=kind,
                waiting=global_digests,
                logits=logits_digest,
            )
        )

    def _fit_trees(self, stop: Event) -> _Trained | None:
        """Fit gradient-boosted trees, which beat a network on tables; None if the task or site can't use them."""
        task = self.trainer.task
        if not task_type(self.study.task).has_feature_columns or not task.classes:
            return None

        from appliance.trainer.tabular import boosting  # noqa: PLC0415 - needs PyArrow: other tasks don't
        from appliance.trainer.tabular.task import TabularTask  # noqa: PLC0415 - needs PyArrow, too

        if not isinstance(task, TabularTask) or not boosting.is_available():
            return None

        out_of_fold = OutOfFoldLogits(StudyLoss(task))
        indices = sample_indices(task.held_out, task.classes)

        def on_round(logits: torch.Tensor) -> None:
            out_of_fold.add_epoch(logits[indices], task.held_out.targets[indices])

        trees = boosting.fit_trees(
            task,
            seed=self.study.training.seed,
            threads=torch.get_num_threads(),
            should_stop=stop.is_set,
            on_round=on_round,
            directions=self.study.monotone_directions,
        )
        if trees is None:
            raise Interrupted

        model = load_trees(trees)
        logits = model(task.training.features[:_PROBED_SAMPLES])
        is_constant = (logits == logits[0]).all()
        if is_constant:  # too few samples for a split
            return None
        return "trees", trees, out_of_fold.to_bytes()

    def _train_network(self, global_digests: Sequence[Digest], fetch: _FetchModel, stop: Event) -> _Trained | None:
        """Train the study's model on this site's data alone; None if it has learned nothing."""
        if self._training is None:
            if self.needs_idle_cluster:
                log.info("study %s: the cluster is idle; training the local model", self.study.name)
            statistics = self._pooled_statistics(global_digests, fetch)
            self._training = self._start_training(statistics)

        if not self._training.run(stop):
            raise Interrupted

        training = self._training
        self._training = None
        best = training.best_model
        training.delete_files()
        if not training.has_learned:
            return None
        return "network", best, training.out_of_fold.to_bytes()

    def _pooled_statistics(self, global_digests: Sequence[Digest], fetch: _FetchModel) -> Array | None:
        """Return the newest global model's column statistics; None for classification, or if there are none.

        Regression targets are scaled by the pooled standard deviation; losses are comparable only on that scale.
        """
        if self.trainer.task.classes or not global_digests:
            return None
        global_model = fetch(global_digests[-1])
        if global_model is None:
            return None
        return read_statistics(global_model)

    def _start_training(self, columns: Array | None) -> "LocalTraining | LocalBoosting":
        if self._is_boosted:
            from appliance.trainer.trees.local_boosting import LocalBoosting  # noqa: PLC0415 - needs PyArrow

            return LocalBoosting(self.trainer, columns)
        return LocalTraining(
            self.trainer,
            self.study.digest,
            self._store.training_dir(self.study.name, is_large=self.needs_idle_cluster),
            # The local model trains its last layer, for which the few rounds that compute one may not suffice.
            rounds=None if self.study.computes_last_layer else self.study.rounds.last,
            save_interval_s=self.save_interval_s or float("inf"),
            clock=self.clock,
            columns=columns,
        )

    def _compare_next(
        self, record: LocalModelRecord, fetch: _FetchModel, stop: Event, report: _ReportGain
    ) -> LocalModelRecord:
        """Compare the newest queued global model with the local model."""
        *others, digest = record.waiting
        record = replace(record, waiting=tuple(others))
        global_model = fetch(digest)
        if global_model is None or not len(self.trainer.task.held_out):
            return self._save_record(record)
        if disabled_reason := record.why:
            global_metrics = self.trainer.evaluate(global_model)
            report(Gain(model=digest, together=global_metrics, why=disabled_reason))
            return self._save_record(record)

        trainer = self.trainer
        content = self._store.get_model(record)
        logits = self._store.get_logits(record)
        are_logits_lost = logits is None and record.logits is not None
        if content is None or are_logits_lost:  # a file is missing or corrupt, so the model is trained again
            untrained = LocalModelRecord(study=record.study, waiting=(*record.global_digests, digest))
            return self._save_record(untrained)

        def load_local() -> torch.nn.Module:
            return load_local_network(record.kind, content, trainer.network.load, trainer.device)

        if logits is None:
            weights = None
            gain = compare_without_ensemble(trainer, global_model, load_local, stop)
        else:
            out_of_fold = OutOfFoldLogits(StudyLoss(trainer.task), state=logits).logits
            watched = self.study.rounds.monitored_metric
            weights, gain = compare_classifiers(trainer, global_model, load_local, out_of_fold, stop, watched=watched)
        report(gain)

        if weights is None:
            rejected = _append(record.rejected, digest, gain.why or NO_ENSEMBLE)
            return self._save_record(replace(record, rejected=rejected))
        weights_by_model = _append(record.parts, digest, weights)
        return self._save_record(replace(record, parts=weights_by_model))


def _append(by_model: Mapping[Digest, _T], digest: Digest, value: _T) -> dict[Digest, _T]:
    """Return a copy with one more entry, keeping only the newest ``MAX_STORED_WEIGHTS`` entries."""
    entries = [*by_model.items(), (digest, value)]
    return dict(entries[-MAX_STORED_WEIGHTS:])


def _skip_reason(trainer: Trainer) -> str:
    """Return the reason why the task or the site's data rules out local-only training, or an empty string."""
    task = trainer.task
    if not trainer.may_train:
        return ONLY_VALIDATES
    # Local-only training shares the trainer's network, so it would overwrite these layers.
    if trainer.network.local_names:
        return HAS_LOCAL_LAYERS
    if not has_batches(task.training):
        return "its training set is not a map-style Dataset"
    if min(len(task.training), len(task.held_out)) < MIN_VALIDATION_SAMPLES:
        return f"it has too few samples: {len(task.training)} for training and {len(task.held_out)} for validation"

    if task.classes and isinstance(task.training, Samples):
        targets = task.training.targets
        if isinstance(targets, torch.Tensor) and (targets == targets[0]).all():
            return "all its training samples have the same class"
    return ""
