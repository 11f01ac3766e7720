"""Local-only training with early stopping, run in the gaps between rounds."""

import math
from pathlib import Path
from threading import Event

from msgspec.structs import replace

from appliance.aggregation.column_statistics import ColumnSums, with_statistics
from appliance.aggregation.serialization import Array
from appliance.common.clock import Clock
from appliance.common.ids import Digest
from appliance.storage.checksummed import Absent
from appliance.storage.files import read_if_exists, remove_durably, write_atomically
from appliance.trainer.checkpoint import CheckpointHeader, CheckpointStore, StateView, TrainingId, TrainingState
from appliance.trainer.trainer import Trainer
from appliance.trainer.training_loop import TrainingLoop

PATIENCE = 10
"""Early stopping: the number of epochs without improvement after which training ends."""
LARGE_MODEL_BYTES = 16 * 2**20
"""Up to this size, a paused run stays in memory: the best model and the training state take at most 64 MiB."""


def is_large(trainer: Trainer) -> bool:
    """Return whether a network is too large to train between rounds. Frozen weights count: they cost time too."""
    return trainer.network.total_bytes > LARGE_MODEL_BYTES


class LocalTraining:
    """A local-only training run that can resume after an interruption or a restart.

    Its directory holds the checkpoint and the model with the lowest validation loss so far. For a large model, an
    interruption saves nothing, so that the waiting round starts at once: discard the instance, and a new one resumes
    from the last periodic checkpoint.
    """

    def __init__(
        self,
        trainer: Trainer,
        study: Digest,
        directory: Path,
        *,
        max_epochs: int,
        save_interval_s: float,
        clock: Clock,
        columns: Array | None = None,
    ) -> None:
        """
        Args:
            columns: pooled column statistics; None to compute them from this site's data.
            max_epochs: the epoch limit.
            save_interval_s: the minimum time between two periodic checkpoints on disk.

        Raises StateError.
        """
        self._trainer = trainer
        self._is_large = is_large(trainer)
        self._max_epochs = max_epochs
        self._clock = clock
        self._save_interval_s = save_interval_s
        self._next_save_at = clock() + save_interval_s
        self._checkpoints = CheckpointStore(directory)
        self._best_path = directory / "best.safetensors"
        self._id = TrainingId(0, study, trainer.config_digest)
        self._state = self._load_checkpoint()
        self._custom_loop_state: tuple[int, bytes] | None = None
        self._pending_evaluation: tuple[int, bytes] | None = None
        self._best = None if self._state is None else read_if_exists(self._best_path)
        if self._best is None:
            self._state = None
            self._checkpoints.delete()
            self._save_best(self._initial_model(columns))
        self._best_loss = math.inf
        self._best_epoch = -1 if self._state is None else self._state.epoch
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

    def _run_builtin_loop(self, stop: Event) -> bool:
        trainer, network = self._trainer, self._trainer.network
        if self._state is None:
            network.load(self.best_model)
        network.module.train()
        loop = TrainingLoop(trainer.task, network, replace(trainer.settings, epochs=self._max_epochs, proximal=0.0), 0)
        steps = loop.run(self._state)
        if self._is_large:
            self._state = None  # the loop frees it once it is restored
        for epoch, fraction in steps:
            if fraction == 1.0 and self._end_epoch(epoch, stop):
                return True
            is_preempted = stop.is_set()
            if is_preempted and not self._is_large:
                self._state = loop.view().copy()
            if self._clock() >= self._next_save_at and not (is_preempted and self._is_large):
                self._save_checkpoint(loop.view())
            if is_preempted:
                return False
        return self._pending_evaluation is None

    def _run_custom_loop(self, stop: Event) -> bool:
        """Run the task's custom training loop repeatedly, each time from the latest weights."""
        trainer, network = self._trainer, self._trainer.network
        start_epoch, weights = self._custom_loop_state or (0, self.best_model)
        for epoch in range(start_epoch, self._max_epochs, trainer.settings.epochs):
            network.load(weights).train()
            if not trainer.run_custom_loop(epoch, stop):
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
            self._save_best(network.to_bytes())
            self._best_loss, self._best_epoch = loss, epoch
        return self._pending_evaluation is None and (
            epoch - self._best_epoch >= PATIENCE or epoch + 1 >= self._max_epochs
        )

    def _validation_loss(self, stop: Event) -> float:
        """Return the validation loss, or infinity if there are no validation samples or ``stop`` is set."""
        metrics = self._trainer.evaluator.evaluate(self._trainer.network.module, stop).metrics()
        return math.inf if metrics is None or stop.is_set() else metrics.loss

    def _initial_model(self, columns: Array | None) -> bytes:
        """Return a newly initialized model, with column statistics if the task needs them."""
        model, table = self._trainer.initial_model(), self._trainer.task.table
        if table is None:
            return model
        return with_statistics(model, ColumnSums.from_table(table).pooled_statistics() if columns is None else columns)

    def _save_best(self, model: bytes) -> None:
        """Keep the best model in memory, or on disk if it is large."""
        self._best = None if self._is_large else model
        if self._is_large:
            write_atomically(self._best_path, model)

    def _save_checkpoint(self, state: StateView) -> None:
        """Write the training state to disk. A custom loop's state is only its weights."""
        if self._best is not None:
            write_atomically(self._best_path, self._best)
        self._checkpoints.save(CheckpointHeader(self._id, state.epoch, state.batches), *state.tensors)
        self._next_save_at = self._clock() + self._save_interval_s

    def _load_checkpoint(self) -> TrainingState | None:
        checkpoint = self._checkpoints.load()
        if isinstance(checkpoint, Absent) or checkpoint.header.training != self._id:
            return None
        return TrainingState(checkpoint.header.epoch, checkpoint.header.batches, checkpoint.tensors)
