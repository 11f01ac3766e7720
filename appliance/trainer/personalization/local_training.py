"""Local-only training with early stopping, run in the gaps between rounds."""

import math
import sys
from pathlib import Path
from threading import Event

import msgspec
from msgspec.structs import replace

from appliance.aggregation.column_statistics import ColumnSums, with_statistics
from appliance.aggregation.serialization import Array
from appliance.common.clock import Clock
from appliance.common.ids import Digest, compute_digest
from appliance.system.checksummed import Absent
from appliance.system.files import read_if_exists, remove_durably, write_atomically
from appliance.trainer.personalization.cross_fitting import OutOfFoldLogits, has_plain_logits, predict_logits
from appliance.trainer.personalization.study_loss import Interrupted, StudyLoss
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.checkpoint import (
    CheckpointHeader,
    CheckpointStore,
    StateView,
    TrainingId,
    TrainingState,
)
from appliance.trainer.training.device import on_cpu
from appliance.trainer.training.training_loop import TrainingLoop

MAX_ROUNDS = 50
"""Limits local-only training to this many rounds after the warm-up, if the study has no round limit."""
_SCHEDULE_EPOCHS = 2000
"""The number of epochs in which the end of the warm-up is searched."""
PATIENCE = 10
"""Early stopping: the number of epochs without improvement after which training ends."""
LARGE_MODEL_BYTES = 16 * 2**20
"""Up to this size, a paused run stays in memory: the best model and the training state take at most 64 MiB."""


def is_large(trainer: Trainer) -> bool:
    """Return whether a network is too large to train between rounds. Frozen weights count: they cost time too."""
    return trainer.network.total_bytes > LARGE_MODEL_BYTES


