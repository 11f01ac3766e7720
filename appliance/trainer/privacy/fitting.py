"""DP-SGD (Abadi et al. 2016, "Deep Learning with Differential Privacy", Algorithm 1) in place of plain mini-batches."""

import math
from collections.abc import Iterator

import torch
from torch import Tensor

from appliance.trainer.adam import Gradients
from appliance.trainer.fitting import TrainingLoop, seed_all, seed_of
from appliance.trainer.network import Network
from appliance.trainer.privacy.gradients import PerSampleClipper
from appliance.trainer.privacy.ledger import Account
from appliance.trainer.rows import Batch
from appliance.trainer.task import Task
from appliance.words.settings import Training

_ROUNDING = 0.005
"""By how much rounding can change the length of the sum of all rows."""


class DpSgdLoop(TrainingLoop):
    """Trains with a plan's noise. It is not reproducible: after a break, all further steps have fresh noise."""

    def __init__(self, task: Task, network: Network, settings: Training, round_: int, account: Account) -> None:
        super().__init__(task, network, settings, round_)
        self._plan, self._chance = account.plan, account.chance
        self.batches = self._plan.steps // settings.epochs
        self._shortened = PerSampleClipper(task, network)
        self._unit = _ROUNDING / math.sqrt(sum(parameter.numel() for parameter in network.parameters))

    def _batches(self, epoch: int, skip: int) -> Iterator[Batch]:
        """Yield batches of randomly chosen rows; a batch may be empty."""
        rows, seed = self._task.training, seed_of(self._settings.seed, self._round, epoch, self._task.shard)
        chosen = [torch.from_numpy(self._chance.some(len(rows), self._plan.rate)) for _ in range(skip, self.batches)]
        # ``Rows`` can't read an empty batch, so one row is read, and then left out.
        places = (some if len(some) else torch.zeros(1, dtype=torch.int64) for some in chosen)
        for some, (features, targets) in zip(chosen, rows.batches(places, seed + skip), strict=True):
            seed_all(seed + skip, self._device)
            skip += 1
            yield features[: len(some)].to(self._device), targets[: len(some)].to(self._device)

    def _gradients(self, features: Tensor, targets: Tensor) -> Gradients:
        totals, losses = self._shortened.sum(features, targets)
        self._losses = [losses.mean()] if len(losses) else []
        return [
            self._with_noise(total, parameter)
            for total, parameter in zip(totals, self._network.parameters, strict=True)
        ]

    def _with_noise(self, total: Tensor, parameter: Tensor) -> Tensor:
        """Return the noisy mean.

        Both the sum and the noise are multiples of a small unit: the last digits of floats could tell them apart
        (Mironov 2012).
        """
        noise = torch.from_numpy(self._chance.normal(total.numel())).mul_(self._plan.noise / self._unit).round_()
        units = (total.double() / self._unit).round_().add_(noise.view(total.shape).to(self._device))
        return torch.empty_like(parameter).copy_(units.mul_(self._unit / (self._plan.rate * self._plan.rows)))
