"""Local-only training of a study's trees: its rounds on one site's rows, without noise."""

import dataclasses
import math
from threading import Event

from torch import Tensor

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
    """Trains a study's trees on this site's rows, with the interface of ``LocalTraining`` but without checkpoints."""

    def __init__(self, trainer: Trainer, columns: Array | None) -> None:
        """``columns``: the pooled column statistics; None to compute them from this site's data."""
        assert isinstance(trainer, TreeTrainer)  # noqa: S101 - the study has trees
        self._trainer = trainer
        task = trainer.task
        empty = trainer.network.empty

        if columns is None:
            table = task.table
            if table is None:
                columns = empty.pooled
            else:
                columns = ColumnSums.from_table(table).pooled_statistics()
        self._forest = dataclasses.replace(empty, pooled=columns)
        self._sums = SiteSums(task, trainer.options)
        self._round = 0

        self._best = self._forest
        self._best_round = 0
        self._best_loss = math.inf
        self.out_of_fold = OutOfFoldLogits(StudyLoss(task))

    @property
    def best_model(self) -> bytes:
        return serialize_arrays(self._best.to_arrays())

    @property
    def has_learned(self) -> bool:
        return self._best.finished_trees > 0

    def delete_files(self) -> None:
        """Do nothing: local boosting writes no files."""

    def run(self, stop: Event) -> bool:
        """Train until done, and return True. Raises Interrupted if ``stop`` is set."""

        def check_stop() -> None:
            if stop.is_set():
                raise Interrupted

        task = self._trainer.task
        study = self._trainer.study
        last_round = study.rounds.last or MAX_ROUNDS
        while self._round <= min(last_round, self._best_round + PATIENCE):
            model = TreeModel(self._forest, self._trainer.options)
            if self._forest.finished_trees:
                scores = self._sums.validation.scores(model, check_stop)
                self._record_validation(model.outputs(scores))

            sums, _ = self._sums.compute(model, check_stop)
            self._forest = grow(self._forest, sums, len(task.training), study.tree_settings, study.monotone_directions)
            self._round += 1
        return True

    def _record_validation(self, outputs: Tensor) -> None:
        """Record the current forest's outputs on the validation set, and keep the forest if its loss is the lowest."""
        task = self._trainer.task
        if task.classes:
            indices = sample_indices(task.held_out, task.classes)
            self.out_of_fold.add_epoch(outputs[indices], task.held_out.targets[indices])

        loss = task.loss(outputs, task.held_out.targets).item()
        if loss < self._best_loss:
            self._best = self._forest
            self._best_round = self._round
            self._best_loss = loss
