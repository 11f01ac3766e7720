"""Local-only training with early stopping, run in the gaps between rounds."""

import math
from pathlib import Path
from threading import Event

from msgspec.structs import replace

from appliance.aggregation.column_statistics import ColumnSums, with_pooled
from appliance.aggregation.serialization import Array
from appliance.common.clock import Clock
from appliance.common.ids import Digest
from appliance.storage.checksummed import Absent
from appliance.storage.files import read_if_there, remove_durably, write_atomically
from appliance.trainer.checkpoint import Checkpoint, CheckpointHeader, CheckpointStore, TrainingId, TrainingState
from appliance.trainer.trainer import Trainer
from appliance.trainer.training_loop import TrainingLoop

PATIENCE = 10
"""Early stopping: the number of epochs without improvement after which training ends."""
_IN_MEMORY = 64 * 2**20
"""A larger model or training state is spilled to disk while a round uses the network."""


class LocalTraining:
    """A local-only training run that can resume after an interruption or a restart.

    Its directory holds the checkpoint and the model with the lowest validation loss so far.
    """

    def __init__(
        self,
        trainer: Trainer,
        study: Digest,
        folder: Path,
        *,
        most: int,
        save_s: float,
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
        self._most = most
        self._clock = clock
        self._save_s = save_s
        self._save_at = clock() + save_s
        self._checkpoints = CheckpointStore(folder)
        self._file = folder / "best.safetensors"
        self._id = TrainingId(0, study, trainer.origin)
        self._state = self._left_off()
        self._by_loop: tuple[int, bytes] | None = None
        self._unjudged: tuple[int, bytes] | None = None
        self._best = None if self._state is None else read_if_there(self._file)
        if self._best is None:
            self._state = None
            self._checkpoints.drop()
            self._keep_best(self._first(columns))
        self._least = math.inf
        self._best_at = -1 if self._state is None else self._state.epoch

    @property
    def best(self) -> bytes:
        """The best model so far. Raises StateError."""
        content = self._best or read_if_there(self._file)
        assert content is not None  # noqa: S101 - __init__ has written it
        return content

    def go_on(self, stop: Event) -> bool:
        """Train until done or ``stop`` is set; return whether training is done. Raises OperatorError, StateError."""
        if self._least == math.inf:  # on the first call, including after a restart
            self._trainer.network.load(self.best)
            self._least = self._loss(stop)
        if self._unjudged is not None:
            epoch, weights = self._unjudged
            self._trainer.network.load(weights)
            if self._has_settled(epoch, stop):
                return True
        if stop.is_set():
            return False
        return self._by_own_loop(stop) if self._trainer.task.has_own_loop else self._by_batches(stop)

    def forget(self) -> None:
        """Delete the run's files, once the best model is stored elsewhere. Raises StateError."""
        self._checkpoints.drop()
        remove_durably(self._file)

    def _by_batches(self, stop: Event) -> bool:
        trainer, network, state = self._trainer, self._trainer.network, self._state or self._left_off()
        if state is None:
            network.load(self.best)
        network.module.train()
        fitting = TrainingLoop(trainer.task, network, replace(trainer.settings, epochs=self._most, proximal=0.0), 0)
        for epoch, share in fitting.run(state):
            if share == 1.0 and self._has_settled(epoch, stop):
                return True
            is_needed = stop.is_set()
            if is_needed or self._clock() >= self._save_at:
                self._keep(fitting.capture())
            if is_needed:
                return False
        return self._unjudged is None

    def _by_own_loop(self, stop: Event) -> bool:
        """Run the task's custom training loop repeatedly, each time from the latest weights."""
        trainer, network = self._trainer, self._trainer.network
        first, weights = self._by_loop or (0, self.best)
        for epoch in range(first, self._most, trainer.settings.epochs):
            network.load(weights).train()
            if not trainer.fit(epoch, stop):
                return False
            weights = network.content()
            self._by_loop = epoch + trainer.settings.epochs, weights
            if self._has_settled(epoch, stop):
                return True
        return self._unjudged is None

    def _has_settled(self, epoch: int, stop: Event) -> bool:
        """Evaluate the network after an epoch and save it if it is the best so far; return whether training is done."""
        network, loss = self._trainer.network, self._loss(stop)
        network.module.train()
        self._unjudged = None if loss < math.inf else (epoch, network.content())
        if loss < self._least:
            self._keep_best(network.content())
            self._least, self._best_at = loss, epoch
        return self._unjudged is None and (epoch - self._best_at >= PATIENCE or epoch + 1 >= self._most)

    def _loss(self, stop: Event) -> float:
        """Return the validation loss, or infinity if there are no validation samples or ``stop`` is set."""
        metrics = self._trainer.judging.count(self._trainer.network.module, stop).metrics()
        return math.inf if metrics is None or stop.is_set() else metrics.loss

    def _first(self, columns: Array | None) -> bytes:
        """Return a newly initialized model, with column statistics if the task needs them."""
        model, table = self._trainer.initial_model(), self._trainer.task.table
        if table is None:
            return model
        return with_pooled(model, ColumnSums.of(table).pooled() if columns is None else columns)

    def _keep_best(self, model: bytes) -> None:
        """Keep the best model in memory, or on disk if it is large."""
        is_large = len(model) > _IN_MEMORY
        self._best = None if is_large else model
        if is_large:
            write_atomically(self._file, model)

    def _keep(self, state: TrainingState) -> None:
        """Keep the training state in memory unless it is large; write it to disk if it is large or a save is due."""
        is_large = len(state.tensors) > _IN_MEMORY
        self._state = None if is_large else state
        if is_large or self._clock() >= self._save_at:
            if self._best is not None:
                write_atomically(self._file, self._best)
            header = CheckpointHeader(self._id, state.epoch, state.batches)
            self._checkpoints.put(Checkpoint(header, state.tensors))
            self._save_at = self._clock() + self._save_s

    def _left_off(self) -> TrainingState | None:
        found = self._checkpoints.get()
        if isinstance(found, Absent) or found.header.training != self._id:
            return None
        return TrainingState(found.header.epoch, found.header.batches, found.tensors)
