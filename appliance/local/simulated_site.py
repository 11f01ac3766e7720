"""One site of a simulation. It runs in a worker process, which caches loaded datasets and recent trainers."""

import functools
from dataclasses import dataclass
from pathlib import Path
from threading import Event

import msgspec

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.counts import Counts
from appliance.common.clock import system_clock
from appliance.common.ids import compute_digest
from appliance.common.model_metadata import Gain
from appliance.common.settings import Data
from appliance.common.study import Study
from appliance.trainer import task_loader
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.privacy.study_setup import open_account
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer


@dataclass(frozen=True)
class SimulatedSite:
    """One simulated site. ``Simulation`` calls its methods by name.

    Attributes:
        study: the study as JSON, because the caches need a hashable key.
        cache: the site's own directory for preprocessed data.
        code: a directory of task modules that are not installed.
    """

    study: bytes
    data: Data
    cache: Path
    code: Path | None = None

    def initial_model(self) -> tuple[Counts, bytes]:
        """Return empty evaluation statistics and an untrained initial model."""
        trainer = _trainer(self)
        return Counts.none(trainer.classes, trainer.metrics), trainer.initial_model()

    def column_sums(self) -> ColumnSums:
        """Return the per-column sums of the site's data, from which the pooled column statistics are computed."""
        return _trainer(self).column_sums()

    def evaluate(self, model: bytes) -> Counts:
        """Evaluate a model on the site's validation set."""
        return _trainer(self).evaluate_shared(model)

    def train(self, base: bytes, round_: int) -> tuple[bytes, int, bytes]:
        """Evaluate a model and train it for one round. Return weights, sample count and evaluation statistics.

        Returns a plain tuple, because unpickling the trainer's result type would import PyTorch in the parent.
        """
        trained = _trainer(self).train(base, round=round_, stop=Event())
        assert trained is not None  # noqa: S101 - the stop event is never set
        return trained.weights, trained.samples, trained.counts

    def train_local_only(self, base: bytes, rounds: int) -> bytes:
        """Return the model after local-only training."""
        for round_ in range(1, rounds + 1):
            base, _, _ = self.train(base, round_)
        return base

    def gain(self, global_model: bytes) -> tuple[Gain, int]:
        """Compare a global model with the site's local-only model. Return the result and the training set size."""
        trainer, gains = _trainer(self), list[Gain]()
        local_model = LocalModel(trainer, _study(self), self.cache, save_interval_s=0, clock=system_clock)
        local_model.enqueue(compute_digest(global_model))
        local_model.run(Event(), lambda _: global_model, gains.append)
        return gains[0], trainer.samples


@functools.lru_cache(maxsize=16)
def _trainer(site: SimulatedSite) -> Trainer:
    # A real node reports no metrics for a tiny validation set, for privacy. Here nothing leaves the machine.
    study, task = _study(site), _task(site)
    account = open_account(site.cache / "privacy", study.task.data, None, study, task)
    return Trainer(study.training, task, min_validation_samples=1, account=account)


@functools.cache
def _task(site: SimulatedSite) -> Task:
    return task_loader.load(_study(site).task, site.data, site.cache, site.code)


def _study(site: SimulatedSite) -> Study:
    return msgspec.json.decode(site.study, type=Study)
