"""Local-only training of a study's trees: its rounds on one site's rows, without noise."""

import dataclasses
import math
from threading import Event

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.serialization import Array, serialize_arrays
from appliance.aggregation.trees.growth import grow
from appliance.trainer.personalization.cross_fitting import OutOfFoldLogits, sample_indices
from appliance.trainer.personalization.local_training import MAX_ROUNDS, PATIENCE
from appliance.trainer.personalization.study_loss import Interrupted, StudyLoss
from appliance.trainer.trainer import Trainer
from appliance.trainer.trees.model import TreeModel
from appliance.trainer.trees.site_sums import SiteSums
from appliance.trainer.trees.trainer import TreeTrainer


class LocalBoosting:
    """Like ``LocalTraining``, without checkpoints."""

    def __init__(self, trainer: Trainer, columns: Array | None) -> None:
        """``columns``: the pooled column statistics; None to compute them from this site's data."""
        assert isinstance(trainer, TreeTrainer)  # noqa: S101 - the study has trees
        self._trainer, task, empty = trainer, trainer.task, trainer.network.empty
        if columns is None:
            columns = (
                empty.pooled if (table := task.table) is None else ColumnSums.from_table(table).pooled_statistics()
            )
        self._forest = self._best = dataclasses.replace(empty, pooled=columns)
        self._sums = SiteSums(task, trainer.options)
        self._round, self._best_round, self._best_loss = 0, 0, math.inf
        self.out_of_fold = OutOfFoldLogits(StudyLoss(task))

    @property
    def best_model(self) -> bytes:
        return serialize_arrays(self._best.to_arrays())

    @property
    def has_learned(self) -> bool:
        return self._best.finished > 0

    def delete_files(self) -> None:
        """It has none."""

    def run(self, stop: Event) -> bool:
        """Train until done, and return True. Raises Interrupted if ``stop`` is set."""

        def check_stop() -> None:
            if stop.is_set():
                raise Interrupted

        task, study = self._trainer.task, self._trainer.study
        while self._round <= min(study.rounds.last or MAX_ROUNDS, self._best_round + PATIENCE):
            model = TreeModel(self._forest, self._trainer.options)
            if self._forest.finished:
                outputs = model.outputs(self._sums.validation.update(model, task.held_out.features, check_stop))
                if task.classes:
                    indices = sample_indices(task.held_out, task.classes)
                    self.out_of_fold.add_epoch(outputs[indices], task.held_out.targets[indices])
                if (loss := task.loss(outputs, task.held_out.targets).item()) < self._best_loss:
                    self._best, self._best_round, self._best_loss = self._forest, self._round, loss
            sums, _ = self._sums.compute(model, check_stop)
            self._forest = grow(self._forest, sums, len(task.training), study.tree_settings)
            self._round += 1
        return True
