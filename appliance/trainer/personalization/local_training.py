"""Local-only training with early stopping, run in the gaps between rounds."""

import math
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Event

import msgspec
from msgspec.structs import replace

from appliance.aggregation.column_statistics import ColumnSums, with_statistics
from appliance.aggregation.serialization import Array
from appliance.common.clock import Clock
from appliance.common.ids import Digest, compute_digest
from appliance.protocol.settings import Training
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
from appliance.trainer.training.training_loop import TrainingLoop, learning_rate_factor

MAX_ROUNDS = 50
"""Limits local-only training to this many rounds after the warm-up, if the study has no round limit."""
_SCHEDULE_EPOCHS = 2000
"""The number of epochs in which the end of the warm-up is searched."""
_SCHEDULE_STEPS = 8
"""The number of points in each epoch at which the schedule is evaluated."""
_UNTRAINED_EPOCH = -1
"""The best epoch, as long as no epoch has improved on the initial model."""
PATIENCE = 10
"""Early stopping: the number of epochs without improvement after which training ends."""
LARGE_MODEL_BYTES = 16 * 2**20
"""Up to this size, a paused run stays in memory: the best model and the training state take at most 64 MiB."""


def is_large(trainer: Trainer) -> bool:
    """Return whether a network is too large to train between rounds. Frozen weights count: they cost time too."""
    return trainer.trainable_network.total_bytes > LARGE_MODEL_BYTES


def _warm_up_epochs(task: Task, settings: Training, rounds: int | None) -> int | None:
    """Return the number of epochs before the schedule first reaches half its maximum; None if it is always 0."""
    epochs = settings.epochs
    searched_epochs = _SCHEDULE_EPOCHS
    if rounds:
        searched_epochs = min(searched_epochs, rounds * epochs)

    rates = []
    for epoch in range(searched_epochs):
        finished_rounds, epoch_in_round = divmod(epoch, epochs)
        positions = [epoch_in_round + step / _SCHEDULE_STEPS for step in range(1, _SCHEDULE_STEPS + 1)]
        rate = max(task.schedule(finished_rounds + 1, position / epochs) for position in positions)
        rates.append(rate * learning_rate_factor(settings, finished_rounds + 1, rounds))

    peak = max(rates)
    if peak > 0:
        return next(epoch for epoch, rate in enumerate(rates) if rate >= peak / 2)
    return None


