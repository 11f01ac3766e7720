"""One site of a simulation, in a worker process, which keeps the data that it has read, and some networks."""

import functools
from dataclasses import dataclass
from pathlib import Path
from threading import Event

import msgspec

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.counts import Counts
from appliance.common.clock import system_clock
from appliance.common.ids import digest_of
from appliance.common.model_metadata import Gain
from appliance.common.settings import Data
from appliance.common.study import Study
from appliance.trainer import task_loader
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.privacy.account_setup import open_account
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer


@dataclass(frozen=True)
class SimulatedSite:
    """One simulated site.

    Attributes:
        study: as JSON, because the caches need a hashable value.
        cache: the site's own folder, for data that is prepared once.
        code: a folder with modules that are not installed.
    """

    study: bytes
    data: Data
    cache: Path
    code: Path | None = None

    def first_model(self) -> tuple[Counts, bytes]:
        """Return the counts of zero rows, and a fresh model."""
        trainer = _trainer(self)
        return Counts.none(trainer.classes, trainer.metrics), trainer.initial_model()

    def sums(self) -> ColumnSums:
        """Return the sums of the site's columns."""
        return _trainer(self).sums()

    def judge(self, model: bytes) -> Counts:
        """Return how good a model is on the site's held-out rows."""
        return _trainer(self).judge(model)

    def train(self, base: bytes, round_: int) -> tuple[bytes, int, bytes]:
        """Judge a model, and train it for one round; return weights, samples and counts.

        Not as ``Trained``: the process that gets that would import PyTorch.
        """
        trained = _trainer(self).train(base, round=round_, stop=Event())
        assert trained is not None  # noqa: S101 - nothing stops it
        return trained.weights, trained.samples, trained.counts

    def train_alone(self, base: bytes, rounds: int) -> bytes:
        """Return the model after training without the other sites."""
        for round_ in range(1, rounds + 1):
            base, _, _ = self.train(base, round_)
        return base

    def gain(self, common: bytes) -> tuple[Gain, int]:
        """Return what a common model is worth to the site, and on how many rows the site trains."""
        trainer, found = _trainer(self), list[Gain]()
        own = LocalModel(trainer, _study(self), self.cache, save_s=0, clock=system_clock)
        own.saw(digest_of(common))
        own.work(Event(), lambda _: common, found.append)
        return found[0], trainer.samples


@functools.lru_cache(maxsize=16)
def _trainer(site: SimulatedSite) -> Trainer:
    # least_cases=1: nothing leaves this machine, so even a few held-out rows may be counted.
    study, task = _study(site), _task(site)
    account = open_account(site.cache / "privacy", study.task.data, None, study, task)
    return Trainer(study.training, task, least_cases=1, account=account)


@functools.cache
def _task(site: SimulatedSite) -> Task:
    return task_loader.load(_study(site).task, site.data, site.cache, site.code)


def _study(site: SimulatedSite) -> Study:
    return msgspec.json.decode(site.study, type=Study)
