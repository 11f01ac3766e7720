"""One site of a simulation. It runs in a worker process, which caches loaded datasets and recent trainers."""

import functools
from dataclasses import dataclass
from pathlib import Path
from threading import Event

import msgspec

from appliance.aggregation.counts import Counts
from appliance.common.clock import system_clock
from appliance.common.ids import compute_digest
from appliance.protocol.model_metadata import Gain
from appliance.protocol.settings import Data, Machine
from appliance.protocol.study import Study
from appliance.tables.read_mode import read_mode
from appliance.trainer import task_loader
from appliance.trainer.evaluation import MIN_VALIDATION_SAMPLES
from appliance.trainer.local_layer_store import LocalLayerStore
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.privacy.study_setup import open_account
from appliance.trainer.process.study_session import trainer_factory
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer

_RoundResult = tuple[bytes, int, bytes, Counts]
"""The weights, the sample count, and the base model's statistics: those that a node would share, and all of them.

A plain tuple, because unpickling the trainer's result type would import PyTorch in the parent.
"""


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
        return Counts.empty_for(trainer), trainer.initial_model()

    def describe(self, has_columns: bool) -> tuple[int, bytes]:
        """Return the site's result of the statistics round: its sample count, and its encoded column sums."""
        trainer = _trainer(self)
        return trainer.samples, trainer.column_sums().encode() if has_columns else b""

    def evaluate(self, model: bytes) -> Counts:
        """Evaluate a model on the site's validation set."""
        return self.judge(model)[-1]

    def judge(self, model: bytes) -> _RoundResult:
        """Return the site's result of a round that only evaluates."""
        trainer = _trainer(self)
        return self._result(b"", trainer.evaluate_shared(model).encode(), trainer.evaluate_withheld())

    def train(self, base: bytes, round_: int, min_updates: int = 1) -> _RoundResult:
        """Evaluate a model and train it for one round."""
        _trainer(self).min_updates = min_updates
        trained = _trainer(self).train(base, round=round_, stop=Event())
        assert trained is not None  # noqa: S101 - the stop event is never set
        return self._result(trained.weights, trained.counts, trained.kept)

    def _result(self, weights: bytes, shared: bytes, withheld: bytes) -> _RoundResult:
        trainer = _trainer(self)
        empty = Counts.empty_for(trainer)
        counts = empty.parsed(shared)
        if counts.cases < MIN_VALIDATION_SAMPLES and not trainer.has_privacy_budget:
            shared = empty.encode()
        return weights, trainer.samples, shared, counts + empty.parsed(withheld) if withheld else counts

    def train_local_only(self, base: bytes, rounds: int) -> bytes:
        """Return the model after local-only training."""
        for round_ in range(1, rounds + 1):
            base, *_ = self.train(base, round_)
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
    # A real node reports no metrics for a tiny validation set, for privacy. The simulation displays them.
    study, task = _study(site), _task(site)
    account = open_account(site.cache / "privacy", study.task.data, None, study, task)
    return trainer_factory(study)(
        task,
        Machine(),
        min_validation_samples=1,
        share_subset=study.privacy.hides_row_counts,
        account=account,
        layer_store=LocalLayerStore(site.cache, study),
    )


@functools.cache
def _task(site: SimulatedSite) -> Task:
    study = _study(site)
    return task_loader.load(study.task, site.data, site.cache, site.code, read_mode(study, strict=True))


def _study(site: SimulatedSite) -> Study:
    return msgspec.json.decode(site.study, type=Study)