def _plan_epochs(trainer: Trainer, rounds: int | None) -> tuple[int, int]:
    """Return the number of warm-up epochs and the limit on all epochs. Both are 0 if the schedule is always 0."""
    epochs = trainer.settings.epochs
    warm_up: int | None = 0
    if not trainer.task.has_own_loop:
        warm_up = _warm_up_epochs(trainer.task, trainer.settings, rounds)
    if warm_up is None:
        return 0, 0

    if not rounds:
        rounds = MAX_ROUNDS + warm_up // epochs
    return warm_up, rounds * epochs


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
        self._rounds = rounds
        self._warm_up, self._max_epochs = _plan_epochs(trainer, rounds)

        self._clock = clock
        self._save_interval_s = save_interval_s
        self._next_save_at = clock() + save_interval_s
        self._checkpoints = CheckpointStore(directory)
        self._best_path = directory / "best.safetensors"
        self._progress_path = directory / "progress"
        base_digest = compute_digest(study.encode() + trainer.task.held_out.digest())
        self._id = TrainingId(round=1, base=base_digest, origin=trainer.config_digest)

        # A run resumes only if it finds all three files: the checkpoint, the best model and the progress.
        self._state = self._load_checkpoint()
        self._best = None if self._state is None else read_if_exists(self._best_path)
        progress = None if self._best is None else self._load_progress()
        self._loss = StudyLoss(trainer.task, trainer.device)
        if progress is None:
            self._best_epoch = _UNTRAINED_EPOCH
            self.out_of_fold = OutOfFoldLogits(self._loss)
            self._state = None
            self._checkpoints.delete()
            self._save_best(self._initial_model(columns))
        else:
            self._best_epoch, logits = progress
            self.out_of_fold = OutOfFoldLogits(self._loss, state=logits)

        self._best_loss = math.inf
        if self._is_large:
            self._best = None

        # The epoch and the weights whose evaluation was interrupted.
        self._pending_evaluation: tuple[int, bytes] | None = None
        # The epoch and the weights from which a custom loop continues.
        self._custom_loop_state: tuple[int, bytes] | None = None
        if self._state is not None and trainer.task.has_own_loop:
            self._custom_loop_state = (self._state.epoch, bytes(self._state.tensors))
            self._state = None

    @property
    def best_model(self) -> bytes:
        """The best model so far. Raises StateError."""
        content = self._best or read_if_exists(self._best_path)
        assert content is not None  # noqa: S101 - __init__ has written it
        return content

    @property
    def has_learned(self) -> bool:
        """Whether any epoch has improved on the initial model."""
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
        if self._trainer.task.has_own_loop:
            return self._run_custom_loop(stop)
        return self._run_builtin_loop(stop)

    def delete_files(self) -> None:
        """Delete the run's files, once the best model is stored elsewhere. Raises StateError."""
        self._checkpoints.delete()
        remove_durably(self._best_path)
        remove_durably(self._progress_path)

    def _run_builtin_loop(self, stop: Event) -> bool:
        """Run the remaining rounds with the built-in training loop; return whether training is done."""
        trainer = self._trainer
        network = trainer.trainable_network
        epochs = trainer.settings.epochs
        if self._state is None:
            network.load(self.best_model)
            finished_rounds = 0
        else:
            finished_rounds = self._state.epoch // epochs

        settings = replace(trainer.settings, proximal=0.0)
        for first_epoch in range(finished_rounds * epochs, self._max_epochs, epochs):
            round_number = first_epoch // epochs + 1
            network.module.train()
            loop = TrainingLoop(trainer.task, network, settings, round_number, last_round=self._rounds)
            steps = self._start_round(loop, first_epoch)

            for epoch_in_round, fraction in steps:
                epoch = first_epoch + epoch_in_round
                if fraction == 1.0:
                    is_done = self._end_epoch(epoch, stop)
                    if is_done:
                        return True

                is_preempted = stop.is_set()
                if is_preempted and not self._is_large:
                    self._state = replace(loop.view(), epoch=epoch).copy()
                would_delay_round = is_preempted and self._is_large
                if self._clock() >= self._next_save_at and not would_delay_round:
                    self._save_checkpoint(replace(loop.view(), epoch=epoch))
                if is_preempted:
                    return False

            del loop, steps  # free the optimizer's state before the next round allocates its own
        return self._pending_evaluation is None

    def _start_round(self, loop: TrainingLoop, first_epoch: int) -> Iterator[tuple[int, float]]:
        """Return the steps of a round's loop, which resumes from the saved state if there is one."""
        state = self._state
        if state is not None:  # the loop counts epochs from the start of its round
            state = replace(state, epoch=state.epoch - first_epoch)
        steps = loop.run(state)
        self._state = None  # the loop frees it once it is restored
        return steps

    def _run_custom_loop(self, stop: Event) -> bool:
        """Run the task's custom loop for each round, from the latest weights; return whether training is done."""
        trainer = self._trainer
        network = trainer.trainable_network
        epochs = trainer.settings.epochs
        if self._custom_loop_state is None:
            start_epoch = 0
            weights = self.best_model
        else:
            start_epoch, weights = self._custom_loop_state

        for epoch in range(start_epoch, self._max_epochs, epochs):
            round_number = epoch // epochs + 1
            network.load(weights).train()
            if not trainer.run_custom_loop(round_number, stop):
                return False

            weights = network.to_bytes()
            next_epoch = epoch + epochs
            self._custom_loop_state = (next_epoch, weights)
            if self._end_epoch(epoch, stop):
                return True

            is_checkpoint_due = self._is_large and self._clock() >= self._next_save_at
            if is_checkpoint_due and not stop.is_set():
                self._save_checkpoint(StateView(epoch=next_epoch, batches=0, tensors=(weights,)))
        return self._pending_evaluation is None

    def _end_epoch(self, epoch: int, stop: Event) -> bool:
        """Evaluate the network after an epoch and save it if it is the best so far; return whether training is done."""
        network = self._trainer.trainable_network
        loss = self._validation_loss(stop)
        network.module.train()

        is_evaluated = loss < math.inf
        if not is_evaluated:
            self._pending_evaluation = (epoch, network.to_bytes())
            return False
        self._pending_evaluation = None

        if loss < self._best_loss:
            self._best_loss = loss
            self._best_epoch = epoch
            self._save_best(network.to_bytes())

        last_warm_up_epoch = self._warm_up - 1
        epochs_without_improvement = epoch - max(self._best_epoch, last_warm_up_epoch)
        is_last_epoch = epoch + 1 >= self._max_epochs
        return epochs_without_improvement >= PATIENCE or is_last_epoch

    def _validation_loss(self, stop: Event) -> float:
        """Return the validation loss, which is finite, or infinity if ``stop`` is set."""
        trainer = self._trainer
        if not self._has_plain_logits:
            metrics = trainer.evaluator.evaluate(trainer.network.module, stop).metrics()
            if metrics is None or stop.is_set():
                return math.inf
            return metrics.loss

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
        if columns is None:
            columns = ColumnSums.from_table(table).pooled_statistics()
        return with_statistics(model, columns)

    def _save_best(self, model: bytes) -> None:
        """Keep the best model in memory, or on disk if it is large."""
        if self._is_large:
            self._best = None
            write_atomically(self._best_path, model)
            self._save_progress()
        else:
            self._best = model

    def _save_checkpoint(self, state: StateView) -> None:
        """Write the training state to disk. A custom loop's state is only its weights."""
        if self._best is not None:
            write_atomically(self._best_path, self._best)
        self._save_progress()

        header = CheckpointHeader(training=self._id, epoch=state.epoch, batches=state.batches)
        self._checkpoints.save(header, *state.tensors)
        self._next_save_at = self._clock() + self._save_interval_s

    def _save_progress(self) -> None:
        progress = (self._best_epoch, self.out_of_fold.to_bytes())
        write_atomically(self._progress_path, msgspec.msgpack.encode(progress))

    def _load_progress(self) -> tuple[int, bytes] | None:
        """Return the best epoch and the state of ``out_of_fold``; None if their file is missing or corrupt."""
        content = read_if_exists(self._progress_path)
        if content is None:
            return None
        try:
            return msgspec.msgpack.decode(content, type=tuple[int, bytes])
        except msgspec.MsgspecError:
            return None

    def _load_checkpoint(self) -> TrainingState | None:
        checkpoint = self._checkpoints.load()
        if isinstance(checkpoint, Absent) or checkpoint.header.training != self._id:
            return None
        return TrainingState(
            epoch=checkpoint.header.epoch, batches=checkpoint.header.batches, tensors=checkpoint.tensors
        )
