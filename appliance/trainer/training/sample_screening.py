"""Finds the samples that a private round must keep away from a GPU.

On the CPU, a round omits a sample that raises an exception. On a GPU, that exception may be a device-side assert, which
fails the round, and so tells the other sites that the sample exists. The screening omits it in advance. It decides from
that sample alone, on an untrained network, so the sensitivity is the same. Its result stays in this site's log.
"""

import logging
from collections.abc import Callable
from threading import Event

import torch
from torch import Tensor, nn

from appliance.tensors.nested_tensors import CPU
from appliance.tensors.seeding import secret_seed, seed_each
from appliance.trainer.datasets.sample_datasets import batch_to, split_indices
from appliance.trainer.task import Task
from appliance.trainer.training.sample_checks import SampleChecker
from appliance.trainer.training.sample_isolation import read_batches

log = logging.getLogger(__name__)


class SampleScreening:
    """Runs each sample of a task's training set or validation set once on the CPU.

    Attributes:
        omitted: the indices of the samples that may break the device.
    """

    def __init__(self, task: Task, device: torch.device, network: nn.Module, *, is_training: bool) -> None:
        self._dataset = task.training if is_training else task.held_out
        self._checker: SampleChecker | None = SampleChecker(
            task=task, device=device, network=network, is_training=is_training, is_private=True
        )
        self._done = 0
        self.omitted: list[int] = []

    def run(self, stop: Event | None = None, heartbeat: Callable[[], object] | None = None) -> bool:
        """Examine the samples that earlier calls have not reached. Return False if ``stop`` has interrupted that."""
        if self._checker is None:
            return True

        remaining = torch.arange(self._done, len(self._dataset))
        samples = read_batches(self._dataset, split_indices(remaining, size=1), secret_seed())
        for sample in seed_each(samples, secret_seed(), CPU):
            if stop is not None and stop.is_set():
                return False
            if sample is not None and self._checker.may_break_device(batch_to(sample, CPU)):
                self.omitted.append(self._done)
            self._done += 1
            if heartbeat is not None:
                heartbeat()

        if self.omitted:
            name = "training" if self._checker.is_training else "validation"
            log.warning("rounds omit %d bad samples of the %s set; p2pfl-node check names one", len(self.omitted), name)
        self._checker = None  # frees its network
        return True

    def select(self, indices: Tensor) -> Tensor:
        """Return the indices that are not omitted."""
        omitted = torch.tensor(self.omitted, dtype=torch.int64)
        return indices[~torch.isin(indices, omitted)]
