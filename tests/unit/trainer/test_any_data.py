"""Lazily loaded and augmented datasets train reproducibly, also when training is resumed."""

import multiprocessing
import random
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor

from appliance.trainer.task import Stored
from appliance.trainer.trainer import Trainer
from tests.unit.trainer.any_model_helpers import ROWS, SETTINGS, CustomTask, Tied, equal, interrupted, rows, trained

pytestmark = pytest.mark.slow


class LazyDataset:
    """A lazily loaded dataset that records its reads; ``noise`` augments each sample."""

    def __init__(self, noise: Callable[[], float] = lambda: 0.0) -> None:
        self._rows = rows()
        self._noise = noise
        self.read: list[int] = []

    def __len__(self) -> int:
        return ROWS

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        self.read.append(index)
        return self._rows.features[index] + self._noise(), int(self._rows.targets[index])


@pytest.mark.parametrize("workers", [0, 2])
def test_lazy_dataset_trains_same_model_as_in_memory_data(workers: int) -> None:
    files = LazyDataset()
    assert equal(trained(CustomTask(Tied, Stored(files, workers))), trained(CustomTask(Tied)))
    assert workers or sorted(files.read) == sorted([*range(ROWS)] * 2)


def test_workers_load_unpicklable_dataset_with_start_method_of_python_3_14() -> None:
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("forkserver", force=True)
    try:
        batches = list(Stored(LazyDataset(lambda: 0.0), workers=1).batches(torch.arange(4).split(2)))
    finally:
        multiprocessing.set_start_method(before, force=True)
    assert torch.equal(torch.cat([features for features, _ in batches]), rows().features[:4])


def test_evaluation_prefetches_bounded_number_of_samples() -> None:
    """The bound is independent of the size of the validation set."""
    reads_so_far: list[int] = []

    class Many(LazyDataset):
        def __len__(self) -> int:
            return 20_000

        def __getitem__(self, index: int) -> tuple[Tensor, int]:
            return super().__getitem__(index % ROWS)

    class Watched(CustomTask):
        def inputs(self, features: Tensor) -> Tensor:
            reads_so_far.append(len(many.read))
            return features

    many = Many()
    task = Watched(Tied)
    task.held_out = Stored(many)
    trainer = Trainer(SETTINGS, task)
    assert trainer.evaluate(trainer.initial_model()).samples == 20_000
    assert max(reads_so_far) == 20_000
    at_once = 8 * SETTINGS.batch_size
    assert max(read - at_once * index for index, read in enumerate(sorted(reads_so_far))) <= 8 * at_once


@pytest.mark.ci_cases("<lambda>0-0", "<lambda>1-0", "<lambda>2-0")
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize(
    "noise", [lambda: float(torch.randn(())), lambda: float(np.random.normal()), lambda: random.gauss(0, 1)]
)
def test_augmentation_is_reproducible_across_runs_and_resume(noise: Callable[[], float], workers: int) -> None:
    task = CustomTask(Tied, Stored(LazyDataset(noise), workers))
    first = trained(task)
    assert not equal(first, trained(CustomTask(Tied)))
    assert equal(trained(task), first)
    assert equal(interrupted(task, 3), first)