def _warm_up_epochs(task: Task, epochs: int, rounds: int | None) -> int | None:
    """Return the number of epochs before the schedule first reaches half its maximum; None if it is always 0."""
    rates = [
        max(task.schedule(epoch // epochs + 1, (epoch % epochs + step / 8) / epochs) for step in range(1, 9))
        for epoch in range(min(_SCHEDULE_EPOCHS, (rounds or _SCHEDULE_EPOCHS) * epochs))
    ]
    peak = max(rates)
    return next(epoch for epoch, rate in enumerate(rates) if rate >= peak / 2) if peak > 0 else None


class LocalTraining:
    """A local-only training run that can resume after an interruption or a restart.

    It runs the study's rounds from 1, each as a site would, so the task's schedule and optimizer apply unchanged.

    Its directory holds the checkpoint and the model with the lowest validation loss so far. For a large model, an
    interruption saves nothing, so that the waiting round starts at once: discard the instance, and a new one resumes
    from the last periodic checkpoint.

    Attributes:
        out_of_fold: the cross-fitted validation logits; empty if the task can't be ensembled.
    """

    def __init__(
        self,
        trainer: Trainer,
        study: Digest,
        directory: Path,
        *,
        rounds: int | None,
        save_interval_s: float,
        clock: Clock,
        columns: Array | None = None,
    ) -> None:
        """
        Args:
            columns: pooled column statistics; None to compute them from this site's data.
            rounds: the study's number of rounds; None if it has no limit.
            save_interval_s: the minimum time between two periodic checkpoints on disk.

        Raises StateError.
        """
        self._trainer = trainer
        self._is_large = is_large(trainer)
        self._has_plain_logits = has_plain_logits(trainer)
        epochs = trainer.settings.epochs
        warm_up = 0 if trainer.task.has_own_loop else _warm_up_epochs(trainer.task, epochs, rounds)
        self._warm_up = warm_up or 0
        self._max_epochs = 0 if warm_up is None else (rounds or MAX_ROUNDS + warm_up // epochs) * epochs
        self._clock = clock
        self._save_interval_s = save_interval_s
        self._next_save_at = clock() + save_interval_s
        self._checkpoints = CheckpointStore(directory)
        self._best_path = directory / "best.safetensors"
        self._progress_path = directory / "progress"
        self._id = TrainingId(1, compute_digest(study.encode() + trainer.task.held_out.digest()), trainer.config_digest)
        self._state = self._load_checkpoint()
        self._custom_loop_state: tuple[int, bytes] | None = None
        self._pending_evaluation: tuple[int, bytes] | None = None
        self._best = None if self._state is None else read_if_exists(self._best_path)
        progress = None if self._best is None else self._load_progress()
        self._best_epoch, logits = progress or (-1, b"")
        self._loss = StudyLoss(trainer.task, trainer.device)
        self.out_of_fold = OutOfFoldLogits(self._loss, logits)
        if progress is None:
            self._state = None
            self._checkpoints.delete()
            self._save_best(self._initial_model(columns))
        self._best_loss = math.inf
        if self._is_large:
            self._best = None
        if self._state is not None and trainer.task.has_own_loop:
            self._custom_loop_state, self._state = (self._state.epoch, bytes(self._state.tensors)), None

    @property
    def best_model(self) -> bytes:
        """The best model so far. Raises StateError."""
        content = self._best or read_if_exists(self._best_path)
        assert content is not None  # noqa: S101 - __init__ has written it
        return content

    @property
    def has_learned(self) -> bool:
        """Whether the best model is a trained one."""
        return self._best_epoch >= 0

    def run(self, stop: Event) -> bool:
        """Train until done or ``stop`` is set; return whether training is done. Raises OperatorError, StateError."""
        if self._best_loss == math.inf:  # on the first call, including after a restart
            self._trainer.network.load(self.best_model)
            self._best_loss = self._validation_loss(stop)
        if self._pending_evaluation is not None:
            epoch, weights = self._pending_evaluation
            self._trainer.network.load(weights)
            if self._end_epoch(epoch, stop):
                return True
        if stop.is_set():
            return False
        return self._run_custom_loop(stop) if self._trainer.task.has_own_loop else self._run_builtin_loop(stop)

    def delete_files(self) -> None:
        """Delete the run's files, once the best model is stored elsewhere. Raises StateError."""
        self._checkpoints.delete()
        remove_durably(self._best_path)
        remove_durably(self._progress_path)

    def _run_builtin_loop(self, stop: Event) -> bool:
        trainer, network = self._trainer, self._trainer.network
        if self._state is None:
            network.load(self.best_model)
        epochs, settings = trainer.settings.epochs, replace(trainer.settings, proximal=0.0)
        for start in range(
            0 if self._state is None else self._state.epoch // epochs * epochs, self._max_epochs, epochs
        ):
            network.module.train()
            loop = TrainingLoop(trainer.task, network, settings, start // epochs + 1)
            steps = loop.run(self._state and replace(self._state, epoch=self._state.epoch - start))
            self._state = None  # the loop frees it once it is restored
            for epoch, fraction in steps:
                if fraction == 1.0 and self._end_epoch(start + epoch, stop):
                    return True
                is_preempted = stop.is_set()
                if is_preempted and not self._is_large:
                    self._state = replace(loop.view(), epoch=start + epoch).copy()
                if self._clock() >= self._next_save_at and not (is_preempted and self._is_large):
                    self._save_checkpoint(replace(loop.view(), epoch=start + epoch))
                if is_preempted:
                    return False
            del loop, steps  # free the optimizer's state before the next round allocates its own
        return self._pending_evaluation is None

    def _run_custom_loop(self, stop: Event) -> bool:
        """Run the task's custom training loop repeatedly, each time from the latest weights."""
        trainer, network = self._trainer, self._trainer.network
        start_epoch, weights = self._custom_loop_state or (0, self.best_model)
        for epoch in range(start_epoch, self._max_epochs, trainer.settings.epochs):
            network.load(weights).train()
            if not trainer.run_custom_loop(epoch // trainer.settings.epochs + 1, stop):
                return False
            weights = network.to_bytes()
            self._custom_loop_state = epoch + trainer.settings.epochs, weights
            if self._end_epoch(epoch, stop):
                return True
            if self._is_large and self._clock() >= self._next_save_at and not stop.is_set():
                self._save_checkpoint(StateView(epoch + trainer.settings.epochs, 0, (weights,)))
        return self._pending_evaluation is None

    def _end_epoch(self, epoch: int, stop: Event) -> bool:
        """Evaluate the network after an epoch and save it if it is the best so far; return whether training is done."""
        network, loss = self._trainer.network, self._validation_loss(stop)
        network.module.train()
        self._pending_evaluation = None if loss < math.inf else (epoch, network.to_bytes())
        if loss < self._best_loss:
            self._best_loss, self._best_epoch = loss, epoch
            self._save_best(network.to_bytes())
        return self._pending_evaluation is None and (
            epoch - max(self._best_epoch, self._warm_up - 1) >= PATIENCE or epoch + 1 >= self._max_epochs
        )

    def _validation_loss(self, stop: Event) -> float:
        """Return the validation loss, which is finite, or infinity if ``stop`` is set."""
        trainer = self._trainer
        if not self._has_plain_logits:
            metrics = trainer.evaluator.evaluate(trainer.network.module, stop).metrics()
            return math.inf if metrics is None or stop.is_set() else metrics.loss
        try:
            logits, targets = predict_logits(trainer, trainer.network.module, trainer.task.held_out, stop)
        except Interrupted:
            return math.inf
        self.out_of_fold.add_epoch(logits, targets)
        return min(self._loss(logits, targets), sys.float_info.max)

    def _initial_model(self, columns: Array | None) -> bytes:
        """Return a newly initialized model, with column statistics if the task needs them."""
        model = self._trainer.initial_model()
        with on_cpu(self._trainer.task):
            table = self._trainer.task.table
        if table is None:
            return model
        return with_statistics(model, ColumnSums.from_table(table).pooled_statistics() if columns is None else columns)

    def _save_best(self, model: bytes) -> None:
        """Keep the best model in memory, or on disk if it is large."""
        self._best = None if self._is_large else model
        if self._is_large:
            write_atomically(self._best_path, model)
            self._save_progress()

    def _save_checkpoint(self, state: StateView) -> None:
        """Write the training state to disk. A custom loop's state is only its weights."""
        if self._best is not None:
            write_atomically(self._best_path, self._best)
        self._save_progress()
        self._checkpoints.save(CheckpointHeader(self._id, state.epoch, state.batches), *state.tensors)
        self._next_save_at = self._clock() + self._save_interval_s

    def _save_progress(self) -> None:
        write_atomically(self._progress_path, msgspec.msgpack.encode((self._best_epoch, self.out_of_fold.to_bytes())))

    def _load_progress(self) -> tuple[int, bytes] | None:
        """Return the best epoch and the state of ``out_of_fold``; None if their file is missing or corrupt."""
        try:
            return msgspec.msgpack.decode(read_if_exists(self._progress_path) or b"", type=tuple[int, bytes])
        except msgspec.MsgspecError:
            return None

    def _load_checkpoint(self) -> TrainingState | None:
        checkpoint = self._checkpoints.load()
        if isinstance(checkpoint, Absent) or checkpoint.header.training != self._id:
            return None
        return TrainingState(checkpoint.header.epoch, checkpoint.header.batches, checkpoint.tensors)
